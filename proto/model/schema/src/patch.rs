//! JSON patch, JSON merge patch and strategic merge patch. Server-side apply is in `managed`.
//!
//! All three work on JSON values and never decode an object. The caller then decodes and validates
//! the result like any written object. Upstream:
//! `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.

mod budget;
pub mod json;
mod list;
pub mod merge;
pub mod strategic;

use thiserror::Error;

pub use budget::weight;

/// Why a patch was refused. `code()` is the HTTP status that upstream returns.
#[derive(Debug, Error, PartialEq)]
pub enum PatchError {
    /// The patch is not valid for its content type: 400 BadRequest.
    #[error("{0}")]
    Malformed(String),
    /// The patch does not fit the object: 422 Invalid ("the server rejected our request due to an error in our request").
    #[error("{0}")]
    DoesNotFit(String),
    /// A JSON patch's `test` operation found another value: 422 as well.
    #[error("testing value {path} failed: test failed")]
    TestFailed { path: String },
    /// The patch asks for too much work: 413 RequestEntityTooLarge.
    #[error("{0}")]
    TooLarge(String),
}

impl PatchError {
    /// The HTTP status of the refusal.
    pub fn code(&self) -> u16 {
        match self {
            PatchError::Malformed(_) => 400,
            PatchError::DoesNotFit(_) | PatchError::TestFailed { .. } => 422,
            PatchError::TooLarge(_) => 413,
        }
    }
}
