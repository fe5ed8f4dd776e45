//! Custom and external metrics: what pods tell of themselves, as metrics of pods, Services and other objects.
//!
//! Rules say which series become metrics ([`Rules`]); a catalogue, what exists ([`Catalogue`]); [`promql`] works out values
//! from what nodes gathered ([`Gathered`]). The place of prometheus-adapter, which this follows, file format included.

mod adapter;
mod catalogue;
mod gathered;
mod prometheus;
pub mod promql;
mod reading;
mod rules;

pub use adapter::{Adapter, QueryError};
pub use catalogue::{Catalogue, Entry};
pub use gathered::{Gathered, Inventory, Question, TooMany};
pub use prometheus::{Prometheus, PrometheusConfig, PrometheusError};
pub use reading::PodSeries;
pub use rules::{BadRules, Rule, Rules, Source, resource};
