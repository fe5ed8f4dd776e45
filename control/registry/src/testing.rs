//! Table tests of a kind's strategy: a valid object, a JSON merge patch, and the error that the result gets.

use caravel_api::{FieldErrors, KINDS};
use serde_json::Value;

use crate::{Object, Resource};

/// The request that a test case sends with the patched object.
#[derive(Clone, Copy)]
pub enum Write {
    Create,
    Update,
    Status,
}

fn rules(kind: &str) -> &'static dyn Resource {
    crate::resource(
        KINDS
            .iter()
            .find(|resource_type| resource_type.kind == kind)
            .unwrap(),
    )
}

pub fn decoded(kind: &str, object: &Value) -> Box<dyn Object> {
    rules(kind).decode(object.to_string().as_bytes()).unwrap()
}

/// The object, decoded and defaulted.
pub fn defaulted(kind: &str, object: &Value) -> Box<dyn Object> {
    let mut object = decoded(kind, object);
    rules(kind).apply_defaults(&mut *object);
    object
}

pub fn patched(base: &Value, patch: &Value) -> Value {
    let mut patched = base.clone();
    merge(&mut patched, patch);
    patched
}

fn merge(into: &mut Value, patch: &Value) {
    match (patch, into.is_object()) {
        (Value::Object(members), true) => {
            for (name, member) in members {
                merge(&mut into[name], member);
            }
        }
        _ => *into = patch.clone(),
    }
}

fn written(
    kind: &str,
    base: &Value,
    write: Write,
    patch: &Value,
) -> (Box<dyn Object>, FieldErrors) {
    let (rules, old) = (rules(kind), defaulted(kind, base));
    let mut new = defaulted(kind, &patched(base, patch));
    let errors = match write {
        Write::Create => {
            rules.prepare_create(&mut *new);
            rules.validate(&*new)
        }
        Write::Update => {
            rules.prepare_update(&mut *new, &*old);
            rules.validate_update(&*new, &*old)
        }
        Write::Status => {
            rules.prepare_status(&mut *new, &*old);
            rules.validate_status(&*new, &*old)
        }
    };
    (new, errors)
}

/// Each case's error message contains its text; an empty text means that the write is valid.
pub fn assert_errors(kind: &str, base: &Value, cases: &[(Write, Value, &str)]) {
    for (write, patch, expected) in cases {
        let (_, errors) = written(kind, base, *write, patch);
        let message = errors.message();
        let fits = errors.is_empty() == expected.is_empty() && message.contains(expected);
        assert!(fits, "{kind} with {patch}: {message}");
    }
}

/// For each case, the prepared object has this value at this JSON pointer. `null` means that it has none.
pub fn assert_stored(kind: &str, base: &Value, cases: &[(Write, Value, &str, Value)]) {
    for (write, patch, pointer, expected) in cases {
        let (new, errors) = written(kind, base, *write, patch);
        assert!(
            errors.is_empty(),
            "{kind} with {patch}: {}",
            errors.message()
        );
        let new = new.to_value();
        let found = new.pointer(pointer).unwrap_or(&Value::Null);
        assert_eq!(found, expected, "{kind} with {patch}");
    }
}
