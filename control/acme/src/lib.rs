//! Certificates for Ingresses and Gateways from an ACME CA, by HTTP-01 (docs/workloads/ingress.md, ADR 61). It runs on the leader.
//!
//! `runner` wakes a namespace, and `reconcile` takes one step in it: `wanted` and `secret` observe, `plan` decides with the `ledger`,
//! and `issuance` orders. All tenants share one account, so nothing that the CA remembers of it may count as one tenant's proof.

mod account;
mod config;
mod context;
mod failure;
mod issuance;
mod ledger;
mod order;
mod plan;
mod reconcile;
mod records;
mod runner;
mod secret;
#[cfg(test)]
mod tests;
mod transport;
mod wanted;

pub use config::{Config, ConfigError, ExternalAccount};
pub use runner::run;
