//! The command that replaces the access document: users, roles, grants and tokens.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::wire::{DecodeError, packed};
use crate::{Access, RequestError};

/// Replaces the access document. Only admins may do that, even while authentication is disabled. If
/// the document is unchanged, it keeps its version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAccess {
    /// The version that the current document must have for the command to succeed.
    pub expected_version: u64,
    /// The encoded document. It is decoded only after the sender was authorized, because it may
    /// have many more elements than other requests.
    #[serde(with = "packed::shared")]
    document: Bytes,
}

impl SetAccess {
    /// Creates a command that replaces the document with `access`, if the current version is
    /// `expected_version`.
    #[must_use]
    pub fn new(expected_version: u64, access: &Access) -> Self {
        Self {
            expected_version,
            document: access.encode(),
        }
    }

    /// Decodes the new access document.
    ///
    /// # Errors
    /// If the document cannot be decoded.
    pub fn access(&self) -> Result<Access, DecodeError> {
        Access::decode(&self.document)
    }
}

impl DescribeCommand for SetAccess {
    fn name(&self) -> &'static str {
        "set_access"
    }

    fn validate(&self) -> Result<(), RequestError> {
        match self.access() {
            Ok(access) => access.validate(),
            Err(error) => Err(RequestError::Invalid(error.to_string())),
        }
    }
}
