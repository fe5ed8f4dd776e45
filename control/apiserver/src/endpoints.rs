//! The router and the handlers behind it: verbs, subresources, discovery, health and gRPC.

pub(crate) mod certificate_feed;
mod components;
pub(crate) mod discovery;
pub(crate) mod documents;
pub(crate) mod grpc;
pub(crate) mod health;
pub(crate) mod node_feed;
pub(crate) mod pages;
mod pod_resources;
pub(crate) mod policy_feed;
pub(crate) mod reports;
pub(crate) mod reviews;
pub(crate) mod router;
pub(crate) mod subresource;
mod tunnel;
pub mod ui;
mod upgrade;
pub(crate) mod verbs;
