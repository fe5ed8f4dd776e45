//! Extracts the parts of an aggregated API server's OpenAPI v2 document that are merged into
//! Caravel's own document.
//!
//! kubectl rejects a whole document for one dangling reference, so a group version with such a
//! reference is omitted.

use std::sync::Arc;

use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512};

use super::custom;
use super::definitions::Dialect;

/// The paths of one aggregated group version, and the definitions that they refer to.
#[derive(Clone, Debug)]
pub struct Extension {
    addition: Arc<Value>,
    pub(super) hash: String,
}

impl Extension {
    /// Returns `None` if `swagger` is not a valid document, or has a dangling reference.
    pub fn read(swagger: &[u8], group: &str, version: &str) -> Option<Extension> {
        let swagger: Value = serde_json::from_slice(swagger).ok()?;
        let root = format!("/apis/{group}/{version}/");
        let mut paths = swagger["paths"].as_object()?.clone();
        paths.retain(|path, _| path.starts_with(&root));
        let mut paths = Value::Object(paths);
        inline_parameters(&mut paths, &swagger);
        let (mut unresolved, mut definitions) = (Vec::new(), Map::new());
        references(&paths, &mut unresolved);
        while let Some(reference) = unresolved.pop() {
            let name = reference.strip_prefix("#/definitions/")?;
            // Caravel's own document already contains the common schemas, such as ObjectMeta.
            if !definitions.contains_key(name)
                && !custom::common_schemas(Dialect::V2).contains_key(name)
            {
                let definition = swagger["definitions"].get(name)?;
                references(definition, &mut unresolved);
                definitions.insert(name.to_owned(), definition.clone());
            }
        }
        let addition = json!({"paths": paths, "definitions": definitions});
        Some(Extension {
            hash: hex::encode_upper(Sha512::digest(addition.to_string())),
            addition: addition.into(),
        })
    }

    /// Returns each path and definition as `(section, name, value)`.
    pub(super) fn parts(&self) -> impl Iterator<Item = (&'static str, &String, &Value)> {
        ["paths", "definitions"].into_iter().flat_map(|section| {
            let members = self.addition[section].as_object().into_iter().flatten();
            members.map(move |(name, part)| (section, name, part))
        })
    }
}

/// Inlines references to `#/parameters`. Servers built on k8s.io/apiserver use that section, and
/// Caravel's document lacks it.
fn inline_parameters(value: &mut Value, swagger: &Value) {
    let shared = value.get("$ref").and_then(Value::as_str);
    if let Some(name) = shared.and_then(|to| to.strip_prefix("#/parameters/"))
        && let Some(parameter) = swagger["parameters"].get(name)
    {
        *value = parameter.clone();
        return;
    }
    match value {
        Value::Object(members) => members
            .values_mut()
            .for_each(|member| inline_parameters(member, swagger)),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| inline_parameters(item, swagger)),
        _ => {}
    }
}

/// Collects the target of every `$ref`.
pub fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
    match value {
        Value::Object(members) => {
            found.extend(members.get("$ref").and_then(Value::as_str));
            members
                .values()
                .for_each(|member| references(member, found));
        }
        Value::Array(items) => items.iter().for_each(|item| references(item, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_group_version_is_extracted_and_dangling_references_are_rejected() {
        let mut swagger = json!({
            "paths": {
                "/version/": {},
                "/apis/e.io/v1/wishes": {"parameters": [{"$ref": "#/parameters/p"}], "get": {"schema": {"$ref": "#/definitions/Wish"}}},
            },
            "parameters": {"p": {"name": "pretty"}},
            "definitions": {"Wish": {"items": {"$ref": "#/definitions/Part"}}, "Part": {}, "Unused": {}},
        });
        let read = |swagger: &Value| Extension::read(swagger.to_string().as_bytes(), "e.io", "v1");
        let expected = json!({
            "paths": {"/apis/e.io/v1/wishes": {"parameters": [{"name": "pretty"}], "get": {"schema": {"$ref": "#/definitions/Wish"}}}},
            "definitions": {"Wish": {"items": {"$ref": "#/definitions/Part"}}, "Part": {}},
        });
        assert_eq!(*read(&swagger).unwrap().addition, expected);
        swagger["definitions"]["Part"] = json!({"$ref": "#/definitions/Missing"});
        assert!(read(&swagger).is_none());
        assert!(read(&json!([])).is_none());
    }
}
