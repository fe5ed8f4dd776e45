//! Serves the resource, custom and external metrics APIs of Kubernetes, from the metrics that the
//! leader collects from the nodes or queries from a Prometheus.

mod custom;
mod external;
mod history;
mod resource;
mod schema;
mod values;

pub use custom::CustomMetrics;
pub use external::ExternalMetrics;
pub use resource::ResourceMetrics;
