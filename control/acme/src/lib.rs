//! The controller that gets certificates for Ingresses and Gateways from an ACME CA, by HTTP-01
//! (docs/workloads/ingress.md, ADRs 61 and 79). It runs on the leader.
//!
//! The module `runner` queues namespaces, and `reconcile` takes one step in a namespace. `wanted`
//! finds the certificates that the namespace requests, and `secret` reads the certificates that the
//! namespace already has. `plan` decides whether to order one, within the rate limits that `ledger`
//! tracks. `issuance` places the order.
//!
//! A *tenant* is a namespace. A tenant has *proved* that it controls a host name once the CA has
//! validated the tenant's own order for that name. All tenants share one ACME account, so an
//! authorization that the CA has cached for the account never counts as a tenant's proof.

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
