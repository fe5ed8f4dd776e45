//! Helpers for table tests of a kind's strategy. Each case applies a JSON merge patch to a valid
//! base object, and checks the errors or the stored result of writing it.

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

fn strategy_of(kind: &str) -> &'static dyn Resource {
    crate::resource(
        KINDS
            .iter()
            .find(|resource_type| resource_type.kind == kind)
            .unwrap(),
    )
}

pub fn decoded(kind: &str, object: &Value) -> Box<dyn Object> {
    strategy_of(kind)
        .decode(object.to_string().as_bytes())
        .unwrap()
}

/// The object, decoded and defaulted.
pub fn defaulted(kind: &str, object: &Value) -> Box<dyn Object> {
    let mut object = decoded(kind, object);
    strategy_of(kind).apply_defaults(&mut *object);
    object
}

pub fn patched(base: &Value, patch: &Value) -> Value {
    let mut patched = base.clone();
    merge(&mut patched, patch);
    patched
}

/// Applies a merge patch. Unlike in RFC 7386, a `null` is stored, and does not remove its member.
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

fn prepare_and_validate(
    kind: &str,
    base: &Value,
    write: Write,
    patch: &Value,
) -> (Box<dyn Object>, FieldErrors) {
    let (strategy, old) = (strategy_of(kind), defaulted(kind, base));
    let mut new = defaulted(kind, &patched(base, patch));
    let errors = match write {
        Write::Create => {
            strategy.prepare_create(&mut *new);
            strategy.validate(&*new)
        }
        Write::Update => {
            strategy.prepare_update(&mut *new, &*old);
            strategy.validate_update(&*new, &*old)
        }
        Write::Status => {
            strategy.prepare_status(&mut *new, &*old);
            strategy.validate_status(&*new, &*old)
        }
    };
    (new, errors)
}

/// Checks the errors of each case. A case consists of the request, a merge patch of `base`, and a
/// part of the expected error message, which is empty if the write must be valid.
pub fn assert_errors(kind: &str, base: &Value, cases: &[(Write, Value, &str)]) {
    for (write, patch, expected) in cases {
        let (_, errors) = prepare_and_validate(kind, base, *write, patch);
        let message = errors.message();
        let case = format!("{kind} with {patch}: {message}");
        assert_eq!(errors.is_empty(), expected.is_empty(), "{case}");
        assert!(message.contains(expected), "{case}");
    }
}

/// Checks the object that each case would store. A case consists of the request, a merge patch of
/// `base`, a JSON pointer, and the value that is expected there, which is `null` for an absent
/// field.
pub fn assert_stored(kind: &str, base: &Value, cases: &[(Write, Value, &str, Value)]) {
    for (write, patch, pointer, expected) in cases {
        let (new, errors) = prepare_and_validate(kind, base, *write, patch);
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
