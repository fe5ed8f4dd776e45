//! OIDC authentication, configured by the `--oidc-*` flags or an AuthenticationConfiguration file. See docs/operate/access.md.
//!
//! [`jwt`] parses an ID token, [`issuers`] selects its provider, [`jwks`] verifies its signature,
//! and [`mapping`] turns its claims into a user. Client certificates and service account tokens are
//! handled by `caravel_auth`.

mod config;
mod expression;
mod https;
pub(crate) mod issuers;
pub(crate) mod jwks;
pub(crate) mod jwt;
pub(crate) mod limit;
mod mapping;
mod provider;
pub(crate) mod refresh;
pub mod revocation;
pub(crate) mod settings;
pub(crate) mod sign_in;
mod validation;

#[cfg(test)]
mod tests;
