//! Conversions for beta API versions that differ from the storage version only in their defaults,
//! or not at all. The exception is the PodDisruptionBudget, whose empty selector changed its
//! meaning.

use serde_json::{Map, Value, json};

use crate::catalog::conversion::{Conversion, ConversionError};

type Members = Map<String, Value>;

/// A conversion that changes nothing. The arguments are the Kubernetes releases that deprecated and
/// removed the API version.
const fn unchanged(deprecated: &'static str, removed: &'static str) -> Conversion {
    Conversion {
        to_storage: |_| Ok(()),
        from_storage: |_| {},
        ended: Some((deprecated, removed)),
    }
}

pub const CRON_JOB: Conversion = unchanged("1.21", "1.25");
pub const RBAC: Conversion = unchanged("1.17", "1.22");
pub const PRIORITY_CLASS: Conversion = unchanged("1.14", "1.22");
/// For StorageClasses and APIServices.
pub const UNTIL_1_22: Conversion = unchanged("1.19", "1.22");
pub const APPS_V1BETA2: Conversion = Conversion {
    to_storage: |object| default_workload(object, &json!({})),
    ..unchanged("1.9", "1.16")
};
pub const CONTROLLER_REVISION: Conversion = unchanged("1.9", "1.16");
pub const REPLICA_SET: Conversion = Conversion {
    to_storage: |object| default_workload(object, &json!({})),
    ..unchanged("1.8", "1.16")
};
/// For the DaemonSet and StatefulSet versions whose default update strategy is `OnDelete`.
pub const ON_DELETE_WORKLOAD: Conversion = Conversion {
    to_storage: |object| default_workload(object, &json!({"updateStrategy": {"type": "OnDelete"}})),
    ..REPLICA_SET
};
pub const APPS_DEPLOYMENT: Conversion = Conversion {
    to_storage: |object| default_workload(object, &json!({"revisionHistoryLimit": 2})),
    ..REPLICA_SET
};
pub const EXTENSIONS_DEPLOYMENT: Conversion = Conversion {
    to_storage: |object| {
        let mut defaults =
            json!({"revisionHistoryLimit": i32::MAX, "progressDeadlineSeconds": i32::MAX});
        if object
            .get("spec")
            .is_none_or(|spec| spec["strategy"]["type"] != "Recreate")
        {
            defaults["strategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
        }
        default_workload(object, &defaults)
    },
    ..REPLICA_SET
};

/// An empty selector matches no pods in `policy/v1beta1`, but all pods in `policy/v1`. The
/// conversion keeps the meaning by selecting on a label that no pod has: `Exists` then matches no
/// pods, and `DoesNotExist` matches all pods.
pub const POD_DISRUPTION_BUDGET: Conversion = Conversion {
    to_storage: |object| {
        convert_empty_selector(object, "Exists", "DoesNotExist");
        Ok(())
    },
    from_storage: |object| convert_empty_selector(object, "DoesNotExist", "Exists"),
    ..unchanged("1.21", "1.25")
};

/// Replaces an empty selector by one that applies `operator_for_empty` to a label that no pod has.
/// It also undoes the opposite conversion: a selector that applies `operator_that_becomes_empty` to
/// that label becomes empty again.
fn convert_empty_selector(
    budget: &mut Members,
    operator_for_empty: &str,
    operator_that_becomes_empty: &str,
) {
    const LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";
    let selector_with =
        |operator| json!({"matchExpressions": [{"key": LABEL, "operator": operator}]});
    let Some(selector) = budget
        .get_mut("spec")
        .and_then(|spec| spec.get_mut("selector"))
    else {
        return;
    };
    let is_empty = |part: &Value| [json!({}), json!([]), Value::Null].contains(part);
    if selector
        .as_object()
        .is_some_and(|parts| parts.values().all(is_empty))
    {
        *selector = selector_with(operator_for_empty);
    } else if *selector == selector_with(operator_that_becomes_empty) {
        *selector = json!({});
    }
}

/// Applies `defaults`, and defaults a missing selector to the template's labels. An object without
/// template labels, such as a partial one, is left alone. The removed field `rollbackTo` is
/// refused.
fn default_workload(object: &mut Members, defaults: &Value) -> Result<(), ConversionError> {
    let Some(spec) = object.get_mut("spec") else {
        return Ok(());
    };
    if !spec["rollbackTo"].is_null() {
        return Err(ConversionError::RollbackTo);
    }
    let Some(labels) = spec.pointer("/template/metadata/labels").cloned() else {
        return Ok(());
    };
    fill_defaults(spec, defaults);
    if spec["selector"].is_null() {
        spec["selector"] = json!({"matchLabels": labels});
        if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
            metadata.entry("labels").or_insert(labels);
        }
    }
    Ok(())
}

fn fill_defaults(value: &mut Value, defaults: &Value) {
    match (value, defaults) {
        (Value::Object(members), Value::Object(defaults)) => {
            for (name, default) in defaults {
                fill_defaults(members.entry(name).or_insert(Value::Null), default);
            }
        }
        (absent @ Value::Null, default) => *absent = default.clone(),
        _ => {}
    }
}
