//! What pods tell of themselves in Prometheus' formats: which pods are asked ([`Target`]), what their pages say
//! ([`exposition`]), what a node keeps of it ([`Windows`]) and hands to the server that leads ([`wire`]).
//!
//! Pure: the node's daemon does the asking, `caravel-adapter` makes metrics of the series. Whatever a pod sends, memory and
//! time stay within the limits named here.

pub mod changes;
pub mod exposition;
mod names;
pub mod relabel;
pub mod rise;
mod selector;
mod series;
pub mod share;
mod target;
mod windows;
pub mod wire;

pub use names::{is_label_name, is_metric_name};
pub use selector::{BadMatcher, Matcher, Operator, Selector};
pub use series::Series;
pub use target::{Refusal, Scheme, Target};
pub use windows::{MISSING, Recorded, Windows, is_missing};

/// Labels that say whose series it is. A pod that sets one itself finds it under `exported_<name>`, as with Prometheus.
pub const TARGET_LABELS: [&str; 3] = ["namespace", "node", "pod"];
/// The label that Prometheus keeps a series' own name in.
pub const NAME: &str = "__name__";

/// The series that a node's Ingress proxy reports. They belong to a namespace, and to no pod.
pub const INGRESS_PREFIX: &str = "caravel_ingress_";
