//! Checks that each crate compiles as its users compile it.
//!
//! When cargo compiles several packages together, each gets the features that any of them asks for.
//! That hides a missing `#[cfg(feature)]`, and a feature that a manifest forgets to enable. So
//! these checks call cargo once for each crate and feature.

use anyhow::Result;

use super::has_no_warnings;
use crate::cargo_json;

/// Checks each package without features, and with each of its features.
pub(super) fn features() -> Result<()> {
    for package in &cargo_json::packages()? {
        let name = package.name.as_str();
        // `cargo xtask` builds these, always in the same way.
        if name.starts_with("xtask") {
            continue;
        }

        let bare = ["check", "--locked", "-p", name, "--no-default-features"];
        has_no_warnings(&bare)?;

        let features = package.features.keys().map(String::as_str);
        for feature in features.filter(|feature| *feature != "default") {
            has_no_warnings(&[&bare[..], &["--features", feature]].concat())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::cargo;

    #[test]
    fn documents_state_the_minimum_supported_rust_version() {
        let wanted = concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"), " or newer");
        for document in ["README.md", "CONTRIBUTING.md"] {
            let text = std::fs::read_to_string(cargo::workspace_root().join(document)).unwrap();
            assert!(text.contains(wanted), "{document} must say: {wanted}");
        }
    }
}
