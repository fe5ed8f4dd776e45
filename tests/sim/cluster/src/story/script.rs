//! A *story* is the script of one simulated run. This file has the steps that occur only in stories
//! that are saved as files: writes of given objects, and *expectations*, which assert that objects
//! reach a state at some time.
//!
//! An object is named `Kind/name`. All times are seconds since the start of the story.

use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::host::system::now;
use crate::invariants::objects::{Object, Objects, items};
use crate::workload::apps;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Write {
    /// Creates an object. The manifest gets the same labels and defaults as those in `apps.yaml`.
    Create { create: Value },
    /// Applies `with` as a strategic merge patch to the object that `patch` names. The name may end
    /// in a subresource.
    Patch { patch: String, with: Value },
    /// Deletes an object, with foreground propagation.
    Delete { delete: String },
}

/// An assertion about the number of matching objects. Without `by` and `until`, it must hold at the
/// time of its step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expectation {
    /// The objects to count, as `Kind/name`. A name that ends in `*` is a prefix.
    expect: String,
    /// Only objects that contain these fields are counted.
    has: Option<Value>,
    /// The exact number of objects that must match. The default is one.
    count: Option<usize>,
    /// The second by which the expectation must begin to hold.
    by: Option<u64>,
    /// Once the expectation holds, it must keep holding after each write until this second.
    until: Option<u64>,
}

impl Expectation {
    fn named<'a>(&'a self, objects: &'a Objects) -> impl Iterator<Item = &'a Object> {
        let (kind, name) = kind_and_name(&self.expect);
        // This panics on a misspelled kind, which would otherwise match nothing and pass a count of
        // 0.
        let kind = &apps::resource_type(kind).kind;
        objects
            .list(kind)
            .filter(move |object| match name.strip_suffix('*') {
                Some(prefix) => object.name().starts_with(prefix),
                None => object.name() == name,
            })
    }

    fn holds(&self, objects: &Objects) -> bool {
        let matching = self.named(objects).filter(|object| {
            self.has
                .as_ref()
                .is_none_or(|fields| contains(object, fields))
        });
        matching.count() == self.count.unwrap_or(1)
    }
}

/// The expectations that are still being checked.
#[derive(Default)]
pub struct Expectations {
    /// The simulated time at which the story began.
    start: Duration,
    open: Vec<Expectation>,
}

impl Expectations {
    pub fn add(&mut self, expectation: Expectation, start: Duration) {
        self.start = start;
        self.open.push(expectation);
    }

    /// Whether any expectation is still being checked.
    pub fn are_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn check(&mut self, objects: &Objects) -> anyhow::Result<()> {
        let second = (now() - self.start).as_secs();
        for mut expectation in std::mem::take(&mut self.open) {
            let holds = expectation.holds(objects);
            // `by` is cleared once the expectation holds. From then on it must hold at every check.
            let is_satisfied = match expectation.by {
                Some(deadline) => second <= deadline,
                None => holds,
            };
            ensure!(
                is_satisfied,
                "{} is not met in second {second} of the story; the objects are {}",
                json!(expectation),
                Value::from_iter(
                    expectation
                        .named(objects)
                        .map(|object| Value::clone(object))
                )
            );
            if holds {
                expectation.by = None;
            }
            if !holds || expectation.until.is_some_and(|until| second < until) {
                self.open.push(expectation);
            }
        }
        Ok(())
    }
}

pub fn kind_and_name(target: &str) -> (&str, &str) {
    target
        .split_once('/')
        .expect("an object is named Kind/name")
}

/// Whether `actual` has all fields of `wanted`. A wanted list item may be at any position, an empty
/// list requires an empty list, and `null` requires an absent field.
fn contains(actual: &Value, wanted: &Value) -> bool {
    match wanted {
        Value::Object(fields) => fields
            .iter()
            .all(|(key, field)| contains(&actual[key], field)),
        Value::Array(list) if list.is_empty() => items(actual).next().is_none(),
        Value::Array(list) => list
            .iter()
            .all(|wanted| items(actual).any(|item| contains(item, wanted))),
        _ => actual == wanted,
    }
}
