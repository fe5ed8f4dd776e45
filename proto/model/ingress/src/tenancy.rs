//! Keeps namespaces from harming each other through their Ingresses: records which one owns a host,
//! and limits the memory that each one's rules may take.

pub mod budget;
pub mod claims;
pub mod extras;
pub mod served;
