//! Reads what a certificate says.
//!
//! rustls decides whether a certificate is valid. This reader only finds out whose certificate it
//! is and when it expires, because no public function of rustls does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// The longest time before its expiry in which a certificate counts as overdue, in seconds.
const OVERDUE_SECONDS_MAX: u64 = 30 * 86_400;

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
    /// The name of the owner, in DER.
    pub subject: Vec<u8>,
    /// The name of the CA that signed the certificate, in DER.
    pub issuer: Vec<u8>,
}

impl CertificateInfo {
    /// Reads all certificates in a PEM file. None if there is none, or if one cannot be read.
    #[must_use]
    pub fn from_pem(pem: &[u8]) -> Option<Vec<Self>> {
        let certificates = CertificateDer::pem_slice_iter(pem);
        let read = certificates.map(|der| Self::from_der(&der.ok()?));
        let read: Vec<Self> = read.collect::<Option<_>>()?;
        (!read.is_empty()).then_some(read)
    }

    /// Reads a certificate in DER (RFC 5280, section 4.1). None if it is malformed.
    #[must_use]
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let mut certificate = Elements(Elements(der).read(SEQUENCE)?);
        let mut fields = Elements(certificate.read(SEQUENCE)?);

        // Left out in certificates of version 1.
        let _version = fields.read(VERSION);
        let _serial_number = fields.read(INTEGER)?;
        let _algorithm = fields.read(SEQUENCE)?;
        let issuer = fields.read(SEQUENCE)?.to_vec();

        let mut validity = Elements(fields.read(SEQUENCE)?);
        let (start_kind, start) = validity.next()?;
        let (kind, end) = validity.next()?;

        let mut info = Self {
            // A start before 1970 has no Unix time.
            start: unix_time(start_kind, start).unwrap_or(0),
            expiry: unix_time(kind, end)?,
            names: Vec::new(),
            is_ca: false,
            subject: fields.read(SEQUENCE)?.to_vec(),
            issuer,
        };
        let _key = fields.read(SEQUENCE)?;

        // There may be two unique identifiers before the extensions. They are skipped.
        let extensions = fields.find(|(tag, _)| *tag == EXTENSIONS);
        if let Some((_, extensions)) = extensions {
            for (_, extension) in Elements(Elements(extensions).read(SEQUENCE)?) {
                info.read_extension(extension)?;
            }
        }
        Some(info)
    }

    /// The Unix time in seconds by which the certificate should have been renewed: when a quarter
    /// of its lifetime is left, but at most 30 days. Automatic CAs usually renew when a third is
    /// left.
    #[must_use]
    pub fn renewal_deadline(&self) -> u64 {
        let lifetime = self.expiry.saturating_sub(self.start);
        self.expiry - (lifetime / 4).min(OVERDUE_SECONDS_MAX)
    }

    /// The common name (CN) of the certificate's subject. None unless there is exactly one, in
    /// ASCII or UTF-8.
    #[must_use]
    pub fn common_name(&self) -> Option<&str> {
        let attributes = Elements(&self.subject).flat_map(|(_, set)| Elements(set));
        let mut values = attributes.filter_map(|(_, attribute)| {
            let mut fields = Elements(attribute);
            (fields.read(OBJECT_ID)? == COMMON_NAME).then(|| fields.next())
        });

        match (values.next()??, values.next()) {
            ((UTF8_STRING | PRINTABLE_STRING | IA5_STRING, name), None) => {
                str::from_utf8(name).ok()
            }
            _ => None,
        }
    }

    fn read_extension(&mut self, extension: &[u8]) -> Option<()> {
        let mut fields = Elements(extension);
        let id = fields.read(OBJECT_ID)?;
        let _is_critical = fields.read(BOOLEAN);
        let value = fields.read(OCTETS)?;

        match id {
            SUBJECT_ALT_NAME => {
                for (tag, name) in Elements(Elements(value).read(SEQUENCE)?) {
                    match tag {
                        DNS_NAME => self.names.push(String::from_utf8(name.to_vec()).ok()?),
                        IP_ADDRESS => self.names.push(ip_address(name)?.to_string()),
                        _ => {}
                    }
                }
            }
            // The field is left out if it is false.
            BASIC_CONSTRAINTS => {
                let is_ca = Elements(Elements(value).read(SEQUENCE)?).read(BOOLEAN);
                self.is_ca = is_ca.is_some_and(|value| value != [0]);
            }
            _ => {}
        }
        Some(())
    }
}

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// The ids 2.5.4.3, 2.5.29.17 and 2.5.29.19.
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];

/// Reads consecutive elements in DER: their tags and contents. Ends before a malformed one.
struct Elements<'a>(&'a [u8]);

impl<'a> Elements<'a> {
    /// The content of the next element, if it has this tag.
    fn read(&mut self, tag: u8) -> Option<&'a [u8]> {
        let before = self.0;
        match self.next() {
            Some((found, content)) if found == tag => Some(content),
            _ => {
                // Not consumed, because optional fields may be left out.
                self.0 = before;
                None
            }
        }
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = (u8, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (&[tag, length], rest) = self.0.split_first_chunk()?;
        let (length, rest) = match length {
            0..=0x7f => (usize::from(length), rest),
            // The length itself has 1 to 4 bytes.
            0x81..=0x84 => {
                let (bytes, rest) = rest.split_at_checked(usize::from(length & 0x7f))?;
                let length = bytes
                    .iter()
                    .fold(0, |sum, byte| (sum << 8) | usize::from(*byte));
                (length, rest)
            }
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, content))
    }
}

fn ip_address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(|octets| Ipv4Addr::from(octets).into());
    let v6 = || <[u8; 16]>::try_from(octets).map(|octets| Ipv6Addr::from(octets).into());
    v4.or_else(|_| v6()).ok()
}

/// Converts `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` to Unix time in seconds.
fn unix_time(kind: u8, text: &[u8]) -> Option<u64> {
    let digits = text.strip_suffix(b"Z")?;
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let mut pairs = digits.chunks(2).map(|pair| {
        pair.iter()
            .fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'))
    });
    let mut pair = || pairs.next();

    let year = match (kind, digits.len()) {
        // Two digits are a year from 1950 to 2049 (RFC 5280, section 4.1.2.5.1).
        (UTC_TIME, 12) => match pair()? {
            year @ 50.. => 1900 + year,
            year => 2000 + year,
        },
        (GENERALIZED_TIME, 14) => pair()? * 100 + pair()?,
        _ => return None,
    };

    let month = pair()?;
    let day = pair()?;
    let hour = pair()?;
    let minute = pair()?;
    let second = pair()?;

    let is_valid = (1..=12).contains(&month)
        && (1..=31).contains(&day)
        && hour < 24
        && minute < 60
        && second < 60;

    if !is_valid {
        return None;
    }

    // Unix time cannot be negative here, so a date before 1970 becomes January 1, 1970.
    let days = days_from_year_0(year, month, day);
    let days = days.saturating_sub(days_from_year_0(1970, 1, 1));
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Counts the days from 1 March of the year 0 in the Gregorian calendar. With years that begin in
/// March, a leap day is the last day of its year.
fn days_from_year_0(year: u64, month: u64, day: u64) -> u64 {
    let (year, months) = match month {
        1 | 2 => (year.saturating_sub(1), month + 9),
        _ => (year, month - 3),
    };
    // Five months in a row have 153 days.
    let days = year * 365 + year / 4 - year / 100 + year / 400;
    days + (months * 153 + 2) / 5 + day - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read() {
        for (kind, text, expected) in [
            (UTC_TIME, "700101000000Z", Some(0)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (UTC_TIME, "500101000000Z", Some(0)),
            (GENERALIZED_TIME, "20500101000000Z", Some(2_524_608_000)),
            (GENERALIZED_TIME, "20000229120000Z", Some(951_825_600)),
            (GENERALIZED_TIME, "20000301000000Z", Some(951_868_800)),
            (GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799)),
            (GENERALIZED_TIME, "00000101000000Z", Some(0)),
            (UTC_TIME, "20000229120000Z", None),
            (GENERALIZED_TIME, "491231235959Z", None),
            (UTC_TIME, "701301000000Z", None),
            (UTC_TIME, "700100000000Z", None),
            (UTC_TIME, "700101240000Z", None),
            (UTC_TIME, "700101000000", None),
            (UTC_TIME, "7001010000-1Z", None),
            (UTC_TIME, "", None),
        ] {
            assert_eq!(unix_time(kind, text.as_bytes()), expected, "{text}");
        }
    }

    fn info(start: u64, expiry: u64, subject: &[u8]) -> CertificateInfo {
        CertificateInfo {
            start,
            expiry,
            names: Vec::new(),
            is_ca: false,
            subject: subject.to_vec(),
            issuer: Vec::new(),
        }
    }

    #[test]
    fn the_deadline_for_a_renewal_follows_the_lifetime() {
        const HOUR: u64 = 3600;
        let hours_left = |days: u64| {
            let info = info(1000, 1000 + days * 24 * HOUR, &[]);
            (info.expiry - info.renewal_deadline()) / HOUR
        };
        assert_eq!([3, 90, 365].map(hours_left), [18, 540, 30 * 24]);
        assert_eq!(info(9, 5, &[]).renewal_deadline(), 5);
    }

    #[test]
    fn only_a_single_common_name_in_a_known_encoding_counts() {
        let part = |id: u8, tag: u8| {
            [&[0x31, 12, 0x30, 10, 6, 3, 0x55, 4, id, tag, 3][..], b"web"].concat()
        };
        let name_in =
            |parts: &[&[u8]]| info(0, 0, &parts.concat()).common_name().map(str::to_owned);
        let common_name = &part(3, UTF8_STRING);
        let organization = &part(10, UTF8_STRING);
        let in_utf_16 = &part(3, 0x1e);

        assert_eq!(name_in(&[organization, common_name]).unwrap(), "web");
        assert_eq!(name_in(&[organization]), None);
        assert_eq!(name_in(&[common_name, common_name]), None);
        assert_eq!(name_in(&[in_utf_16]), None);
        assert_eq!(name_in(&[in_utf_16, common_name]), None);
    }

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn a_damaged_certificate_is_refused_or_read() {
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
        assert_eq!(info.subject, info.issuer);
        for length in 0..der.len() {
            assert_eq!(CertificateInfo::from_der(&der[..length]), None, "{length}");
        }
        // Any result will do, but no panic.
        for place in 0..der.len() {
            for byte in 0..=255 {
                let mut damaged = der.clone();
                damaged[place] = byte;
                let _ = CertificateInfo::from_der(&damaged).map(|it| it.common_name().is_some());
            }
        }
    }
}
