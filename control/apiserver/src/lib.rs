//! The API server: every verb of every kind, written once.
//!
//! Read it from [`stack`] (what happens to each request, in order) to [`router`] (where it goes) to the verbs. The only shared state is
//! the store's. It never keeps anything of its own that a restart would lose.

mod activity;
mod admission;
mod aggregation;
mod ask;
mod assembly;
mod config;
mod leader;
mod peer;
mod rights;
mod service_range;
mod target;

mod answered;
mod audit;
mod body;
mod discovery;
mod documents;
mod flow;
mod freshness;
mod grpc;
mod health;
mod indent;
mod info;
mod internal;
mod kubelet;
mod negotiate;
mod node_proxy;
mod node_volumes;
mod options;
mod outbox;
mod pages;
mod pod_network;
mod pod_proxy;
mod protobuf;
mod query;
mod respond;
mod reviews;
mod router;
mod selection;
mod server;
mod shape;
mod stack;
mod subresource;
mod tasks;
mod unread;
mod verbs;
mod version;
mod views;
mod write;

pub use answered::{Answer, AnsweredApi, Asked, Item, Offered};
pub use audit::AuditLog;
pub use body::{Body, BoxError, empty as empty_body, full as full_body};
pub use config::{AdmissionSettings, Config, ConfigError};
pub use internal::Internal;
pub use kubelet::{Endpoint, KubeletError, endpoint};
pub use leader::{Leader, Leads};
pub use peer::Peer;
pub use server::ApiServer;
pub use verbs::protobuf_to_json;
pub use write::{DeleteOptions, Propagation, Written};
