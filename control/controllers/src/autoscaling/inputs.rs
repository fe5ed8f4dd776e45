//! Gathers what an autoscaler decides from: its target's pods, their metrics, and the load that
//! nodes report.

pub mod busy;
pub mod measure;
pub mod observe;
pub mod pods;
pub mod selection;
pub mod signals;
