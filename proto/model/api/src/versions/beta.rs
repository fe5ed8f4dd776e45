//! Beta versions that differ from today's only in their defaults, or not at all.

use serde_json::{Map, Value, json};

use crate::conversion::{Conversion, ConversionError};

type Members = Map<String, Value>;

const fn same(deprecated: &'static str, dropped: &'static str) -> Conversion {
    Conversion {
        to_storage: |_| Ok(()),
        from_storage: |_| {},
        ended: Some((deprecated, dropped)),
    }
}

pub const CRON_JOB: Conversion = same("1.21", "1.25");
pub const RBAC: Conversion = same("1.17", "1.22");
pub const PRIORITY: Conversion = same("1.14", "1.22");
pub const UNTIL_1_22: Conversion = same("1.19", "1.22");
pub const APPS_V1BETA2: Conversion = Conversion {
    to_storage: |object| workload(object, &json!({})),
    ..same("1.9", "1.16")
};
pub const REVISION: Conversion = same("1.9", "1.16");
pub const REPLICA_SET: Conversion = Conversion {
    to_storage: |object| workload(object, &json!({})),
    ..same("1.8", "1.16")
};
pub const ON_DELETE: Conversion = Conversion {
    to_storage: |object| workload(object, &json!({"updateStrategy": {"type": "OnDelete"}})),
    ..REPLICA_SET
};
pub const APPS_DEPLOYMENT: Conversion = Conversion {
    to_storage: |object| workload(object, &json!({"revisionHistoryLimit": 2})),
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
        workload(object, &defaults)
    },
    ..REPLICA_SET
};

/// An empty selector matches no pods in `policy/v1beta1`, but all pods in `policy/v1`. Conversion
/// keeps the meaning with `Exists` or `DoesNotExist` on a label that no pod has.
pub const BUDGET: Conversion = Conversion {
    to_storage: |object| {
        respell(object, "Exists", "DoesNotExist");
        Ok(())
    },
    from_storage: |object| respell(object, "DoesNotExist", "Exists"),
    ..same("1.21", "1.25")
};

fn respell(budget: &mut Members, of_empty: &str, becomes_empty: &str) {
    const LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";
    let spelled = |operator| json!({"matchExpressions": [{"key": LABEL, "operator": operator}]});
    let Some(selector) = budget
        .get_mut("spec")
        .and_then(|spec| spec.get_mut("selector"))
    else {
        return;
    };
    if selector.as_object().is_some_and(|parts| {
        parts
            .values()
            .all(|part| [json!({}), json!([]), Value::Null].contains(part))
    }) {
        *selector = spelled(of_empty);
    } else if *selector == spelled(becomes_empty) {
        *selector = json!({});
    }
}

/// Applies `defaults`, and defaults a missing selector to the template's labels. A partial object
/// without template labels is left alone.
fn workload(object: &mut Members, defaults: &Value) -> Result<(), ConversionError> {
    let Some(spec) = object.get_mut("spec") else {
        return Ok(());
    };
    if !spec["rollbackTo"].is_null() {
        return Err(ConversionError::RollbackTo);
    }
    let Some(labels) = spec.pointer("/template/metadata/labels").cloned() else {
        return Ok(());
    };
    fill(spec, defaults);
    if spec["selector"].is_null() {
        spec["selector"] = json!({"matchLabels": labels});
        if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
            metadata.entry("labels").or_insert(labels);
        }
    }
    Ok(())
}

fn fill(value: &mut Value, defaults: &Value) {
    match (value, defaults) {
        (Value::Object(members), Value::Object(defaults)) => {
            for (name, default) in defaults {
                fill(members.entry(name).or_insert(Value::Null), default);
            }
        }
        (absent @ Value::Null, default) => *absent = default.clone(),
        _ => {}
    }
}
