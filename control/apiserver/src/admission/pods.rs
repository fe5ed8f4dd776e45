//! The admission plugins that change or check pods, their resizes and their evictions.

pub mod disruption_budget;
pub mod fencing;
pub mod growth;
pub mod limit_range;
pub mod pod;
pub mod pod_preset;
pub mod pod_security;
pub mod priority;
pub mod resize;
pub mod runtime_class;
pub mod standards;
pub mod topology;
