//! The last hour of each autoscaler.

#[derive(Default)]
pub struct Timelines {}
