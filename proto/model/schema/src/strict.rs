//! Finds unknown and duplicate fields in one pass over a request's bytes, without building any
//! value.
//!
//! An unknown field is reported once, and its content is skipped. The messages are those of strict
//! decoding in `sigs.k8s.io/json`: `unknown field "spec.foo"` and `duplicate field
//! "spec.replicas"`.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::{self, Write};

use caravel_api::field::abbreviated;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::tree::{Shape, TypeRef};

/// The maximum number of violations that are reported, which bounds the size of the response.
const MAX_VIOLATIONS: usize = 100;

/// A field that a strict decoder refuses, by its path.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("unknown field \"{0}\"")]
    Unknown(String),
    #[error("duplicate field \"{0}\"")]
    Duplicate(String),
}

/// Returns the unknown and duplicate fields in document order. If the JSON is invalid, it returns
/// the fields before the syntax error.
pub fn unknown_fields(bytes: &[u8], ty: TypeRef<'_>) -> Vec<Violation> {
    let mut found = Violations::default();
    let mut json = serde_json::Deserializer::from_slice(bytes);
    // A syntax error is ignored here, because it is reported when the request is decoded.
    let _ = Walk {
        ty,
        found: &mut found,
    }
    .deserialize(&mut json);
    found.list
}

#[derive(Default)]
struct Violations {
    /// The path of the value that is being visited, such as `spec.containers[0]`.
    path: String,
    list: Vec<Violation>,
}

impl Violations {
    fn report(&mut self, violation: fn(String) -> Violation, key: &str) {
        if self.list.len() < MAX_VIOLATIONS {
            let dot = if self.path.is_empty() { "" } else { "." };
            let (path, key) = (abbreviated(&self.path), abbreviated(key));
            self.list.push(violation(format!("{path}{dot}{key}")));
        }
    }

    /// Appends a key to the path, and returns the path's previous length for restoring it.
    fn enter(&mut self, key: &str) -> usize {
        let before = self.path.len();
        if before > 0 {
            self.path.push('.');
        }
        self.path.push_str(key);
        before
    }
}

/// Visits one JSON value, and checks it against `ty`, its type in the schema.
struct Walk<'a, 'f> {
    ty: TypeRef<'a>,
    found: &'f mut Violations,
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.ty.shape() {
            Shape::Scalar(_) => deserializer.deserialize_ignored_any(IgnoredAny).map(|_| ()),
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        // A bit set tracks the first 128 fields, which covers every built-in type (a test checks
        // this). Other keys are tracked by name.
        let mut seen_fields = 0u128;
        let mut seen_keys: HashSet<String> = HashSet::new();
        while let Some(Key(key)) = map.next_key::<Key<'de>>()? {
            let child_type = match self.ty.shape() {
                Shape::Struct { fields, open, .. } => {
                    match fields.binary_search_by(|field| (*field.name).cmp(&key)) {
                        // An *open* struct allows fields that its schema does not list.
                        Err(_) if *open => {
                            self.check_duplicate(&mut seen_keys, &key);
                            crate::Schema::untyped()
                        }
                        Err(_) => {
                            self.found.report(Violation::Unknown, &key);
                            map.next_value::<IgnoredAny>()?;
                            continue;
                        }
                        Ok(index) if index >= u128::BITS as usize => {
                            self.check_duplicate(&mut seen_keys, &key);
                            self.ty.field_type(&fields[index])
                        }
                        Ok(index) => {
                            let bit = 1u128 << index;
                            if seen_fields & bit != 0 {
                                self.found.report(Violation::Duplicate, &key);
                            }
                            seen_fields |= bit;
                            self.ty.field_type(&fields[index])
                        }
                    }
                }
                Shape::Map { value, .. } => {
                    self.check_duplicate(&mut seen_keys, &key);
                    let value_type_id = *value;
                    self.ty.at(value_type_id)
                }
                _ => {
                    self.check_duplicate(&mut seen_keys, &key);
                    self.ty
                }
            };
            let before = self.found.enter(&key);
            map.next_value_seed(Walk {
                ty: child_type,
                found: self.found,
            })?;
            self.found.path.truncate(before);
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let child_type = match self.ty.shape() {
            Shape::Untyped { .. } => self.ty,
            _ => self.ty.item(),
        };
        let before = self.found.path.len();
        let mut index = 0;
        loop {
            // Writing to a String cannot fail.
            let _ = write!(self.found.path, "[{index}]");
            let next = list.next_element_seed(Walk {
                ty: child_type,
                found: self.found,
            })?;
            self.found.path.truncate(before);
            if next.is_none() {
                return Ok(());
            }
            index += 1;
        }
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }
    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }
    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }
    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }
    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// An object key, which is borrowed from the input unless it has escapes.
#[derive(Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl Walk<'_, '_> {
    fn check_duplicate(&mut self, seen: &mut HashSet<String>, key: &str) {
        if !seen.insert(key.to_owned()) {
            self.found.report(Violation::Duplicate, key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;

    #[test]
    fn unknown_and_duplicate_fields_are_reported_by_path() {
        let cases: &[(&str, &str, &[&str])] = &[
            (
                "io.k8s.api.core.v1.Pod",
                r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"x","labels":{"a":"b"}},"spec":{"containers":[{"name":"c"}]}}"#,
                &[],
            ),
            (
                "io.k8s.api.core.v1.Pod",
                r#"{"spec":{"restartPolice":{"x":[{}]},"containers":[{"name":"a"},{"imag":"x"}]}}"#,
                &[
                    "unknown field \"spec.restartPolice\"",
                    "unknown field \"spec.containers[1].imag\"",
                ],
            ),
            (
                "io.k8s.api.apps.v1.Deployment",
                r#"{"spec":{"replicas":1,"replicas":2},"foo":1}"#,
                &["duplicate field \"spec.replicas\"", "unknown field \"foo\""],
            ),
            (
                "io.k8s.api.core.v1.ConfigMap",
                r#"{"data":{"a":"1","a":"2"},"metadata":{"nam":"x"}}"#,
                &[
                    "duplicate field \"data.a\"",
                    "unknown field \"metadata.nam\"",
                ],
            ),
            ("io.k8s.api.core.v1.ConfigMap", r#"{"data":{"a""#, &[]),
            (
                "io.k8s.api.apps.v1.ControllerRevision",
                r#"{"data":{"spec":{"anything":[1,{"a":null}]}},"revision":1}"#,
                &[],
            ),
            (
                "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition",
                r#"{"spec":{"versions":[{"schema":{"openAPIV3Schema":{"properties":{"a":{"items":{"type":"string"},"default":{"x":1}}}}}}]}}"#,
                &[],
            ),
        ];
        for (definition, body, expected) in cases {
            assert_eq!(
                unknown_fields(body.as_bytes(), Schema::get().of(definition))
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>(),
                *expected,
                "{body}"
            );
        }
    }

    #[test]
    fn every_type_fits_the_bit_set() {
        assert!(Schema::get().max_field_count() <= 128);
    }
}
