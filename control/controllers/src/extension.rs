//! The controllers of CustomResourceDefinitions: one accepts a CRD's names, and one deletes its objects when the CRD is
//! deleted.
//!
//! Both edit the CRD as JSON, because a CRD can be large and they need none of its schemas.

use caravel_api::definition::Definition;
use caravel_api::{Kind, ObjectName, time};
use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::engine::action::Action;

pub mod cleanup;
pub mod names;

/// A condition that a controller wants a CRD to have.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CrdCondition {
    kind: &'static str,
    holds: bool,
    reason: &'static str,
    message: String,
}

impl CrdCondition {
    fn new(
        kind: &'static str,
        holds: bool,
        reason: &'static str,
        message: impl Into<String>,
    ) -> CrdCondition {
        CrdCondition {
            kind,
            holds,
            reason,
            message: message.into(),
        }
    }

    fn status(&self) -> &'static str {
        if self.holds { "True" } else { "False" }
    }

    /// Whether the CRD already has exactly this condition.
    fn is_set_in(&self, definition: &Definition) -> bool {
        let mut conditions = definition.status.conditions.iter().flatten();
        conditions.any(|known| {
            known.kind == self.kind
                && known.status == self.status()
                && known.reason.as_deref() == Some(self.reason)
                && known.message.as_deref() == Some(self.message.as_str())
        })
    }

    /// Writes the condition into a status. `lastTransitionTime` changes only if the condition's status does.
    fn write(&self, status: &mut Value, now: Timestamp) {
        if !status["conditions"].is_array() {
            status["conditions"] = json!([]);
        }
        let Value::Array(conditions) = &mut status["conditions"] else {
            return;
        };
        let mut condition = json!({
            "type": self.kind, "status": self.status(), "reason": self.reason, "message": self.message,
            "lastTransitionTime": time::rfc3339(now),
        });
        match conditions
            .iter_mut()
            .find(|known| known["type"] == self.kind)
        {
            None => conditions.push(condition),
            Some(known) => {
                if known["status"] == self.status() {
                    condition["lastTransitionTime"] = known["lastTransitionTime"].take();
                }
                *known = condition;
            }
        }
    }
}

/// An update that applies `change` to the stored CRD's status, or `None` if nothing changes.
fn with_status(
    cluster: &Cluster,
    name: &ObjectName,
    change: impl FnOnce(&mut Value),
) -> Option<Action> {
    let resource_type = CustomResourceDefinition::resource_type();
    let entry = cluster.entry(&resource_type.key("", &name.name))?;
    let mut object: Value = serde_json::from_slice(&entry.json).ok()?;
    let before = object["status"].clone();
    change(&mut object["status"]);
    (object["status"] != before).then(|| Action::UpdateStatus {
        resource_type: resource_type.into(),
        name: name.clone(),
        object: object.into(),
    })
}
