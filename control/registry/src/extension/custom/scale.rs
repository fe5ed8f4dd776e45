//! Where a custom resource keeps its replicas, and what is wrong with them.
//!
//! Follows `apiextensions-apiserver/pkg/registry/customresource` (`etcd.go`, `validator.go`).

use caravel_api::definition::Scale;
use serde_json::{Map, Value};

use crate::validation::error_list::{At, ErrorList};

/// The paths of the scale subresource, read once.
#[derive(Clone, Debug)]
pub struct Replicas {
    spec: FieldPath,
    status: FieldPath,
    selector: Option<FieldPath>,
}

#[derive(Clone, Debug)]
struct FieldPath {
    text: String,
    names: Vec<String>,
}

impl FieldPath {
    fn new(text: &str) -> FieldPath {
        let names = text.trim_start_matches('.').split('.');
        FieldPath {
            text: text.to_owned(),
            names: names.map(str::to_owned).collect(),
        }
    }

    /// The value there; an error where something on the way is no object.
    fn get<'v>(&self, object: &'v Value) -> Result<Option<&'v Value>, String> {
        let mut value = object;
        for (depth, name) in self.names.iter().enumerate() {
            let Value::Object(members) = value else {
                let way = self.names[..depth].join(".");
                return Err(format!(
                    ".{way} accessor error: {value} is of the wrong type, expected map[string]interface{{}}"
                ));
            };
            match members.get(name) {
                None => return Ok(None),
                Some(below) => value = below,
            }
        }
        Ok(Some(value))
    }

    fn number(&self, object: &Value) -> Result<Option<i64>, String> {
        let found = self.get(object)?;
        let wrong = |value: &Value| {
            format!(
                "{} accessor error: {value} is of the wrong type, expected int64",
                self.text
            )
        };
        found
            .map(|value| value.as_i64().ok_or_else(|| wrong(value)))
            .transpose()
    }
}

impl Replicas {
    pub fn new(scale: &Scale) -> Replicas {
        let selector = scale.label_selector_path.as_deref();
        Replicas {
            spec: FieldPath::new(&scale.spec_replicas_path),
            status: FieldPath::new(&scale.status_replicas_path),
            selector: selector.filter(|path| !path.is_empty()).map(FieldPath::new),
        }
    }

    /// The path of the replicas that are wanted, for messages.
    pub fn path(&self) -> &str {
        &self.spec.text
    }

    /// How many are wanted; nothing where the object does not say.
    pub fn wanted(&self, object: &Value) -> Result<Option<i64>, String> {
        self.spec.number(object)
    }

    /// How many there are, and the selector of their pods.
    pub fn found(&self, object: &Value) -> Result<(i64, String), String> {
        let selector = match &self.selector {
            None => None,
            Some(place) => place.get(object)?.and_then(Value::as_str),
        };
        let replicas = self.status.number(object)?.unwrap_or(0);
        Ok((replicas, selector.unwrap_or_default().to_owned()))
    }

    /// Says how many are wanted.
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

    pub(super) fn validate_spec(&self, found: &mut ErrorList, object: &Value) {
        number(found, &self.spec, object);
    }

    pub(super) fn validate_status(&self, found: &mut ErrorList, object: &Value) {
        number(found, &self.status, object);
        if let Some(place) = &self.selector {
            let is_text = |value: Option<&Value>| value.is_none_or(Value::is_string);
            let at = At::Root.child(&place.text);
            match place.get(object) {
                Ok(value) if is_text(value) => {}
                Ok(_) => found.invalid(&at, "", "must be a string"),
                Err(why) => found.invalid(&at, "", why),
            }
        }
    }
}

fn number(found: &mut ErrorList, place: &FieldPath, object: &Value) {
    let at = At::Root.child(&place.text);
    match place.number(object) {
        Err(why) => found.invalid(&at, 0, why),
        Ok(Some(number)) if number < 0 => {
            found.invalid(&at, number, "should be a non-negative integer");
        }
        Ok(Some(number)) if number > i64::from(i32::MAX) => {
            let said = format!("should be less than or equal to {}", i32::MAX);
            found.invalid(&at, number, said);
        }
        Ok(_) => {}
    }
}
