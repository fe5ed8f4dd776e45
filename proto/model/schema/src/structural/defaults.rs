//! Fills in what a schema says of fields that are not there, and drops nulls where none may be.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/defaulting` (`algorithm.go`, `prunenulls.go`).

use serde_json::Value;

use super::Structural;

/// The bytes that defaults may add to one object. Defaults inside of lists multiply, so the definition's size does not bound them.
pub const MAX_DEFAULTED: usize = 3 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("defaults must not expand to more than {MAX_DEFAULTED} bytes")]
pub struct TooManyDefaults;

/// About the length of a value in JSON; an object counts for more, as it does in memory.
fn weight(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 3,
        Value::Array(items) => 3 + items.iter().map(weight).sum::<usize>(),
        Value::Object(members) => {
            32 + members
                .iter()
                .map(|(key, value)| key.len() + 3 + weight(value))
                .sum::<usize>()
        }
        _ => 4,
    }
}

fn copy(name: &str, default: &Value, room: &mut usize) -> Result<Value, TooManyDefaults> {
    *room = room
        .checked_sub(name.len() + weight(default))
        .ok_or(TooManyDefaults)?;
    Ok(default.clone())
}

impl Structural {
    /// Sets defaults, outside in: the default of an object is itself filled. Stops when they have used up `room`.
    pub fn fill(&self, value: &mut Value, room: &mut usize) -> Result<(), TooManyDefaults> {
        match value {
            Value::Object(members) => {
                for (name, property) in &self.properties {
                    let Some(default) = &property.default else {
                        continue;
                    };
                    let there = members.get(&**name);
                    if there.is_none_or(|value| value.is_null() && !property.nullable) {
                        members.insert(name.to_string(), copy(name, default, room)?);
                    }
                }
                for (key, value) in members {
                    if let Some(below) = self.child(key) {
                        below.replace_null(value, room)?;
                        below.fill(value, room)?;
                    }
                }
            }
            Value::Array(items) => {
                if let Some(below) = &self.items {
                    for item in items {
                        below.replace_null(item, room)?;
                        below.fill(item, room)?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn replace_null(&self, value: &mut Value, room: &mut usize) -> Result<(), TooManyDefaults> {
        if value.is_null()
            && !self.nullable
            && let Some(default) = &self.default
        {
            *value = copy("", default, room)?;
        }
        Ok(())
    }

    /// Drops members that are null, may not be, and have no default to take their place.
    pub fn drop_nulls(&self, value: &mut Value) {
        match value {
            Value::Object(members) => members.retain(|key, value| {
                let Some(below) = self.child(key) else {
                    return true;
                };
                if value.is_null() && !below.nullable && below.default.is_none() {
                    return false;
                }
                below.drop_nulls(value);
                true
            }),
            Value::Array(items) => {
                if let Some(below) = &self.items {
                    items.iter_mut().for_each(|item| below.drop_nulls(item));
                }
            }
            _ => {}
        }
    }
}
