//! Checks the ConversionReview that a CRD's conversion webhook returns. In an object's metadata,
//! the webhook may change only labels and annotations. This module does no I/O.

use caravel_api::field::abbreviated;
use caravel_api::names;
use serde_json::Value;

/// Checks the webhook's response and returns its converted objects. `version` and `uid` are those
/// of the ConversionReview that was sent. A `v1beta1` response need not repeat them.
pub(super) fn objects(body: &[u8], version: &str, uid: &str) -> Result<Vec<Value>, String> {
    let mut review: Value =
        serde_json::from_slice(body).map_err(|error| format!("not a ConversionReview: {error}"))?;
    let response = review
        .get("response")
        .filter(|response| response.is_object())
        .ok_or("no response provided")?;
    if version == "v1" {
        expect_equal(
            "apiVersion",
            &"apiextensions.k8s.io/v1".into(),
            &review["apiVersion"],
        )?;
        expect_equal("kind", &"ConversionReview".into(), &review["kind"])?;
        expect_equal("response.uid", &uid.into(), &response["uid"])?;
    }
    let result = &response["result"];
    let message = result["message"].as_str().unwrap_or_default();
    if result["status"] != "Success" && !message.is_empty() {
        return Err(message.chars().take(4096).collect());
    }
    expect_equal(
        "response.result.status",
        &"Success".into(),
        &result["status"],
    )?;
    match review["response"]["convertedObjects"].take() {
        Value::Array(objects) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

fn expect_equal(field: &str, expected: &Value, got: &Value) -> Result<(), String> {
    // Go writes an absent string as an empty one.
    if expected == got || (expected.is_null() && got == "") {
        return Ok(());
    }
    Err(format!(
        "expected {field}={expected}, got {}",
        abbreviated(&got.to_string())
    ))
}

/// Checks a converted object, and restores the metadata of `original` except for labels and
/// annotations.
pub(super) fn checked(
    original: &Value,
    mut converted: Value,
    api_version: &str,
) -> Result<Value, String> {
    expect_equal("apiVersion", &api_version.into(), &converted["apiVersion"])?;
    expect_equal("kind", &original["kind"], &converted["kind"])?;
    let (before, after) = (&original["metadata"], &converted["metadata"]);
    for field in ["name", "namespace", "uid"] {
        expect_equal(&format!("metadata.{field}"), &before[field], &after[field])?;
    }
    let mut meta = before.as_object().cloned().unwrap_or_default();
    for field in ["labels", "annotations"]
        .into_iter()
        .filter(|field| before[field] != after[field])
    {
        let members = match &after[field] {
            Value::Null => {
                meta.remove(field);
                continue;
            }
            Value::Object(members) => members,
            _ => return Err(format!("metadata.{field} must be a map")),
        };
        for (key, value) in members {
            let faults = match (field, value.as_str()) {
                (_, None) => vec!["must be a string".to_owned()],
                ("labels", Some(value)) => {
                    [names::qualified_name(key), names::label_value(value)].concat()
                }
                _ => names::qualified_name(&key.to_lowercase()),
            };
            if let Some(fault) = faults.first() {
                return Err(format!("metadata.{field}[{}]: {fault}", abbreviated(key)));
            }
        }
        meta.insert(field.to_owned(), after[field].clone());
    }
    converted["metadata"] = meta.into();
    Ok(converted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_labels_and_annotations_may_change() {
        let original = json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"name": "n", "finalizers": ["f"]}});
        let convert = |meta: Value| {
            checked(
                &original,
                json!({"apiVersion": "a/v2", "kind": "K", "metadata": meta}),
                "a/v2",
            )
        };
        let converted =
            convert(json!({"name": "n", "generation": 9, "labels": {"a": "b"}})).unwrap();
        assert_eq!(
            converted["metadata"],
            json!({"name": "n", "finalizers": ["f"], "labels": {"a": "b"}})
        );
        for (meta, expected) in [
            (json!({"name": "other"}), "expected metadata.name"),
            (
                json!({"name": "n", "labels": {"a": "b c"}}),
                "metadata.labels[a]",
            ),
            (
                json!({"name": "n", "annotations": {"a": 1}}),
                "must be a string",
            ),
            (json!(7), "expected metadata.name"),
        ] {
            let error = convert(meta).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(checked(&original, json!(7), "a/v2").is_err());
    }
}
