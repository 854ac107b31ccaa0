//! Parses the names, validity period and issuer of an X.509 certificate.
//!
//! rustls decides whether a certificate is valid. This module only finds out whose certificate it
//! is, who signed it and when it expires, because no public function of rustls does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate, X509Name};

use super::pem_file;

/// The maximum time between a certificate's renewal deadline and its expiry, in seconds.
const RENEWAL_MARGIN_SECONDS_MAX: u64 = 30 * 86_400;

/// The fields of an X.509 certificate. They are parsed, but not verified.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The start of the certificate's validity, as Unix time in seconds.
    pub start: u64,
    /// When the certificate expires, as Unix time in seconds.
    pub expiry: u64,
    /// The subject alternative names (SANs): DNS names and IP addresses, in their order.
    pub names: Vec<String>,
    /// Whether this is a CA certificate, which may sign other certificates.
    pub is_ca: bool,
    /// The subject's distinguished name, in DER.
    pub subject: Vec<u8>,
    /// The common name (CN) of the subject. None unless there is exactly one, in ASCII or UTF-8.
    pub common_name: Option<String>,
}

impl CertificateInfo {
    /// Reads all certificates in a PEM file. None if there is none, or if one cannot be read.
    #[must_use]
    pub fn from_pem(pem: &[u8]) -> Option<Vec<Self>> {
        let certificates = pem_file::parse_certificates(pem).ok()?;
        certificates.iter().map(|der| Self::from_der(der)).collect()
    }

    /// Reads a certificate in DER (RFC 5280, section 4.1). None if it is malformed.
    #[must_use]
    pub fn from_der(der: &[u8]) -> Option<Self> {
        Self::from_parsed(&parse(der)?)
    }

    fn from_parsed(certificate: &X509Certificate<'_>) -> Option<Self> {
        let mut names = Vec::new();
        if let Some(extension) = certificate.subject_alternative_name().ok()? {
            for name in &extension.value.general_names {
                match name {
                    GeneralName::DNSName(name) => names.push((*name).to_owned()),
                    GeneralName::IPAddress(octets) => names.push(ip_address(octets)?.to_string()),
                    _ => {}
                }
            }
        }

        Some(Self {
            start: unix_time(certificate.validity().not_before),
            expiry: unix_time(certificate.validity().not_after),
            names,
            is_ca: certificate.is_ca(),
            subject: certificate.subject().as_raw().to_vec(),
            common_name: common_name(certificate.subject()),
        })
    }

    /// The Unix time in seconds by which the certificate should have been renewed: when a quarter
    /// of its lifetime is left, but at most 30 days. Automatic CAs usually renew when a third is
    /// left.
    #[must_use]
    pub fn renewal_deadline(&self) -> u64 {
        let lifetime = self.expiry.saturating_sub(self.start);
        self.expiry - (lifetime / 4).min(RENEWAL_MARGIN_SECONDS_MAX)
    }
}

/// Returns the certificates of a chain, and for each the CA among `authorities` that signed it.
///
/// The name of a CA does not identify it: a CA with a new key often keeps its name. If a CA was
/// renewed with the same key, the certificate that expires last counts.
pub(super) fn chain_with_issuers(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
) -> Vec<CertificateInfo> {
    let chain: Vec<_> = chain.iter().filter_map(|der| parse(der)).collect();
    let authorities: Vec<_> = authorities.iter().filter_map(|der| parse(der)).collect();

    let issuers = chain.iter().filter_map(|certificate| {
        authorities
            .iter()
            .filter(|ca| has_signed(ca, certificate))
            .max_by_key(|ca| ca.validity().not_after)
    });
    chain
        .iter()
        .chain(issuers)
        .filter_map(CertificateInfo::from_parsed)
        .collect()
}

fn has_signed(ca: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && certificate.verify_signature(Some(ca.public_key())).is_ok()
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (_rest, certificate) = X509Certificate::from_der(der).ok()?;
    Some(certificate)
}

/// Returns the subject's common name. `None` if it has several, because implementations disagree on
/// which one counts.
fn common_name(subject: &X509Name<'_>) -> Option<String> {
    let mut names = subject.iter_common_name();
    match (names.next(), names.next()) {
        (Some(name), None) => name.as_str().ok().map(str::to_owned),
        _ => None,
    }
}

fn ip_address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(|octets| Ipv4Addr::from(octets).into());
    let v6 = || <[u8; 16]>::try_from(octets).map(|octets| Ipv6Addr::from(octets).into());
    v4.or_else(|_| v6()).ok()
}

/// Converts a certificate's time to Unix time in seconds. A time before 1970 gives 0.
fn unix_time(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};

    use super::*;

    fn valid_between(start: u64, expiry: u64) -> CertificateInfo {
        CertificateInfo {
            start,
            expiry,
            names: Vec::new(),
            is_ca: false,
            subject: Vec::new(),
            common_name: None,
        }
    }

    #[test]
    fn issuer_is_the_latest_ca_with_the_signing_key() {
        let until = |name: &str, year| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = date_time_ymd(year, 1, 1);
            params
        };
        let ca = |key: &KeyPair, year| until("CA", year).self_signed(key).unwrap().der().clone();
        let [key, other_key, own_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let issuer = Issuer::new(until("CA", 2050), &key);
        let own = until("node", 2070).signed_by(&own_key, &issuer).unwrap();

        // All four CAs have the same subject. Two are the issuer, before and after its renewal.
        let authorities = [
            ca(&other_key, 2030),
            ca(&key, 2040),
            ca(&key, 2050),
            ca(&other_key, 2060),
        ];
        let chain = chain_with_issuers(&[own.der().clone()], &authorities);

        let expected =
            [own.der(), &authorities[2]].map(|der| CertificateInfo::from_der(der).unwrap());
        assert_eq!(chain, expected);
    }

    #[test]
    fn renewal_deadline_depends_on_the_certificate_lifetime() {
        const HOUR: u64 = 3600;
        let hours_left = |days: u64| {
            let info = valid_between(1000, 1000 + days * 24 * HOUR);
            (info.expiry - info.renewal_deadline()) / HOUR
        };
        assert_eq!([3, 90, 365].map(hours_left), [18, 540, 30 * 24]);
        assert_eq!(valid_between(9, 5).renewal_deadline(), 5);
    }

    #[test]
    fn common_name_must_be_unique_and_in_a_known_encoding() {
        const UTF8_STRING: u8 = 0x0c;
        const BMP_STRING: u8 = 0x1e;
        let attribute = |id: u8, tag: u8| {
            [&[0x31, 12, 0x30, 10, 6, 3, 0x55, 4, id, tag, 3][..], b"web"].concat()
        };
        let name_in = |attributes: &[&[u8]]| {
            let content = attributes.concat();
            let der = [&[0x30, content.len() as u8], &content[..]].concat();
            common_name(&X509Name::from_der(&der).unwrap().1)
        };
        let common_name = &attribute(3, UTF8_STRING);
        let organization = &attribute(10, UTF8_STRING);
        let in_utf_16 = &attribute(3, BMP_STRING);

        assert_eq!(name_in(&[organization, common_name]).unwrap(), "web");
        assert_eq!(name_in(&[organization]), None);
        assert_eq!(name_in(&[common_name, common_name]), None);
        assert_eq!(name_in(&[in_utf_16]), None);
        assert_eq!(name_in(&[in_utf_16, common_name]), None);
    }

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn parsing_a_corrupt_certificate_never_panics() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec![
            "2.node.raft-kv.internal".to_owned(),
            "localhost".to_owned(),
            "10.0.0.1".to_owned(),
            "::1".to_owned(),
        ])
        .unwrap();
        params.not_after = rcgen::date_time_ymd(2051, 2, 3);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let der = params.self_signed(&key).unwrap().der().to_vec();

        let info = CertificateInfo::from_der(&der).unwrap();
        let names = ["2.node.raft-kv.internal", "localhost", "10.0.0.1", "::1"];
        assert_eq!(info.names, names);
        assert_eq!(info.expiry, 2_558_995_200);
        assert!(info.is_ca);
        for length in 0..der.len() {
            assert_eq!(CertificateInfo::from_der(&der[..length]), None, "{length}");
        }
        // A corrupt byte may give any result, but must not cause a panic.
        for position in 0..der.len() {
            for byte in 0..=255 {
                let mut corrupt = der.clone();
                corrupt[position] = byte;
                let _ = CertificateInfo::from_der(&corrupt);
            }
        }
    }
}
