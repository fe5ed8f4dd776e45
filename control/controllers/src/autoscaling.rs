//! The HorizontalPodAutoscaler controller. Follows `pkg/controller/podautoscaler`.
//!
//! An *evaluation* is one reconcile of one autoscaler, and has three steps. First, the scale, pods
//! and metrics of the autoscaler's target are read. Then [`decide`], which is pure, computes the
//! new replica count, status and Events. Finally [`runner`] writes these results. Metrics and
//! scales are read through the API, so it does not matter which server provides them.

mod api;
mod decide;
mod graph_data;
mod history;
mod inputs;
mod limits;
mod memory;
mod replicas;
pub mod runner;
pub(crate) mod sleep;
mod status;
mod timeline;

#[cfg(test)]
mod fake;

pub use api::Api;
pub use inputs::busy::{Activity, BusyPods};
pub use inputs::signals::{Signals, gateway_namespaces};
pub use timeline::Timelines;

use std::time::Duration;

/// The service account that the controller acts as, and the source of its Events.
pub const IDENTITY: &str = "horizontal-pod-autoscaler";

/// The controller's settings. They correspond to the flags `--horizontal-pod-autoscaler-*` of
/// upstream's controller manager.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuning {
    /// The interval between two evaluations of an autoscaler (`sync-period`).
    pub period: Duration,
    /// The fraction by which a metric may differ from its target without causing a rescale (`tolerance`).
    pub tolerance: f64,
    /// A target is not scaled in below the highest recommendation within this time (`downscale-stabilization`).
    pub downscale_window: Duration,
    /// A pod that became unready this soon after its start counts as never having been ready
    /// (`initial-readiness-delay`).
    pub readiness_delay: Duration,
    /// For this long after a pod's start, its CPU usage counts only if it was measured while the pod was ready
    /// (`cpu-initialization-period`).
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
