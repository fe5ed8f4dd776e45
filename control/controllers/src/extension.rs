//! The controllers of API extensions. [`names`] accepts a CRD's names, [`cleanup`] deletes the
//! custom resources of a CRD that is being deleted, and [`api_service`] registers APIServices.
//!
//! The first two edit a CRD as JSON, because it can be large and they need none of its schemas.

use caravel_api::definition::Definition;
use caravel_api::{Kind, ObjectName, time};
use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::engine::writes::action::Action;

pub mod api_service;
pub mod cleanup;
pub mod names;

/// A condition that a controller wants a CRD to have.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CrdCondition {
    type_: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

impl CrdCondition {
    fn new(
        type_: &'static str,
        is_true: bool,
        reason: &'static str,
        message: impl Into<String>,
    ) -> CrdCondition {
        CrdCondition {
            type_,
            is_true,
            reason,
            message: message.into(),
        }
    }

    fn status(&self) -> &'static str {
        if self.is_true { "True" } else { "False" }
    }

    /// Whether the CRD already has exactly this condition. `Definition` is a CRD without its
    /// schemas.
    fn is_set_in(&self, definition: &Definition) -> bool {
        let mut conditions = definition.status.conditions.iter().flatten();
        conditions.any(|existing| {
            existing.kind == self.type_
                && existing.status == self.status()
                && existing.reason.as_deref() == Some(self.reason)
                && existing.message.as_deref() == Some(self.message.as_str())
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
            "type": self.type_, "status": self.status(), "reason": self.reason, "message": self.message,
            "lastTransitionTime": time::rfc3339(now),
        });
        match conditions
            .iter_mut()
            .find(|existing| existing["type"] == self.type_)
        {
            None => conditions.push(condition),
            Some(existing) => {
                if existing["status"] == self.status() {
                    condition["lastTransitionTime"] = existing["lastTransitionTime"].take();
                }
                *existing = condition;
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
