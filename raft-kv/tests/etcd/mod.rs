//! The etcd API of real nodes.

#[cfg(feature = "tls")]
mod certificates;
pub(crate) mod client;
mod conformance;
mod document;
mod grpc;
#[cfg(feature = "tls")]
mod login;
mod operators;
#[path = "../../src/etcd/proto/mod.rs"]
mod proto;
mod read_transactions;
mod readability;
mod traps;
mod watches;

/// The front end translates requests for the client library, and does not reach into the node.
#[test]
fn the_front_end_uses_only_the_client_library() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/etcd");
    for file in std::fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let source = std::fs::read_to_string(&path).unwrap_or_default();
        for used in source.split("crate::").skip(1) {
            let allowed = ["access::", "api::", "base64", "client::"];
            let is_allowed = allowed.iter().any(|module| used.starts_with(module));
            assert!(is_allowed, "{}: crate::{used:.20}", path.display());
        }
    }
}
