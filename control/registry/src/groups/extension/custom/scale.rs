//! Reads, sets and validates the fields behind a custom resource's `scale` subresource.
//!
//! Follows `apiextensions-apiserver/pkg/registry/customresource` (`etcd.go`, `validator.go`).

use caravel_api::definition::Scale;
use serde_json::{Map, Value};

use crate::validation::error_list::{ErrorList, FieldPath};

/// The parsed field paths of the `scale` subresource.
#[derive(Clone, Debug)]
pub struct Replicas {
    spec: DottedPath,
    status: DottedPath,
    selector: Option<DottedPath>,
}

/// A path such as `.spec.replicas`, and the field names in it.
#[derive(Clone, Debug)]
struct DottedPath {
    text: String,
    names: Vec<String>,
}

/// A field, or one of the objects that should contain it, has the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("{path} accessor error: {found} is of the wrong type, expected {expected}")]
pub struct AccessorError {
    path: String,
    found: String,
    /// The name of the type in Go, as in upstream's messages.
    expected: &'static str,
}

impl DottedPath {
    fn new(text: &str) -> DottedPath {
        let names = text.trim_start_matches('.').split('.');
        DottedPath {
            text: text.to_owned(),
            names: names.map(str::to_owned).collect(),
        }
    }

    /// Returns the value at this path. It fails if an intermediate value is not an object.
    fn get<'v>(&self, object: &'v Value) -> Result<Option<&'v Value>, AccessorError> {
        let mut value = object;
        for (depth, name) in self.names.iter().enumerate() {
            let Value::Object(members) = value else {
                let prefix = self.names[..depth].join(".");
                return Err(AccessorError {
                    path: format!(".{prefix}"),
                    found: value.to_string(),
                    expected: "map[string]interface{}",
                });
            };
            match members.get(name) {
                None => return Ok(None),
                Some(below) => value = below,
            }
        }
        Ok(Some(value))
    }

    fn number(&self, object: &Value) -> Result<Option<i64>, AccessorError> {
        let Some(value) = self.get(object)? else {
            return Ok(None);
        };
        match value.as_i64() {
            Some(number) => Ok(Some(number)),
            None => Err(AccessorError {
                path: self.text.clone(),
                found: value.to_string(),
                expected: "int64",
            }),
        }
    }
}

impl Replicas {
    pub fn new(scale: &Scale) -> Replicas {
        let selector = scale.label_selector_path.as_deref();
        Replicas {
            spec: DottedPath::new(&scale.spec_replicas_path),
            status: DottedPath::new(&scale.status_replicas_path),
            selector: selector
                .filter(|path| !path.is_empty())
                .map(DottedPath::new),
        }
    }

    /// Returns `specReplicasPath`, for messages.
    pub fn path(&self) -> &str {
        &self.spec.text
    }

    /// Returns the desired number of replicas, if the object has one.
    pub fn spec_replicas(&self, object: &Value) -> Result<Option<i64>, AccessorError> {
        self.spec.number(object)
    }

    /// Returns the observed number of replicas, and the label selector of their pods.
    pub fn status_replicas_and_selector(
        &self,
        object: &Value,
    ) -> Result<(i64, String), AccessorError> {
        let selector = match &self.selector {
            None => None,
            Some(field_path) => field_path.get(object)?.and_then(Value::as_str),
        };
        let replicas = self.status.number(object)?.unwrap_or(0);
        Ok((replicas, selector.unwrap_or_default().to_owned()))
    }

    /// Sets the desired number of replicas.
    pub fn set(&self, object: &mut Value, replicas: i64) {
        let mut value = object;
        for name in &self.spec.names {
            if !value.is_object() {
                *value = Value::Object(Map::new());
            }
            value = &mut value[name.as_str()];
        }
        *value = replicas.into();
    }

    pub(super) fn validate_spec(&self, errors: &mut ErrorList, object: &Value) {
        validate_count(errors, &self.spec, object);
    }

    pub(super) fn validate_status(&self, errors: &mut ErrorList, object: &Value) {
        validate_count(errors, &self.status, object);
        if let Some(field_path) = &self.selector {
            let at = FieldPath::Root.child(&field_path.text);
            match field_path.get(object) {
                Ok(None | Some(Value::String(_))) => {}
                Ok(_) => errors.invalid(&at, "", "must be a string"),
                Err(why) => errors.invalid(&at, "", why.to_string()),
            }
        }
    }
}

fn validate_count(errors: &mut ErrorList, field_path: &DottedPath, object: &Value) {
    let at = FieldPath::Root.child(&field_path.text);
    match field_path.number(object) {
        // The field has no number to quote, so the error shows the value 0.
        Err(why) => errors.invalid(&at, 0, why.to_string()),
        Ok(Some(number)) if number < 0 => {
            errors.invalid(&at, number, "should be a non-negative integer");
        }
        Ok(Some(number)) if number > i64::from(i32::MAX) => {
            let detail = format!("should be less than or equal to {}", i32::MAX);
            errors.invalid(&at, number, detail);
        }
        Ok(_) => {}
    }
}
