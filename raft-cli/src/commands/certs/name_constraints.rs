//! Explains which names a company's CA may not sign (RFC 5280, section 4.2.1.10).

use std::net::IpAddr;

use x509_parser::prelude::{GeneralName, GeneralSubtree};

use super::authority::Ca;
use super::owner::Owner;
use crate::failure::{Exit, Failure};

/// The failure for a certificate of `owner`, if the name constraints of `ca` forbid it.
pub(super) fn violation(ca: &Ca, owner: &Owner) -> Option<Failure> {
    let certificate = ca.certificate.parsed();
    let constraints = certificate.name_constraints().ok()??.value;
    let is_forbidden = |name: &String| {
        let compare = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| -> Vec<bool> {
            let subtrees = subtrees.iter().flatten();
            subtrees
                .filter_map(|subtree| contains(&subtree.base, name))
                .collect()
        };
        // A CA that permits only some DNS names still permits all IP addresses, and vice versa.
        let permitted = compare(&constraints.permitted_subtrees);
        (!permitted.is_empty() && !permitted.contains(&true))
            || compare(&constraints.excluded_subtrees).contains(&true)
    };

    let forbidden: Vec<String> = owner.names().into_iter().filter(is_forbidden).collect();
    if forbidden.is_empty() {
        return None;
    }
    let names = forbidden.join(", ");
    let message = format!("the CA's name constraints forbid {names}, which {owner} needs");
    Some(Failure::new(Exit::Other, message).hint(
        "ask for a CA that permits raft-kv.internal, localhost, 127.0.0.1, ::1 and your hosts",
    ))
}

/// Whether `subtree` contains `name`. `None` if it is for another kind of name.
fn contains(subtree: &GeneralName<'_>, name: &str) -> Option<bool> {
    match (subtree, name.parse()) {
        (GeneralName::DNSName(domain), Err(_)) => {
            let domain = domain.to_ascii_lowercase();
            // A domain with a leading dot contains only the names below it.
            let suffix = format!(".{}", domain.trim_start_matches('.'));
            Some(domain.is_empty() || name == domain || name.ends_with(&suffix))
        }
        (GeneralName::IPAddress(range), Ok(IpAddr::V4(ip))) => Some(is_in(range, &ip.octets())),
        (GeneralName::IPAddress(range), Ok(IpAddr::V6(ip))) => Some(is_in(range, &ip.octets())),
        _ => None,
    }
}

/// Whether `address` is in `range`, which is a network followed by its mask.
fn is_in(range: &[u8], address: &[u8]) -> bool {
    let (network, mask) = range.split_at(range.len() / 2);
    let mut bytes = address.iter().zip(network).zip(mask);
    network.len() == address.len() && bytes.all(|((own, other), mask)| own & mask == other & mask)
}
