//! Helpers that read a pod's status.

pub use caravel_pod::status::*;
