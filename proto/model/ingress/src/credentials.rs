//! The TLS certificates and password hashes of Ingresses: how they are requested, parsed and sent to
//! nodes.

pub mod acme;
pub mod certificate;
pub mod feed;
pub mod htpasswd;
pub mod secrets;
pub mod tls;
