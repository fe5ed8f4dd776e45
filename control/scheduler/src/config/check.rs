//! Validation helpers for the scheduler's configuration file.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub fn check_range(name: &str, value: i64, range: RangeInclusive<i64>) -> Result<i64> {
    ensure!(
        range.contains(&value),
        "{name}: must be from {} to {}, not {value}",
        range.start(),
        range.end()
    );
    Ok(value)
}

pub fn check_unique<'a>(name: &str, values: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for value in values {
        ensure!(seen.insert(value), "{name}: {value:?} appears twice");
    }
    Ok(())
}

/// Deserializes a value, and refuses unknown fields. The Kubernetes API types drop unknown fields
/// silently, so this function serializes the result again and compares it with the input.
pub fn deserialize_strictly<T: Serialize + DeserializeOwned>(
    name: &str,
    input: &Value,
) -> Result<T> {
    let parsed = T::deserialize(input).context(name.to_owned())?;
    all_kept(name, input, &serde_json::to_value(&parsed)?)?;
    Ok(parsed)
}

/// Fails if `input` has a field that is missing from `kept`, its copy after the round trip.
fn all_kept(path: &str, input: &Value, kept: &Value) -> Result<()> {
    ensure!(input.is_null() || !kept.is_null(), "{path}: unknown field");
    for (key, value) in input.as_object().into_iter().flatten() {
        all_kept(&format!("{path}.{key}"), value, &kept[key])?;
    }
    for (index, value) in input.as_array().into_iter().flatten().enumerate() {
        all_kept(&format!("{path}[{index}]"), value, &kept[index])?;
    }
    Ok(())
}
