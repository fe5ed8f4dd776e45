//! Computes the custom and external metrics of pods, Services and other objects from Prometheus
//! series. It replaces prometheus-adapter, and reads the same configuration format.
//!
//! [`Rules`] select the series that become metrics, and the [`MetricRegistry`] lists the metrics
//! that exist. Values come either from a real [`Prometheus`], or from [`promql`], which evaluates
//! queries over the series that nodes have scraped ([`Gathered`]).

mod adapter;
mod catalogue;
mod gathered;
mod prometheus;
pub mod promql;
mod reading;
mod rules;

pub use adapter::{Adapter, ListError, QueryError};
pub use catalogue::{Entry, MetricRegistry};
pub use gathered::{Gathered, Inventory, PendingRequest, TooMany};
pub use prometheus::{Prometheus, PrometheusConfig, PrometheusError};
pub use reading::PodSeries;
pub use rules::{BadRules, Rule, Rules, Source, TemplateError, resource};
