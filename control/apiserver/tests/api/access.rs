//! Tests of who may do what: authentication, authorization and the audit log.

pub mod audit;
pub mod bootstrap_tokens;
pub mod kinds;
pub mod revocation;
pub mod rights;
