//! The controller that gets certificates for Ingresses and Gateways from an ACME CA, by HTTP-01
//! (docs/workloads/ingress.md, ADRs 61 and 79). It runs on the leader.
//!
//! `runner` queues namespaces, and `reconcile` takes one step in a namespace. `wanted` finds the
//! certificates that the namespace requests, and `secret` reads those that it has. `plan` decides
//! whether to order, within the rate limits that `ledger` tracks. `issuance` places the order.
//!
//! A *tenant* is a namespace. It has *proved* a host once its own order for that host was
//! validated. All tenants share one ACME account, so an authorization that the CA has cached for
//! the account never counts as a tenant's proof.

mod account;
mod config;
mod context;
mod failure;
mod issuance;
mod ledger;
mod open_orders;
mod order;
mod plan;
mod reconcile;
mod records;
mod renewal_info;
mod runner;
mod secret;
#[cfg(test)]
mod tests;
mod transport;
mod wanted;

pub use config::{Config, ConfigError, ExternalAccount};
pub use records::{FailingOrder, failing_orders};
pub use runner::run;
