//! Kinds that are served in more than one version over one storage, converted at the edge: rules, field ownership and
//! the store know one version.
//!
//! What no conversion here names passes through. `kinds/older.rs` lists the versions that have no Rust type;
//! `events.k8s.io/v1` has one, and rules of its own. Follows upstream's conversions (`pkg/apis/*/*/conversion.go`).

use serde_json::{Map, Value};

use crate::conversion::Conversion;
use crate::kinds::ResourceType;

pub mod autoscaling;
pub mod beta;
mod events;
pub mod ingress;

/// An object of `row`'s version, as it is stored.
///
/// # Errors
/// Why what the object keeps in an annotation is no part of an object.
pub fn to_storage(row: &ResourceType, object: &mut Value) -> Result<(), String> {
    let (Some(conversion), Value::Object(members)) = (conversion(row), object) else {
        return Ok(());
    };
    (conversion.to_storage)(members)?;
    name(row.storage_row(), members);
    Ok(())
}

/// A stored object, as `row`'s version shows it.
pub fn from_storage(row: &ResourceType, object: &mut Value) {
    if let (Some(conversion), Value::Object(members)) = (conversion(row), object) {
        (conversion.from_storage)(members);
        name(row, members);
    }
}

/// What users of a deprecated version are told, as upstream words it.
pub fn warning(row: &ResourceType) -> Option<String> {
    if let Some(made) = &row.made {
        return made.warning();
    }
    let (deprecated, dropped) = row.conversion?.ended?;
    let (old, new) = (row.api_version(), row.storage_row().api_version());
    Some(format!(
        "{old} {kind} is deprecated in v{deprecated}+, unavailable in v{dropped}+; use {new} {kind}",
        kind = row.kind
    ))
}

fn conversion(row: &ResourceType) -> Option<&'static Conversion> {
    match row.conversion {
        // What a definition makes converts by itself: only its version changes.
        None if row.is_stored() && !row.is_storage_version() && row.made.is_none() => {
            Some(&events::V1)
        }
        conversion => conversion,
    }
}

fn name(row: &ResourceType, members: &mut Map<String, Value>) {
    members.insert("apiVersion".to_owned(), Value::String(row.api_version()));
    members.insert("kind".to_owned(), Value::String(row.kind.to_owned()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::KINDS;
    use serde_json::json;

    #[test]
    fn any_json_converts_without_a_panic_and_says_its_version() {
        for row in KINDS.iter().filter(|row| row.is_stored()) {
            for part in [
                json!({}),
                json!({"metadata": {"name": "a"}}),
                json!({"spec": 5, "status": [], "metadata": "x"}),
                json!({"spec": {"metrics": [7, {"resource": 1}], "behavior": 3}, "status": {"conditions": 1}}),
            ] {
                let mut object = part;
                to_storage(row, &mut object).unwrap();
                from_storage(row, &mut object);
                let named = !row.is_storage_version();
                assert_eq!(object["apiVersion"] == row.api_version(), named);
            }
        }
    }

    #[test]
    fn users_of_what_was_dropped_are_told() {
        let row = crate::kinds::by_kind("autoscaling", "v2beta1", "HorizontalPodAutoscaler");
        assert_eq!(
            warning(row.unwrap()).unwrap(),
            "autoscaling/v2beta1 HorizontalPodAutoscaler is deprecated in v1.22+, unavailable in v1.25+; use autoscaling/v2 HorizontalPodAutoscaler"
        );
    }
}
