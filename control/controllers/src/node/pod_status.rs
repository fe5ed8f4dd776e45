//! Reads a pod's phase and conditions without decoding the rest, for controllers that check many pods and act on few.

use caravel_pod::status::is_terminal_phase;
use caravel_store::Entry;
use serde::Deserialize;

#[derive(Deserialize)]
struct PodWithOnlyStatus {
    status: PodStatus,
}

#[derive(Default, Deserialize)]
pub(super) struct PodStatus {
    phase: Option<String>,
    reason: Option<String>,
    conditions: Option<Vec<Condition>>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
}

impl PodStatus {
    /// Parses a pod's status. If the status cannot be parsed, all fields of the result are `None`.
    pub fn of(pod: &Entry) -> Self {
        let parsed = serde_json::from_slice::<PodWithOnlyStatus>(&pod.json);
        parsed.map(|parsed| parsed.status).unwrap_or_default()
    }

    pub fn is_terminal(&self) -> bool {
        self.phase.as_deref().is_some_and(is_terminal_phase)
    }

    pub fn is_evicted(&self) -> bool {
        self.reason.as_deref() == Some("Evicted")
    }

    pub fn has_condition(&self, kind: &str) -> bool {
        let mut conditions = self.conditions.iter().flatten();
        conditions.any(|condition| condition.r#type == kind)
    }
}
