//! An API object that was exported from the cluster being migrated. It stays JSON, because it can
//! be of any kind and must not lose a field.

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::fmt;

#[derive(Clone, Debug)]
pub struct Object {
    /// The resource's plural name and its group, such as `pods` or `deployments.apps`.
    pub resource: String,
    pub json: Value,
}

pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

pub(crate) fn items<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let list = value.pointer(pointer).and_then(Value::as_array);
    list.map(Vec::as_slice).unwrap_or_default()
}

/// The first sixteen hex digits of the text's SHA-256 digest.
pub(crate) fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..8])
}

impl Object {
    pub fn plural(&self) -> &str {
        self.resource.split('.').next().unwrap_or_default()
    }

    pub(crate) fn group(&self) -> &str {
        self.resource.split_once('.').map_or("", |(_, group)| group)
    }

    pub(crate) fn text(&self, pointer: &str) -> &str {
        text(&self.json, pointer)
    }

    pub(crate) fn items(&self, pointer: &str) -> &[Value] {
        items(&self.json, pointer)
    }

    pub(crate) fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    pub(crate) fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    pub(crate) fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.json["metadata"]["labels"][key].as_str()
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.json["metadata"]["annotations"][key].as_str()
    }

    pub(crate) fn owners(&self) -> &[Value] {
        self.items("/metadata/ownerReferences")
    }

    /// Parses `RESOURCE [NAMESPACE/]NAME YAML`. The UID is the name, unless the YAML has one.
    #[cfg(test)]
    pub(crate) fn parse(line: &str) -> Self {
        let mut parts = line.trim().splitn(3, ' ');
        let resource = parts.next().unwrap().to_owned();
        let id = parts.next().unwrap();
        let mut json: Value = caravel_yaml::from_str(parts.next().unwrap_or("{}")).unwrap();
        let (namespace, name) = id.split_once('/').unwrap_or(("", id));
        json["metadata"]["namespace"] = namespace.into();
        json["metadata"]["name"] = name.into();
        if json["metadata"]["uid"].is_null() {
            json["metadata"]["uid"] = name.into();
        }
        Self { resource, json }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace() {
            "" => write!(f, "{} {}", self.resource, self.name()),
            namespace => write!(f, "{} {namespace}/{}", self.resource, self.name()),
        }
    }
}
