//! Converts between schemaless JSON and CEL values (`Value`).

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{Key, Value};

/// The deepest nesting of a result. It is just below the 128 levels that the JSON decoder accepts.
const MAX_DEPTH: usize = 120;
/// The cost of converting a value, and of converting a map's key. Each byte of a string adds 1.
const VALUE_COST: usize = 4 * COST_UNIT;
const KEY_COST: usize = 20 * COST_UNIT;

impl Value {
    pub fn from_json(json: &Json) -> Value {
        match json {
            Json::Null => Value::Null,
            Json::Bool(inner) => Value::Bool(*inner),
            Json::Number(inner) => match inner.as_i64() {
                Some(integer) => Value::Int(integer),
                None => Value::Double(inner.as_f64().unwrap_or_default()),
            },
            Json::String(inner) => Value::text(inner),
            Json::Array(items) => Value::list(items.iter().map(Value::from_json)),
            Json::Object(members) => {
                let members = members
                    .iter()
                    .map(|(key, value)| (key.as_str().into(), Value::from_json(value)));
                Value::Map(Arc::new(members.collect()))
            }
        }
    }

    /// Converts to JSON. A large part that the value refers to many times is copied each time, so
    /// the result's size is charged to `budget`, as a cost of the expression that was evaluated
    /// last.
    pub fn to_json(&self, budget: &mut Budget) -> Result<Json, Failure> {
        self.to_json_at_depth(0, budget)
    }

    fn to_json_at_depth(&self, depth: usize, budget: &mut Budget) -> Result<Json, Failure> {
        budget.spend(VALUE_COST + self.byte_length())?;
        if depth > MAX_DEPTH {
            return Err(Failure::of("the result is nested too deeply"));
        }
        Ok(match self {
            Value::Null => Json::Null,
            Value::Bool(inner) => (*inner).into(),
            Value::Int(inner) => (*inner).into(),
            Value::Uint(inner) => (*inner).into(),
            Value::Double(inner) if inner.is_finite() => (*inner).into(),
            Value::Text(inner) => inner.as_str().into(),
            Value::Bytes(inner) => STANDARD.encode(&**inner).into(),
            Value::List(items, _) => {
                let items = items
                    .iter()
                    .map(|item| item.to_json_at_depth(depth + 1, budget));
                Json::Array(items.collect::<Result<_, _>>()?)
            }
            Value::Map(members) | Value::Object(members) => {
                let members = members.iter().map(|(key, value)| {
                    let Key::String(key) = key else {
                        return Err(Failure::of(format!("map key {key} is not a string")));
                    };
                    budget.spend(KEY_COST + key.len())?;
                    Ok((key.to_string(), value.to_json_at_depth(depth + 1, budget)?))
                });
                Json::Object(members.collect::<Result<_, _>>()?)
            }
            other => {
                let name = other.type_name();
                return Err(Failure::of(format!(
                    "a value of type {name} cannot be written as JSON"
                )));
            }
        })
    }
}
