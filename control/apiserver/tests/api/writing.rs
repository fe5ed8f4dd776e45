//! Tests of creates, updates, patches and deletions, and of their admission.

pub mod admission;
pub mod apply;
pub mod cached_updates;
pub mod earlier_releases;
pub mod ownership;
pub mod policies;
pub mod verbs;
pub mod writes;
