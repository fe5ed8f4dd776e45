//! The meaning of Ingresses of the built-in class: which backend serves a request, with which
//! certificate and limits.
//!
//! There is no I/O here. The nodes' proxies route by this crate and the leader reports its
//! problems, so both agree on who owns a host.
//!
//! # Terms
//!
//! - A *hostless* rule is one without a host.
//! - A *claim* is a host or a hostless path, which only one namespace can own. The claim with the
//!   lowest *rank*, the earliest, wins: see [`claims`].
//! - A *guard* is an annotation that restricts access, such as authentication or an allowlist.
//! - A *closed* Ingress has a guard that cannot be enforced, so its requests get 403.
//! - An *alias* is a further host from `server-alias` or `from-to-www-redirect`.
//! - A *snippet* is nginx configuration in an annotation.

pub mod acme;
pub mod budget;
pub mod certificate;
pub mod claims;
mod class;
mod edits;
pub mod extras;
pub mod feed;
pub mod gateways;
pub mod htpasswd;
mod options;
mod path_pattern;
mod problem;
mod rewrite;
mod rules;
mod secrets;
pub mod served;
pub mod settings;
pub mod shared_ports;
mod snippet;
mod table;
mod template;
mod tls;
pub mod traffic;

pub use class::{CLASS, CONTROLLER, NODE_SELECTOR, is_built_in, is_ours, node_selector};
pub use class::{SERVE_TRAEFIK, TRAEFIK, is_served, stands_in_for};
pub use class::{class_name, has_our_controller, record_alias};
pub use edits::Edits;
pub use options::{AuthUrl, Basic, External, Features, Limits, Options, is_routable, pod_for};
pub use path_pattern::Refusal;
pub use problem::Problem;
pub use rewrite::Rewritten;
pub use rules::{Backend, Port, Rules, annotation_problems, auth_users};
pub use secrets::{MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, SecretNames};
pub use table::{Route, Table};
pub use template::Variables;
pub use tls::secret_names;
