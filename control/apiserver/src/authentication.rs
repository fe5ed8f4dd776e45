//! OIDC authentication, configured by the `--oidc-*` flags or an AuthenticationConfiguration file. See docs/operate/access.md.
//!
//! A token passes [`issuers`], [`jwt`], [`jwks`] and [`mapping`]. Certificates and service account tokens are `caravel_auth`'s.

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
