//! Generates random objects of any built-in type, and random edits of them, to test the encoder.
//!
//! A `TypeRef` is a type in the API schema. `ty.child(key)` is the type of an object's member, and
//! `ty.item()` is the type of a list's items.

use caravel_schema::tree::{Scalar, Shape};
use caravel_schema::{Schema, TypeRef};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

/// The strings that values and map keys are chosen from. There are few, so that the keys of list
/// items collide. Some sort differently once they are escaped for JSON.
pub(super) const WORDS: [&str; 8] = ["a", "a\"", "a#", "a\n", "a\\", "é\u{1}", ".", ""];

pub(super) struct Generator {
    pub rng: StdRng,
    /// The chance that an optional field is set. If it is 1, every list and map has one item.
    pub density: f64,
    /// The structs that are being generated. If a struct contains itself, the inner occurrence is
    /// left empty.
    pub open: Vec<*const Shape>,
}

impl Generator {
    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())].clone()
    }

    pub(super) fn value(&mut self, ty: TypeRef<'_>) -> Value {
        let length = if self.density < 1.0 {
            self.rng.random_range(0..4)
        } else {
            1
        };
        match ty.shape() {
            Shape::Struct { fields, .. } => {
                let mut object = json!({});
                if self.open.contains(&std::ptr::from_ref(ty.shape())) {
                    return object;
                }
                self.open.push(ty.shape());
                for field in fields.iter().filter(|field| is_generated(ty, &field.name)) {
                    if field.required || self.rng.random_bool(self.density) {
                        object[&*field.name] = self.value(ty.child(&field.name).unwrap());
                    }
                }
                self.open.pop();
                object
            }
            Shape::Map { .. } => (0..length)
                .map(|_| (self.pick(&WORDS), self.value(ty.child("").unwrap())))
                .collect(),
            Shape::List { .. } => (0..length).map(|_| self.value(ty.item())).collect(),
            Shape::Scalar(Scalar::String) if is_time(ty) => self
                .pick(&["2026-01-01T00:00:00Z", "2026-01-02T03:04:05Z"])
                .into(),
            Shape::Scalar(Scalar::String) => self.pick(&WORDS).into(),
            Shape::Scalar(Scalar::Bytes) => self.pick(&["AP8Q", ""]).into(),
            Shape::Scalar(Scalar::Boolean) => self.pick(&[true, false]).into(),
            Shape::Scalar(Scalar::Quantity) => self.pick(&["1", "5Mi"]).into(),
            Shape::Scalar(_) => self.pick(&[-1, 0, 9, 10]).into(),
            Shape::Untyped { .. } | Shape::BuiltIn(_) => json!({"type": self.pick(&WORDS)}),
        }
    }

    /// Changes `value` at random. An object has some members edited or removed, and may gain one. A
    /// list is reversed, shortened or extended, or has its items edited. Any other value may be
    /// replaced.
    pub(super) fn edit(&mut self, value: &mut Value, ty: TypeRef<'_>) {
        match value {
            Value::Object(members) if !matches!(ty.shape(), Shape::Untyped { .. }) => {
                members.retain(|name, member| {
                    let Some(member_type) = ty.child(name).filter(|_| is_generated(ty, name))
                    else {
                        return true;
                    };
                    if self.rng.random_bool(0.6) {
                        self.edit(member, member_type);
                    }
                    name == "metadata" || self.rng.random_bool(0.9)
                });
                let name = match ty.shape() {
                    Shape::Struct { fields, .. } if !fields.is_empty() => {
                        &*fields[self.rng.random_range(0..fields.len())].name
                    }
                    _ => self.pick(&WORDS),
                };
                if let Some(member_type) = ty.child(name).filter(|_| is_generated(ty, name)) {
                    members
                        .entry(name)
                        .or_insert_with(|| self.value(member_type));
                }
            }
            Value::Array(items) => match self.rng.random_range(0..6) {
                0 => items.reverse(),
                1 => drop(items.pop()),
                2 => items.push(self.value(ty.item())),
                3 => items.extend(items.first().cloned()),
                _ => items.iter_mut().for_each(|item| self.edit(item, ty.item())),
            },
            _ if self.rng.random() => *value = self.value(ty),
            _ => {}
        }
    }
}

/// Whether the generator may set or edit the field `name` of `ty`.
fn is_generated(ty: TypeRef<'_>, name: &str) -> bool {
    match name {
        // These fields are generated in references, but not in objects, whose type they identify.
        "apiVersion" | "kind" => ty.field("metadata").is_none(),
        // These fields of a CRD are floating-point numbers. The encoder skips its fast path for an
        // object with such numbers, so the test would not cover the fast path for CRDs.
        "maximum" | "minimum" | "multipleOf" => false,
        _ => name != "managedFields",
    }
}

fn is_time(ty: TypeRef<'_>) -> bool {
    [
        "io.k8s.apimachinery.pkg.apis.meta.v1.Time",
        "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime",
    ]
    .iter()
    .any(|name| std::ptr::eq(ty.shape(), Schema::get().of(name).shape()))
}
