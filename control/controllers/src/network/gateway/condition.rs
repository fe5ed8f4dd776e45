//! Builds the conditions in the status of the Gateway API's objects.

use caravel_api::{Meta, time};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::object::CONTROLLER_NAME;

/// The maximum number of characters in a message, which may quote a tenant's text.
const MAX_MESSAGE_CHARS: usize = 1024;

/// Why a condition is not met.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}

pub fn problem(reason: &'static str, message: impl Into<String>) -> Problem {
    let message = message.into();
    Problem { reason, message }
}

#[derive(Clone)]
pub struct Condition {
    /// The condition's `type`.
    kind: &'static str,
    is_true: bool,
    /// The condition's reason and message, even if nothing is wrong.
    cause: Problem,
}

impl Condition {
    /// A condition that is True, with its type as the reason, or False if there is a problem.
    pub fn true_unless(kind: &'static str, found: Option<&Problem>) -> Self {
        Self {
            kind,
            is_true: found.is_none(),
            cause: found.cloned().unwrap_or_else(|| problem(kind, "")),
        }
    }

    /// A condition that is True because of a problem, such as `Conflicted`.
    pub fn true_because(kind: &'static str, cause: &Problem) -> Self {
        Self {
            is_true: true,
            ..Self::true_unless(kind, Some(cause))
        }
    }
}

/// Renders `conditions` as a JSON list. `old` is the stored status or entry that has the previous
/// list. A condition keeps its `lastTransitionTime` unless it has changed between True and False.
pub fn render(conditions: &[Condition], old: &Value, meta: &Meta, now: Timestamp) -> Value {
    let render_one = |condition: &Condition| {
        let status = if condition.is_true { "True" } else { "False" };
        let mut old_conditions = items(&old["conditions"]);
        let same =
            old_conditions.find(|old| old["type"] == condition.kind && old["status"] == status);
        let since = same.and_then(|old| old["lastTransitionTime"].as_str());
        json!({
            "type": condition.kind,
            "status": status,
            "reason": condition.cause.reason,
            "message": String::from_iter(condition.cause.message.chars().take(MAX_MESSAGE_CHARS)),
            "observedGeneration": meta.generation,
            "lastTransitionTime": since.map_or_else(|| time::rfc3339(now), str::to_owned),
        })
    };
    conditions.iter().map(render_one).collect()
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Merges this controller's entries into a route's `parents` or a policy's `ancestors`. `old` is
/// the stored list, and `field` is the name of the field that holds an entry's reference:
/// `parentRef` or `ancestorRef`. `own` has this controller's references, each with its conditions.
///
/// Existing entries keep their positions. Otherwise two controllers would reorder each other's
/// entries for ever.
pub fn merge(
    (old, field): (&Value, &str),
    mut own: Vec<(Value, Vec<Condition>)>,
    meta: &Meta,
    now: Timestamp,
) -> Value {
    let entry = |(reference, conditions): (Value, Vec<Condition>), old: &Value| {
        let conditions = render(&conditions, old, meta, now);
        json!({field: reference, "controllerName": CONTROLLER_NAME, "conditions": conditions})
    };
    let mut merged = Vec::new();
    for old in items(old) {
        if old["controllerName"] != CONTROLLER_NAME {
            merged.push(old.clone());
        } else if let Some(index) = own.iter().position(|(new, _)| *new == old[field]) {
            merged.push(entry(own.remove(index), old));
        }
    }
    merged.extend(own.into_iter().map(|new| entry(new, &Value::Null)));
    merged.into()
}
