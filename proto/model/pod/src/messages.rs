//! The parts of a kubelet's messages that other components recognize.
//!
//! Upstream gives the Events of all probes one reason, and failed pulls the reason of other failures, so only the
//! message tells them apart. Stock kubelets and nodes of earlier releases write the same text, so it must not change.

/// The start of the Event about a failed probe, for each type of probe.
pub const STARTUP_PROBE: &str = "Startup probe";
pub const READINESS_PROBE: &str = "Readiness probe";
pub const LIVENESS_PROBE: &str = "Liveness probe";

/// The start of the Event about a failed image pull.
pub const FAILED_TO_PULL: &str = "Failed to pull";

/// Returns the cause in the message of a container that terminated with the reason `StartError`, without the
/// container's ID. A message in another runtime's format is returned whole.
pub fn start_error_cause(message: &str) -> &str {
    let rest = message.strip_prefix("failed to start container ");
    let parts = rest.and_then(|rest| rest.split_once(": "));
    parts.map_or(message, |(_, cause)| cause)
}
