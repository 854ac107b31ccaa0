//! What the tests and tools of several crates share: seeds, ports, certificates, an HTTP client and
//! checks of encodings.

#![allow(missing_docs)]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

#[cfg(feature = "certificates")]
pub mod certificates;
#[cfg(feature = "clock")]
pub mod clock;
pub mod directory_copy;
pub mod free_ports;
#[cfg(unix)]
pub mod full_pipe;
#[cfg(feature = "http")]
pub mod http;
mod seeds;
#[cfg(target_os = "linux")]
pub mod small_disk;
#[cfg(unix)]
pub mod socket_path;
#[cfg(feature = "timeouts")]
pub mod timeouts;
#[cfg(feature = "wire")]
pub mod wire;

pub use seeds::{seed, seeds};

/// Formats bytes as lowercase hexadecimal digits, without spaces.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
