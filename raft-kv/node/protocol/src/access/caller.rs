//! The user of a connection. A client names its user when it connects, and proves it with its
//! certificate or with a token.

use bytes::Bytes;
use raft_net_tcp::{Certificate, Security};

use super::{ADMIN, NODE, Token, TokenHash};
use crate::wire::{DecodeError, packed};

/// The maximum size of a client's hello, the part of the handshake that names its user, in bytes.
pub const HELLO_BYTES_MAX: usize = 256;

/// The first byte of a client's hello.
const HELLO_VERSION: u8 = 1;
/// The first byte of the hello if a node acts for a user who was authenticated only by a
/// certificate's common name. The other fields are those of an ordinary hello.
const COMMON_NAME_HELLO_VERSION: u8 = 3;

/// The authenticated identity of a client connection. It does not change while the connection is
/// open.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// The name of the user; empty on a connection without TLS.
    pub user: Bytes,
    /// The hash of the token that authenticates the user, or `None` if a certificate does. The
    /// token is valid only while the access document contains it.
    pub token: Option<TokenHash>,
    /// Whether the caller is a node that acts for no user. Its commands have an empty principal.
    pub is_node: bool,
    /// Whether only the common name of a certificate proves the user. A company's CA may issue any
    /// common name, so that is never enough for an administrator.
    pub by_common_name: bool,
}

impl Caller {
    /// Identifies the user of a certificate, by its DNS names or else by its common name. A node
    /// removes the common name from client certificates, unless it is configured to trust that
    /// name.
    pub fn from_certificate(certificate: &Certificate) -> Option<(&str, Self)> {
        let by_dns_name = certificate.user();
        let user = by_dns_name.or_else(|| {
            let name = certificate.common_name()?;
            let is_valid = super::check_name(name).is_ok() && name != ADMIN;
            (is_valid && !certificate.is_any_node()).then_some(name)
        })?;

        let caller = Self {
            user: user.to_owned().into(),
            by_common_name: by_dns_name.is_none(),
            ..Self::default()
        };
        Some((user, caller))
    }

    /// Authenticates a client by its hello and by the TLS state of its connection. Returns `None`
    /// if the client does not prove its identity.
    pub fn identify(hello: &Bytes, security: &Security) -> Option<Self> {
        let certificate = security.certificate.as_ref();
        let is_node = certificate.is_some_and(Certificate::is_any_node);

        // An empty hello does not name a user. With TLS, only a node may connect without one.
        if hello.is_empty() {
            return if security.tls {
                is_node.then(|| Self {
                    user: NODE.into(),
                    is_node,
                    ..Self::default()
                })
            } else {
                Some(Self::default())
            };
        }

        let (user, token) = decode_hello(hello).ok()?;
        // Reject a named user without TLS, because anyone could have sent the hello.
        if !security.tls {
            return None;
        }

        // Accept the claim of authentication by common name only from a node, and without a token.
        // Forwarding passes no token on for such a caller, so a client could use the claim to keep
        // a connection after its token is revoked.
        let by_common_name = hello.first() == Some(&COMMON_NAME_HELLO_VERSION);
        if by_common_name && (!is_node || token.is_some()) {
            return None;
        }

        let is_authenticated = match &token {
            // Another user's token is rejected, even if the certificate is valid.
            Some(token) => token.user() == user,
            None => is_node || certificate.is_some_and(|certificate| certificate.is_user(&user)),
        };
        if !is_authenticated {
            let (certificate_user, caller) = Self::from_certificate(certificate?)?;
            return (token.is_none() && certificate_user == user).then_some(caller);
        }

        // The caller acts as the named user, even if it has a node's certificate.
        Some(Self {
            user: user.into(),
            token: token.as_ref().map(Token::hash),
            is_node: false,
            by_common_name,
        })
    }

    /// The principal that this caller's commands must contain: the user name, or empty for a node.
    pub fn principal(&self) -> &[u8] {
        if self.is_node { &[] } else { &self.user }
    }
}

/// Encodes a client's hello: the user name and optional token that it sends in the handshake.
#[must_use]
pub fn encode_hello(user: &str, token: Option<&Token>) -> Bytes {
    packed::pack_contiguous(&(HELLO_VERSION, user, token.map(Token::secret)))
}

/// Encodes the hello that a node sends on behalf of a user who was authenticated only by a common
/// name. The member that executes the request then applies the same restrictions.
#[must_use]
pub fn encode_common_name_hello(user: &str) -> Bytes {
    packed::pack_contiguous(&(COMMON_NAME_HELLO_VERSION, user, None::<&str>))
}

/// Decodes a client's hello into the user name and the optional token.
///
/// # Errors
/// Fails if the hello is too long, malformed, or of an unknown version.
pub fn decode_hello(hello: &Bytes) -> Result<(String, Option<Token>), DecodeError> {
    let what = "client's part of the handshake";
    let malformed = |detail| DecodeError::Malformed { what, detail };

    // The hello comes from an unauthenticated client, so check its size before decoding.
    if hello.len() > HELLO_BYTES_MAX {
        return Err(malformed("it is too long"));
    }

    // Check the version first, because the rest of a newer hello cannot be decoded.
    match hello.first() {
        Some(&(HELLO_VERSION | COMMON_NAME_HELLO_VERSION)) => {}
        Some(&version) => {
            return Err(DecodeError::UnknownVersion {
                what,
                version,
                newest: HELLO_VERSION,
            });
        }
        None => return Err(DecodeError::Truncated { what }),
    }

    let (_, user, token): (u8, String, Option<String>) = packed::unpack(what, hello, 0)?;
    super::check_name(&user).map_err(|_| malformed("it has no user name"))?;
    let token = match token {
        Some(text) => Some(Token::parse(&text).ok_or_else(|| malformed("it has no token"))?),
        None => None,
    };
    Ok((user, token))
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    /// A connection whose client has a certificate for these DNS names.
    fn tls_with_certificate(names: &'static [&'static str]) -> Security {
        let is_for = move |name: &str| names.contains(&name);
        let owned = names.iter().map(|&name| name.to_owned());
        let certificate = Certificate::new(owned, is_for, watch::channel(0).1);
        Security {
            tls: true,
            certificate: Some(certificate),
        }
    }

    #[test]
    fn client_needs_a_certificate_or_token_for_the_user_it_names() {
        let token = Token::generate("web").unwrap();
        let plain = Security::default();
        let nobody = Security {
            tls: true,
            certificate: None,
        };
        let web = tls_with_certificate(&["web.user.raft-kv.internal"]);
        let named = encode_hello("web", None);
        let by_token = encode_hello("web", Some(&token));
        let identify = Caller::identify;
        let caller = identify(&named, &web).unwrap();
        assert_eq!((&caller.user[..], caller.token), (&b"web"[..], None));
        let caller = identify(&by_token, &nobody).unwrap();
        assert_eq!(caller.token, Some(token.hash()));
        // The certificate of another user, no certificate, and no TLS.
        assert_eq!(identify(&encode_hello("admin", None), &web), None);
        assert_eq!(identify(&named, &nobody), None);
        // DNS ignores case, and `Web` is another user.
        let like_web = tls_with_certificate(&["Web.user.raft-kv.internal"]);
        assert_eq!(identify(&encode_hello("Web", None), &like_web), None);
        assert_eq!(identify(&named, &plain), None);
        assert_eq!(identify(&by_token, &plain), None);
        // etcd CVE-2018-16886, NATS CVE-2026-33248: only complete DNS names count.
        for names in [
            &["admin"][..],
            &["admin.user.raft-kv.internal.example"],
            &[],
        ] {
            assert_eq!(
                identify(&encode_hello("admin", None), &tls_with_certificate(names)),
                None
            );
        }
        // The token of another user does not help, even with a good certificate.
        let foreign = encode_hello("web", Some(&Token::generate("worker").unwrap()));
        assert_eq!(identify(&foreign, &web), None);
        // A client without TLS names no user. With TLS, that is not enough, except for a node.
        assert_eq!(identify(&Bytes::new(), &plain), Some(Caller::default()));
        for security in [&nobody, &web] {
            assert_eq!(identify(&Bytes::new(), security), None);
        }
        let node = tls_with_certificate(&["1.node.raft-kv.internal", "node.raft-kv.internal"]);
        let caller = identify(&Bytes::new(), &node).unwrap();
        assert_eq!(
            (&caller.user[..], caller.principal()),
            (NODE.as_bytes(), &b""[..])
        );
        // A node may act for any user.
        assert_eq!(identify(&named, &node).unwrap().user, "web");
    }

    #[test]
    fn common_name_authenticates_only_non_admin_users() {
        let identify = |user, names, common_name: &str| {
            let mut security = tls_with_certificate(names);
            security.certificate = security
                .certificate
                .map(|certificate| certificate.with_common_name(Some(common_name.into())));
            Caller::identify(&encode_hello(user, None), &security)
        };

        let caller = identify("Web_1", &["host.example"], "Web_1").unwrap();
        assert!(caller.user == "Web_1" && caller.by_common_name && !caller.is_node);
        assert_eq!(identify("worker", &[], "web"), None);
        assert_eq!(identify("admin", &[], "admin"), None);
        assert_eq!(identify("admin", &[], "node.raft-kv.internal"), None);
        assert_eq!(identify("admin", &[], "admin.user.raft-kv.internal"), None);
        // A certificate with one of our names is for that name only.
        let web = &["web.user.raft-kv.internal"];
        assert_eq!(identify("worker", web, "worker"), None);
        assert!(!identify("web", web, "worker").unwrap().by_common_name);

        // A node passes on how the user was proven.
        let hello = encode_common_name_hello("web");
        assert_eq!(&hello[..], b"\x03\x03web\x00");
        let node = tls_with_certificate(&["1.node.raft-kv.internal", "node.raft-kv.internal"]);
        assert!(Caller::identify(&hello, &node).unwrap().by_common_name);
    }

    #[test]
    fn common_name_hello_with_a_token_is_rejected() {
        let token = Token::generate("web").unwrap();
        let mut hello = encode_hello("web", Some(&token)).to_vec();
        hello[0] = COMMON_NAME_HELLO_VERSION;
        let hello = Bytes::from(hello);

        let node = tls_with_certificate(&["1.node.raft-kv.internal", "node.raft-kv.internal"]);
        for security in [tls_with_certificate(&[]), node] {
            assert_eq!(Caller::identify(&hello, &security), None);
        }
    }

    #[test]
    fn the_handshake_of_a_client_has_golden_bytes() {
        assert_eq!(&encode_hello("web", None)[..], b"\x01\x03web\x00");
        for bad in [
            &b"\x02\x03web\x00"[..],
            b"\x01\x03web",
            b"\x01\x03web\x00x",
            b"\x01\x03w b\x00",
            b"\x01\x00\x00",
            b"\x01\x03web\x01\x01x",
            &[1; HELLO_BYTES_MAX + 1],
        ] {
            assert!(
                decode_hello(&Bytes::copy_from_slice(bad)).is_err(),
                "{bad:?}"
            );
        }
    }
}
