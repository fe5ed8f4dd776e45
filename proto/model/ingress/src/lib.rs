//! Interprets the Ingresses of the built-in class. It decides which backend serves a request, with
//! which certificate and limits.
//!
//! The crate does no I/O. The nodes' proxies use it to route requests, and the leader uses it to
//! report the problems of Ingresses, so both agree on which namespace owns a host.
//!
//! # Terms
//!
//! - A *hostless* rule is one without a host.
//! - A *claim* is a host, or the path of a hostless rule. Only one namespace can own it. A claim's
//!   *rank* says when it was made, and the earliest claim wins: see [`tenancy::claims`].
//! - A *guard* is an annotation that restricts access, such as authentication or an allowlist.
//! - A *closed* Ingress has a guard that cannot be enforced, so its requests get 403.
//! - An *alias* is a further host from `server-alias` or `from-to-www-redirect`.
//! - A *snippet* is nginx configuration in an annotation.

mod class;
mod credentials;
pub mod gateways;
mod options;
mod problem;
mod rules;
pub mod shared_ports;
mod table;
mod tenancy;
pub mod traffic;

pub use class::{
    CLASS, CONTROLLER, NODE_SELECTOR, is_built_in, is_recorded_as_ours, node_selector,
};
pub use class::{SERVE_TRAEFIK, TRAEFIK, is_served, stands_in_for};
pub use class::{class_name, has_our_controller, record_alias};
pub use credentials::secrets::{MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, SecretNames};
pub use credentials::tls::secret_names;
pub use credentials::{acme, certificate, feed, htpasswd};
pub use options::edits::Edits;
pub use options::is_guessed_guard;
pub use options::path_pattern::Refusal;
pub use options::rewrite::Rewritten;
pub use options::settings;
pub use options::template::Variables;
pub use options::{AuthUrl, Basic, External, Features, Limits, Options, is_routable, pod_for};
pub use problem::Problem;
pub use rules::{Backend, Port, Rules, annotation_problems, auth_users};
pub use table::{Route, Table};
pub use tenancy::{budget, claims, extras, served};
