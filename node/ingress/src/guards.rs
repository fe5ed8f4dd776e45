//! The mechanisms of an Ingress's authentication: passwords, and the request to an external service.

pub(crate) mod basic;
pub(crate) mod egress;
mod exposed;
pub(crate) mod external;
mod hashes;
