//! A Caravel server: assembles the store, the CA, the API server, the controllers and the
//! scheduler. [`start::run`] lists the start-up steps in order.
//!
//! This crate is wiring; the components' behaviour is in their own crates.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admin;
mod authority;
pub mod backups;
mod components;
mod config;
mod control_loops;
mod datastore;
mod full_disk;
mod quorum;
mod start;
#[cfg(test)]
mod tests;

pub use caravel_acme::{Config as AcmeConfig, ExternalAccount as AcmeExternalAccount};
pub use caravel_adapter::PrometheusConfig;
pub use caravel_apiserver::AuditLog;
pub use caravel_apiserver::AuthenticationSettings;
pub use caravel_apiserver::ui::File as UiFile;
pub use config::settings;
pub use config::settings::joining::is_first_join;
pub use config::{FileAccess, MetricsConfig, ServerConfig, ServerConfigError, UiConfig, duration};
pub use control_loops::volumes::claim_repository;
pub use datastore::{import, reset, salvage, stored_objects};
pub use quorum::contact::QuorumContact;
pub use start::preflight;
#[cfg(any(test, feature = "simulation"))]
pub use start::simulation;
pub use start::{AUTHENTICATION_COPY, run};
