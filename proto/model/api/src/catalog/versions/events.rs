//! Converts Events between `events.k8s.io/v1` and `core/v1`, the version in which they are stored.

use serde_json::{Map, Value};

use crate::catalog::conversion::Conversion;

pub(super) const V1: Conversion = Conversion {
    to_storage: |event| {
        for (core_name, events_name) in RENAMED_FIELDS {
            rename(event, events_name, core_name);
        }
        Ok(())
    },
    from_storage: |event| {
        for (core_name, events_name) in RENAMED_FIELDS {
            rename(event, core_name, events_name);
        }
    },
    // Kubernetes has not deprecated or removed this version.
    ended: None,
};

/// Each pair is a field's name in `core/v1`, and its name in `events.k8s.io/v1`.
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

fn rename(members: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = members.remove(from) {
        members.insert(to.to_owned(), value);
    }
}

#[cfg(test)]
mod tests {
    use crate::catalog::versions::{from_storage, to_storage};
    use crate::kinds::by_kind;
    use serde_json::json;

    #[test]
    fn events_convert_there_and_back() {
        let resource_type = by_kind("events.k8s.io", "v1", "Event").unwrap();
        let new = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "a"}, "regarding": {"name": "p"}, "note": "n",
            "reportingController": "c", "deprecatedCount": 2, "reason": "R"});
        let mut object = new.clone();
        to_storage(resource_type, &mut object).unwrap();
        assert_eq!(
            object,
            json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "a"}, "involvedObject": {"name": "p"}, "message": "n",
                "reportingComponent": "c", "count": 2, "reason": "R"})
        );
        from_storage(resource_type, &mut object);
        assert_eq!(object, new);
    }
}
