//! What a pod's status says.

pub use caravel_pod::status::*;
