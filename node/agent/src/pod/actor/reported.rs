//! Decides whether the API server has a pod's current status. This module does no I/O. Upstream:
//! `needsReconcile` in pkg/kubelet/status.
//!
//! The *watched copy* is the pod as the node's watch last delivered it. `is_current` makes two
//! comparisons, and the status is written again if either finds a difference:
//!
//! 1. It compares the current status with the one that was last sent. This detects a change on the
//!    node.
//! 2. It compares the watched copy with the response to that write. This detects a change by
//!    another client. The sent status cannot be used here: if a mutating webhook changes every
//!    write, the stored status never equals the sent one, and the node would write forever.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::time::Instant;

use crate::objects::watch_manager::parse_revision;
use crate::pod::status::conditions::{PERMANENT_TYPES, RESIZE_TYPES};

/// A watched copy that is older than the last write usually means that the watch lags. If no newer
/// copy arrives within this time, the node assumes that the datastore was restored from a backup
/// and has lost the write.
const WATCH_LAG: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Reported {
    /// The status that was last sent, or `None` if the API server may have a different status.
    sent: Option<PodStatus>,
    /// The status and the resource version in the response to the last write.
    response_status: Option<PodStatus>,
    response_revision: u64,
    /// The newest watched copy since the last write began.
    watched: Option<WatchedCopy>,
}

struct WatchedCopy {
    pod: Arc<Pod>,
    arrived: Instant,
}

impl Reported {
    pub fn new(pod: &Pod) -> Self {
        Self {
            sent: pod.status.clone(),
            response_status: pod.status.clone(),
            response_revision: revision_of(pod),
            watched: None,
        }
    }

    /// Records a pod that the watch has delivered.
    pub fn observe(&mut self, pod: Arc<Pod>, now: Instant) {
        self.watched = Some(WatchedCopy { pod, arrived: now });
    }

    /// Returns the resource version of `pod` or of the last write, whichever is newer, since the
    /// watch may not have delivered the last write yet.
    pub fn newest_revision(&self, pod: &Pod) -> u64 {
        self.response_revision.max(revision_of(pod))
    }

    /// Forgets the sent status, so that no status counts as current if the write fails. It also
    /// forgets the watched copy, which predates this write and would otherwise cause another.
    pub fn begin_write(&mut self) {
        *self = Self::default();
    }

    pub fn finish_write(&mut self, sent: PodStatus, response: Pod) {
        self.sent = Some(sent);
        self.response_revision = revision_of(&response);
        self.response_status = response.status;
    }

    /// The time from which the watched copy counts as the API server's current state. A copy
    /// that is older than the last write counts only after `WATCH_LAG`.
    pub fn trusted_at(&self) -> Option<Instant> {
        let watched = self.watched.as_ref()?;
        if revision_of(&watched.pod) < self.response_revision {
            Some(watched.arrived + WATCH_LAG)
        } else {
            Some(watched.arrived)
        }
    }

    /// Whether the API server has `status`.
    pub fn is_current(&self, status: &PodStatus, is_node_ready: bool, now: Instant) -> bool {
        let Some(sent) = &self.sent else {
            return false;
        };
        if node_written_part(sent) != node_written_part(status) {
            return false;
        }
        let is_trusted = self.trusted_at().is_some_and(|at| at <= now);
        match &self.watched {
            Some(watched) if is_trusted => self.matches_response(&watched.pod, is_node_ready),
            // Without a trusted copy, the last write is assumed to be in effect.
            _ => true,
        }
    }

    /// Whether the watched copy `pod` has the status that the last write returned.
    fn matches_response(&self, pod: &Pod, is_node_ready: bool) -> bool {
        let actual = node_exclusive_part(pod.status.as_ref(), is_node_ready);
        let mut expected = node_exclusive_part(self.response_status.as_ref(), is_node_ready);
        // For a static pod, the watched copy is derived from the mirror pod, and its phase is
        // removed while the pod runs. The phase cannot be compared in that case.
        if actual.phase.is_none() {
            expected.phase = None;
        }
        actual == expected
    }
}

fn revision_of(pod: &Pod) -> u64 {
    parse_revision(pod.metadata.resource_version.as_deref())
}

/// The `node_written_part` of a status, without the fields that other clients may write too.
fn node_exclusive_part(status: Option<&PodStatus>, is_node_ready: bool) -> PodStatus {
    let mut status = status.map(node_written_part).unwrap_or_default();
    // Other clients may set the reason and the message too.
    status.reason = None;
    status.message = None;
    // While the node is NotReady, the node controller rightly marks its pods as not ready.
    if !is_node_ready && let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| condition.type_ != "Ready");
    }
    status
}

/// The fields and condition types that the node writes. The order of the conditions, their probe
/// times and their empty strings are normalized, so that these do not count as differences.
fn node_written_part(status: &PodStatus) -> PodStatus {
    let mut status = PodStatus {
        nominated_node_name: None,
        resource_claim_statuses: None,
        extended_resource_claim_status: None,
        ..status.clone()
    };
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| {
            PERMANENT_TYPES
                .iter()
                .chain(&RESIZE_TYPES)
                .any(|own| condition.type_ == *own)
        });
        conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
        for condition in conditions {
            condition.last_probe_time = None;
            if condition.reason.as_deref() == Some("") {
                condition.reason = None;
            }
            if condition.message.as_deref() == Some("") {
                condition.message = None;
            }
        }
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Returns a running, ready pod at this revision, with one field of its status replaced.
    fn pod(revision: u64, field: &str, value: Value) -> Pod {
        let mut status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        status[field] = value;
        serde_json::from_value(
            json!({"metadata": {"resourceVersion": revision.to_string()}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn a_status_is_written_again_if_the_api_server_has_a_different_status() {
        let unready = json!([{"type": "Ready", "status": "False"}]);
        let gated =
            json!([{"type": "Gate", "status": "True"}, {"type": "Ready", "status": "True"}]);
        // The last write returned revision 5. Each case has a label, the watched copy, its age in
        // seconds, the state of the node, and the expected result.
        const NODE_READY: bool = true;
        const NODE_NOT_READY: bool = false;
        const CURRENT: bool = true;
        const OUTDATED: bool = false;
        #[rustfmt::skip]
        let cases = [
            ("a webhook changed the write", pod(5, "phase", json!("Running")), 0, NODE_READY, CURRENT),
            ("a lagging watch", pod(4, "phase", json!("Pending")), 9, NODE_READY, CURRENT),
            ("a datastore restore", pod(4, "phase", json!("Pending")), 10, NODE_READY, OUTDATED),
            ("another writer", pod(6, "podIP", json!("10.0.0.2")), 0, NODE_NOT_READY, OUTDATED),
            ("another client's condition", pod(6, "conditions", gated), 0, NODE_READY, CURRENT),
            ("marked unready", pod(6, "conditions", unready.clone()), 0, NODE_READY, OUTDATED),
            ("marked unready on a NotReady node", pod(6, "conditions", unready), 0, NODE_NOT_READY, CURRENT),
            ("a static pod without a phase", pod(5, "phase", Value::Null), 0, NODE_READY, CURRENT),
        ];
        // The sent status has a `hostIP` that the response lacks, as if a webhook had removed it.
        let sent = pod(0, "hostIP", json!("10.0.0.1")).status.unwrap();
        let write = |reported: &mut Reported| {
            reported.begin_write();
            reported.finish_write(sent.clone(), pod(5, "phase", json!("Running")));
        };
        for (case, watched, age, is_node_ready, expected) in cases {
            let mut reported = Reported::default();
            let arrived = Instant::now();
            let now = arrived + Duration::from_secs(age);
            write(&mut reported);
            reported.observe(Arc::new(watched), arrived);
            assert_eq!(
                reported.is_current(&sent, is_node_ready, now),
                expected,
                "{case}"
            );
            // After another write, the same watched copy must not cause a further one.
            write(&mut reported);
            assert!(reported.is_current(&sent, is_node_ready, now), "{case}");
        }
    }
}
