//! Validation helpers for the scheduler's configuration file.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub fn within(name: &str, value: i64, range: RangeInclusive<i64>) -> Result<i64> {
    ensure!(
        range.contains(&value),
        "{name}: must be from {} to {}, not {value}",
        range.start(),
        range.end()
    );
    Ok(value)
}

pub fn unique<'a>(name: &str, values: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for value in values {
        ensure!(seen.insert(value), "{name}: {value:?} appears twice");
    }
    Ok(())
}

/// Deserializes a value, and refuses unknown fields. The Kubernetes API types drop those silently,
/// so they are found by serializing the result again and comparing it with the input.
pub fn strictly<T: Serialize + DeserializeOwned>(name: &str, written: &Value) -> Result<T> {
    let read = T::deserialize(written).context(name.to_owned())?;
    all_kept(name, written, &serde_json::to_value(&read)?)?;
    Ok(read)
}

fn all_kept(path: &str, written: &Value, kept: &Value) -> Result<()> {
    ensure!(
        written.is_null() || !kept.is_null(),
        "{path}: unknown field"
    );
    for (key, value) in written.as_object().into_iter().flatten() {
        all_kept(&format!("{path}.{key}"), value, &kept[key])?;
    }
    for (index, value) in written.as_array().into_iter().flatten().enumerate() {
        all_kept(&format!("{path}[{index}]"), value, &kept[index])?;
    }
    Ok(())
}
