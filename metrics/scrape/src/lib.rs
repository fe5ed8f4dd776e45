//! The logic by which a node scrapes its pods' Prometheus metrics.
//!
//! - [`Target`] finds a pod's metrics endpoint.
//! - [`exposition`] parses the endpoint's response, which is called a *page*.
//! - [`page`] decompresses a page, calls the parser, and applies relabeling rules.
//! - [`Windows`] stores each endpoint's recent samples on the node.
//! - [`wire`] defines the messages in which the control plane's leader collects those samples.
//!
//! This crate does no I/O: the node daemon sends the requests, and `caravel-adapter` serves the
//! series through the metrics APIs. This crate's limits bound the memory and the time that any
//! pod's response can take.

pub mod changes;
pub mod exposition;
mod names;
pub mod page;
pub mod relabel;
pub mod rise;
mod sample;
mod selector;
mod series;
pub mod share;
mod target;
mod windows;
pub mod wire;

pub use names::{is_label_name, is_metric_name};
pub use sample::{MetricType, Sample, Samples, TYPE};
pub use selector::{BadMatcher, Matcher, Operator, Selector};
pub use series::Series;
pub use target::{DEFAULT_TIMEOUT, MAX_TIMEOUT, Refusal, Scheme, Target};
pub use windows::{MISSING, PageIdentity, QuotaError, Windows, is_missing};

/// The labels that identify the pod of a series. If a pod sets one of these labels itself, that
/// label is renamed to `exported_<name>`, as in Prometheus.
pub const TARGET_LABELS: [&str; 3] = ["namespace", "node", "pod"];
/// The label in which Prometheus stores a series' name.
pub const NAME: &str = "__name__";

/// The name prefix of the series that a node's Ingress proxy reports. These series belong to a
/// namespace, but to no pod.
pub const INGRESS_PREFIX: &str = "caravel_ingress_";
