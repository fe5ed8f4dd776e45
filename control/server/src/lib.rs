//! A Caravel server: assembles the store, the CA, the API server, the controllers and the
//! scheduler. [`start::run`] lists the start-up steps in order.
//!
//! This crate is wiring; the components' behaviour is in their own crates.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod assembly;
mod authority;
pub mod backups;
mod bootstrap;
mod ca_follower;
mod cluster;
mod components;
mod config;
mod contact;
mod controllers;
mod datastore;
mod datastore_quota;
mod enrollment;
mod event;
mod executor;
mod gathering;
pub mod import;
mod join;
mod kubeconfig;
mod last_backup;
mod level;
mod liveness;
mod manifests;
mod metrics;
mod node_token;
pub mod preflight;
mod quorum;
pub mod reset;
mod rotation;
pub mod salvage;
pub mod settings;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod site_certificates;
mod start;
pub mod stored_objects;
#[cfg(test)]
mod tests;
mod tls_secrets;
mod trial;
mod ui;
mod volumes;

pub use caravel_acme::{Config as AcmeConfig, ExternalAccount as AcmeExternalAccount};
pub use caravel_adapter::PrometheusConfig;
pub use caravel_apiserver::AuditLog;
pub use caravel_apiserver::AuthenticationSettings;
pub use caravel_apiserver::ui::File as UiFile;
pub use config::{FileAccess, MetricsConfig, ServerConfig, ServerConfigError, UiConfig, duration};
pub use contact::QuorumContact;
pub use settings::joining::is_first_join;
pub use start::run;
pub use volumes::claim_repository;
