//! The error of a node's response that cannot be used.

/// Why a response is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(pub String);
