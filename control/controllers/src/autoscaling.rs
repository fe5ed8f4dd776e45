//! The HorizontalPodAutoscaler: as many pods as their metrics ask for.
//!
//! One look at one autoscaler is *observe* (its target's scale, pods, metrics: [`observe`]), [`decide`] (pure) and *do*
//! (the scale, the status, events: [`tasks`]). Metrics and scales are read through the API, so that it does not matter who
//! serves them. Upstream: `pkg/controller/podautoscaler`.

pub mod api;
mod busy;
pub mod decide;
mod graph_data;
mod history;
mod limits;
mod measure;
mod memory;
mod observe;
mod pods;
mod replicas;
pub mod runner;
mod selection;
mod signals;
pub(crate) mod sleep;
mod status;
mod timeline;

#[cfg(test)]
mod fake;

pub use api::Api;
pub use busy::{Activity, BusyPods};
pub use signals::{Signals, gateway_namespaces};
pub use timeline::Timelines;

use std::time::Duration;

/// The service account that it acts as, and the source of its events.
pub const IDENTITY: &str = "horizontal-pod-autoscaler";

/// What upstream's controller manager takes as flags, `--horizontal-pod-autoscaler-*`.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuning {
    /// Between two looks at an autoscaler (`sync-period`).
    pub period: Duration,
    /// How far a metric may be from its target, as a part of it, before anything is done (`tolerance`).
    pub tolerance: f64,
    /// Nothing is scaled in below what was asked for within this time (`downscale-stabilization`).
    pub downscale_window: Duration,
    /// A pod that becomes unready this soon after its start was never ready (`initial-readiness-delay`).
    pub readiness_delay: Duration,
    /// A pod's processor time counts only while it is ready, this long after its start (`cpu-initialization-period`).
    pub cpu_initialization: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Tuning {
            period: Duration::from_secs(15),
            tolerance: 0.1,
            downscale_window: Duration::from_secs(300),
            readiness_delay: Duration::from_secs(30),
            cpu_initialization: Duration::from_secs(300),
        }
    }
}
