//! Applies the defaults of a CRD's structural schema, and removes nulls from fields that are not
//! nullable.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/defaulting` (`algorithm.go`,
//! `prunenulls.go`).

use serde_json::Value;

use super::Structural;

/// The bytes that defaults may add to one object. Defaults in lists apply to every item, so the
/// size of the CRD does not limit how much they add.
pub const MAX_DEFAULTED: usize = 3 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("defaults must not expand to more than {MAX_DEFAULTED} bytes")]
pub struct TooManyDefaults;

/// The approximate length of a value as JSON, in bytes. Each object adds a fixed amount for its
/// overhead in memory.
fn approximate_size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 3,
        Value::Array(items) => 3 + items.iter().map(approximate_size).sum::<usize>(),
        Value::Object(members) => {
            32 + members
                .iter()
                .map(|(key, value)| key.len() + 3 + approximate_size(value))
                .sum::<usize>()
        }
        _ => 4,
    }
}

/// Clones the default of the field `name`, and subtracts the size of the name and the default from
/// `remaining_bytes`.
fn copy(
    name: &str,
    default: &Value,
    remaining_bytes: &mut usize,
) -> Result<Value, TooManyDefaults> {
    *remaining_bytes = remaining_bytes
        .checked_sub(name.len() + approximate_size(default))
        .ok_or(TooManyDefaults)?;
    Ok(default.clone())
}

impl Structural {
    /// Applies defaults from the root down, so a defaulted object gets its own fields' defaults
    /// too. The size of each default is subtracted from `remaining_bytes`. Returns an error if too
    /// few bytes remain.
    pub fn fill(
        &self,
        value: &mut Value,
        remaining_bytes: &mut usize,
    ) -> Result<(), TooManyDefaults> {
        match value {
            Value::Object(members) => {
                for (name, property) in &self.properties {
                    let Some(default) = &property.default else {
                        continue;
                    };
                    let current = members.get(&**name);
                    if current.is_none_or(|value| value.is_null() && !property.nullable) {
                        members.insert(name.to_string(), copy(name, default, remaining_bytes)?);
                    }
                }
                for (key, value) in members {
                    if let Some(child_schema) = self.child(key) {
                        child_schema.replace_null(value, remaining_bytes)?;
                        child_schema.fill(value, remaining_bytes)?;
                    }
                }
            }
            Value::Array(items) => {
                if let Some(child_schema) = &self.items {
                    for item in items {
                        child_schema.replace_null(item, remaining_bytes)?;
                        child_schema.fill(item, remaining_bytes)?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn replace_null(
        &self,
        value: &mut Value,
        remaining_bytes: &mut usize,
    ) -> Result<(), TooManyDefaults> {
        if value.is_null()
            && !self.nullable
            && let Some(default) = &self.default
        {
            // A member's name is already in the object, so only the default adds bytes.
            *value = copy("", default, remaining_bytes)?;
        }
        Ok(())
    }

    /// Removes the null members that are not nullable and have no default.
    pub fn drop_nulls(&self, value: &mut Value) {
        match value {
            Value::Object(members) => members.retain(|key, value| {
                let Some(child_schema) = self.child(key) else {
                    return true;
                };
                if value.is_null() && !child_schema.nullable && child_schema.default.is_none() {
                    return false;
                }
                child_schema.drop_nulls(value);
                true
            }),
            Value::Array(items) => {
                if let Some(child_schema) = &self.items {
                    items
                        .iter_mut()
                        .for_each(|item| child_schema.drop_nulls(item));
                }
            }
            _ => {}
        }
    }
}
