//! The metrics APIs: what the gatherer knows, as Kubernetes' clients ask for it.

mod custom;
mod external;
mod history;
mod resource;
mod schema;
mod values;

pub use custom::CustomMetrics;
pub use external::ExternalMetrics;
pub use resource::ResourceMetrics;
