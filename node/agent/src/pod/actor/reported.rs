//! Decides whether the API server has a pod's current status, by comparing the last write with the
//! *watched copy*, which is the pod as the node's watch last delivered it. This module does no I/O.
//!
//! The watched copy is compared with the response to that write, not with what was sent. Otherwise,
//! if a mutating webhook changed the status, the node would keep rewriting the status forever. Each
//! watched copy causes at most one write. Upstream: `needsReconcile` in pkg/kubelet/status.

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
    /// The status in the response to the last write. `revision` is that response's resource version.
    stored: Option<PodStatus>,
    revision: u64,
    /// The newest watched copy since the last write began, and when it arrived.
    watched: Option<(Arc<Pod>, Instant)>,
}

impl Reported {
    pub fn new(pod: &Pod) -> Self {
        Self {
            sent: pod.status.clone(),
            stored: pod.status.clone(),
            revision: revision(pod),
            watched: None,
        }
    }

    pub fn observe(&mut self, pod: Arc<Pod>, now: Instant) {
        self.watched = Some((pod, now));
    }

    /// Returns the resource version of `watched` or of the last write, whichever is newer, since
    /// the watch may not have delivered the last write yet.
    pub fn newest_revision(&self, watched: &Pod) -> u64 {
        self.revision.max(revision(watched))
    }

    /// Forgets everything, so that no status counts as current if the write fails.
    pub fn begin_write(&mut self) {
        *self = Self::default();
    }

    pub fn finish_write(&mut self, sent: PodStatus, response: Pod) {
        self.sent = Some(sent);
        self.revision = revision(&response);
        self.stored = response.status;
    }

    /// The time from which the watched copy counts as the API server's current state.
    pub fn trusted_at(&self) -> Option<Instant> {
        let (pod, arrived) = self.watched.as_ref()?;
        Some(if revision(pod) < self.revision {
            *arrived + WATCH_LAG
        } else {
            *arrived
        })
    }

    /// Whether the API server has `status`. The Ready condition is not compared while the node is NotReady, because the node controller
    /// then rightly marks the node's pods as not ready.
    pub fn is_current(&self, status: &PodStatus, is_node_ready: bool, now: Instant) -> bool {
        if self
            .sent
            .as_ref()
            .is_none_or(|sent| owned(sent) != owned(status))
        {
            return false;
        }
        let is_trusted = self.trusted_at().is_some_and(|at| at <= now);
        let Some((watched, _)) = self.watched.as_ref().filter(|_| is_trusted) else {
            return true;
        };
        let [mut watched, mut stored] = [&watched.status, &self.stored]
            .map(|status| status.as_ref().map(owned).unwrap_or_default());
        // For a static pod, the watched copy is derived from the mirror pod, and its phase is
        // removed while the pod runs. The phase cannot be compared in that case.
        if watched.phase.is_none() {
            stored.phase = None;
        }
        for status in [&mut watched, &mut stored] {
            // Other clients may set the reason and the message too.
            status.reason = None;
            status.message = None;
            if let Some(conditions) = &mut status.conditions {
                conditions.retain(|condition| is_node_ready || condition.type_ != "Ready");
            }
        }
        watched == stored
    }
}

fn revision(pod: &Pod) -> u64 {
    parse_revision(pod.metadata.resource_version.as_deref())
}

/// The part of a status that the node writes.
fn owned(status: &PodStatus) -> PodStatus {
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
            condition.reason.take_if(|reason| reason.is_empty());
            condition.message.take_if(|message| message.is_empty());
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
        // seconds, whether the node is Ready, and whether the status counts as current.
        #[rustfmt::skip]
        let cases = [
            ("a webhook changed the write", pod(5, "phase", json!("Running")), 0, true, true),
            ("a lagging watch", pod(4, "phase", json!("Pending")), 9, true, true),
            ("a datastore restore", pod(4, "phase", json!("Pending")), 10, true, false),
            ("another writer", pod(6, "podIP", json!("10.0.0.2")), 0, false, false),
            ("another client's condition", pod(6, "conditions", gated), 0, true, true),
            ("marked unready", pod(6, "conditions", unready.clone()), 0, true, false),
            ("marked unready on a NotReady node", pod(6, "conditions", unready), 0, false, true),
            ("a static pod without a phase", pod(5, "phase", Value::Null), 0, true, true),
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
            write(&mut reported);
            assert!(reported.is_current(&sent, is_node_ready, now), "{case}");
        }
    }
}
