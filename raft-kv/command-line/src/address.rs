//! Addresses and lists of them, as people write them in options and files.

/// Returns the `HOST:PORT` of an address, which may be a URL such as `https://kv1:7101/`.
///
/// A URL with a user and a password stays invalid, but both are hidden, because errors quote it.
#[must_use]
pub fn host_and_port(address: &str) -> String {
    let address = address.trim();
    let address = strip_scheme(address, "http")
        .or_else(|| strip_scheme(address, "https"))
        .map_or(address, |rest| rest.trim_end_matches('/'));

    match address.rsplit_once('@') {
        Some((credentials, host)) if credentials.contains(':') => format!("***:***@{host}"),
        _ => address.to_owned(),
    }
}

/// Whether an address, or a list of addresses, has a URL that asks for TLS.
#[must_use]
pub fn asks_for_tls(addresses: &str) -> bool {
    addresses.to_ascii_lowercase().contains("https://")
}

fn strip_scheme<'a>(address: &'a str, scheme: &str) -> Option<&'a str> {
    match address.split_once("://") {
        Some((given, rest)) if given.eq_ignore_ascii_case(scheme) => Some(rest),
        _ => None,
    }
}

/// Splits a list at its commas. Drops the spaces around each item, and empty items.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}
