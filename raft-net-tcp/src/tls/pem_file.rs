//! Reads certificates and private keys from PEM files, as [`Tls`](super::Tls) does.
//!
//! Text around the blocks is skipped, so a byte order mark or a missing line break between two
//! files of a bundle changes nothing. No error quotes the file, which may hold a private key.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use pem::Pem;
use rustls::pki_types::PrivateKeyDer;

/// The maximum size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The labels of blocks that hold certificates in another form than plain X.509.
const UNSUPPORTED_CERTIFICATE_LABELS: [&str; 3] =
    ["TRUSTED CERTIFICATE", "X509 CERTIFICATE", "PKCS7"];

/// Reads all certificates of a file, and returns them in DER. Skips private keys.
///
/// # Errors
/// The file cannot be read, exceeds 1 MiB, has no certificate, or has one that cannot be decoded.
pub fn read_certificates(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    parse_certificates(&read_file(path)?)
}

/// Reads the first private key of a file, and returns it in DER: PKCS #8, PKCS #1 or SEC 1.
///
/// # Errors
/// The file cannot be read, exceeds 1 MiB, or has no unencrypted private key.
pub fn read_private_key(path: &Path) -> io::Result<Vec<u8>> {
    parse_private_key(&read_file(path)?)
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    // Read one byte more than the limit, because a pipe or a device has no size to check.
    File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut content)?;

    if content.len() as u64 > FILE_BYTES_MAX {
        let message = "the file is too large: the limit is 1 MiB";
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(content)
}

pub(super) fn parse_certificates(content: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut certificates = Vec::new();
    for block in parse_blocks(content, "openssl x509 -inform der")? {
        let label = block.tag();
        if UNSUPPORTED_CERTIFICATE_LABELS.contains(&label) {
            return Err(invalid(format!(
                "a block has the label {label}; convert it to plain certificates with OpenSSL"
            )));
        }
        if label == "CERTIFICATE" {
            certificates.push(block.into_contents());
        }
    }

    if certificates.is_empty() {
        return Err(invalid("this is not a certificate in PEM"));
    }
    Ok(certificates)
}

fn parse_private_key(content: &[u8]) -> io::Result<Vec<u8>> {
    let no_key = || invalid("this is not a private key in PEM");
    let key = parse_blocks(content, "openssl pkey -inform der")?
        .into_iter()
        .find(|block| block.tag().ends_with("PRIVATE KEY"))
        .ok_or_else(no_key)?;

    // PKCS #8 has a label for encrypted keys, and the older formats have a header (RFC 1421).
    if key.tag() == "ENCRYPTED PRIVATE KEY" || key.headers().get("DEK-Info").is_some() {
        return Err(invalid(
            "the private key is encrypted; decrypt it with `openssl pkey`",
        ));
    }
    PrivateKeyDer::try_from(key.contents()).map_err(|_| no_key())?;
    Ok(key.into_contents())
}

/// Decodes all blocks, or fails. `der_converter` is the command that converts such a file from DER.
fn parse_blocks(content: &[u8], der_converter: &str) -> io::Result<Vec<Pem>> {
    // Both DER and UTF-16 have zero bytes, which the parser would skip like a comment.
    if content.contains(&0) {
        return Err(invalid(match content {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "the file is UTF-16; save it as UTF-8".into(),
            [0x30, ..] => format!(
                "the file is DER or PKCS #12, not PEM; convert it with `{der_converter}` or `openssl pkcs12`"
            ),
            _ => "the file has binary data, such as DER or UTF-16; convert all of it to PEM".into(),
        }));
    }

    // The parser skips a block that lacks its first or its last line, so count those lines.
    let text = String::from_utf8_lossy(content);
    let count = |marker| text.matches(marker).count();
    let expected = count("-----BEGIN").max(count("-----END"));
    match pem::parse_many(content) {
        Ok(blocks) if blocks.len() == expected => Ok(blocks),
        _ => Err(invalid(
            "a PEM block is incomplete or corrupt; copy it again, from its BEGIN line to its END line",
        )),
    }
}

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str, base64: &str) -> String {
        format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n")
    }

    #[test]
    fn bundle_keeps_all_certificates_however_its_files_were_saved() {
        let first = block("CERTIFICATE", "AQ==");
        let second = block("CERTIFICATE", "Ag==");
        for bundle in [
            format!("\u{feff}{first}\u{feff}{second}"),
            format!("{}{}", first.trim_end(), second.trim_end()),
            format!("{first}{second}").replace('\n', "\r\n"),
            format!("{first}{second}").replace('\n', "\n  "),
            format!("# Zürich\n{first}{}{second}", block("PRIVATE KEY", "Aw==")),
        ] {
            let certificates = parse_certificates(bundle.as_bytes()).unwrap();
            assert_eq!(certificates, [[1], [2]], "{bundle}");
        }
    }

    #[test]
    fn bundle_with_an_unreadable_certificate_is_rejected() {
        let good = block("CERTIFICATE", "AQ==");
        let utf16: String = good.chars().flat_map(|letter| [letter, '\0']).collect();
        for (bad, reason) in [
            ("-----BEGIN CERTIFICATE-----\nAg==\n", "incomplete"),
            ("Ag==\n-----END CERTIFICATE-----\n", "incomplete"),
            (&block("CERTIFICATE", "?"), "corrupt"),
            (&block("TRUSTED CERTIFICATE", "Ag=="), "TRUSTED"),
            (&utf16, "UTF-16"),
        ] {
            for bundle in [format!("{good}{bad}"), format!("{bad}{good}")] {
                let error = parse_certificates(bundle.as_bytes()).unwrap_err();
                assert!(error.to_string().contains(reason), "{bundle}: {error}");
            }
        }
    }

    #[test]
    fn error_for_a_private_key_names_its_format() {
        let key = rcgen::KeyPair::generate().unwrap();
        let marked = format!("\u{feff}{}", key.serialize_pem());
        let der = key.serialize_der();
        assert_eq!(parse_private_key(marked.as_bytes()).unwrap(), der);

        let headers = "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAQ==";
        for (content, reason) in [
            (der, "is DER"),
            (b"\xff\xfe-\0".to_vec(), "is UTF-16"),
            (block("ENCRYPTED PRIVATE KEY", "AQ==").into(), "encrypted"),
            (block("EC PRIVATE KEY", headers).into(), "encrypted"),
            (block("CERTIFICATE", "AQ==").into(), "not a private key"),
        ] {
            let error = parse_private_key(&content).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn endless_file_is_rejected() {
        let error = read_certificates("/dev/zero".as_ref()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }
}
