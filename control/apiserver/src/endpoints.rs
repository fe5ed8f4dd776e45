//! The router and the handlers behind it: verbs, subresources, discovery, health and metrics.

mod components;
pub(crate) mod discovery;
pub(crate) mod documents;
pub mod extra;
pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod pages;
mod pod_resources;
pub(crate) mod reports;
pub(crate) mod reviews;
pub(crate) mod router;
pub(crate) mod subresource;
pub(crate) mod tunnel;
pub mod ui;
pub(crate) mod upgrade;
pub(crate) mod verbs;
