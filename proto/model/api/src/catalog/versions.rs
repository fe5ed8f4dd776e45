//! Converts built-in kinds between their served versions and the storage version. Requests are
//! converted on arrival and responses just before they are sent, so managed fields and the store
//! see only the storage version.
//!
//! Fields that a conversion does not mention pass through. Most converted versions have no Rust
//! type of their own, and `kinds/older.rs` lists those. The exception is `events.k8s.io/v1`, which
//! has a type and its own validation. Follows upstream's `pkg/apis/*/*/conversion.go`.

use serde_json::{Map, Value};

use crate::catalog::conversion::{Conversion, ConversionError};
use crate::kinds::ResourceType;

pub mod autoscaling;
pub mod beta;
mod events;
pub mod ingress;

/// Converts an object from `resource_type`'s version to the storage version.
///
/// # Errors
/// The object cannot be converted, for example because an annotation has malformed JSON.
pub fn to_storage(resource_type: &ResourceType, object: &mut Value) -> Result<(), ConversionError> {
    let (Some(conversion), Value::Object(members)) = (conversion_of(resource_type), object) else {
        return Ok(());
    };
    (conversion.to_storage)(members)?;
    set_type_meta(resource_type.storage_type(), members);
    Ok(())
}

/// Converts a stored object to `resource_type`'s version.
pub fn from_storage(resource_type: &ResourceType, object: &mut Value) {
    if let (Some(conversion), Value::Object(members)) = (conversion_of(resource_type), object) {
        (conversion.from_storage)(members);
        set_type_meta(resource_type, members);
    }
}

/// Upstream's warning for clients of a deprecated version.
pub fn warning(resource_type: &ResourceType) -> Option<String> {
    if let Some(custom) = &resource_type.custom {
        return custom.warning();
    }
    // The Kubernetes releases that deprecated and removed this version.
    let (deprecated, removed) = resource_type.conversion?.ended?;
    let (old, new) = (
        resource_type.api_version(),
        resource_type.storage_type().api_version(),
    );
    Some(format!(
        "{old} {kind} is deprecated in v{deprecated}+, unavailable in v{removed}+; use {new} {kind}",
        kind = resource_type.kind
    ))
}

fn conversion_of(resource_type: &ResourceType) -> Option<&'static Conversion> {
    if resource_type.conversion.is_some() {
        return resource_type.conversion;
    }
    // Among the built-in types, only the Event of `events.k8s.io/v1` is stored in another version
    // and yet has no `conversion`. Custom resources are not converted here.
    let is_events_v1 = resource_type.is_stored()
        && !resource_type.is_storage_version()
        && resource_type.custom.is_none();
    if is_events_v1 {
        Some(&events::V1)
    } else {
        None
    }
}

fn set_type_meta(resource_type: &ResourceType, members: &mut Map<String, Value>) {
    members.insert(
        "apiVersion".to_owned(),
        Value::String(resource_type.api_version()),
    );
    members.insert(
        "kind".to_owned(),
        Value::String(resource_type.kind.to_owned()),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::KINDS;
    use serde_json::json;

    #[test]
    fn any_json_converts_without_a_panic_and_gets_its_api_version() {
        for resource_type in KINDS
            .iter()
            .filter(|resource_type| resource_type.is_stored())
        {
            for part in [
                json!({}),
                json!({"metadata": {"name": "a"}}),
                json!({"spec": 5, "status": [], "metadata": "x"}),
                json!({"spec": {"metrics": [7, {"resource": 1}], "behavior": 3}, "status": {"conditions": 1}}),
            ] {
                let mut object = part;
                to_storage(resource_type, &mut object).unwrap();
                from_storage(resource_type, &mut object);
                let is_converted = !resource_type.is_storage_version();
                // The objects start without an `apiVersion`, so only a conversion can set it.
                let has_api_version = object["apiVersion"] == resource_type.api_version();
                assert_eq!(has_api_version, is_converted);
            }
        }
    }

    #[test]
    fn removed_versions_have_a_deprecation_warning() {
        let resource_type =
            crate::kinds::by_kind("autoscaling", "v2beta1", "HorizontalPodAutoscaler");
        assert_eq!(
            warning(resource_type.unwrap()).unwrap(),
            "autoscaling/v2beta1 HorizontalPodAutoscaler is deprecated in v1.22+, unavailable in v1.25+; use autoscaling/v2 HorizontalPodAutoscaler"
        );
    }
}
