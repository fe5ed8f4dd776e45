//! The authentication mechanisms of Ingresses: basic authentication, and external authentication
//! with its restrictions on `auth-url`.

pub(crate) mod basic;
pub(crate) mod egress;
mod exposed;
pub(crate) mod external;
mod hashes;
