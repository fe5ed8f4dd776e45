//! Tests that values are compared as Go would compare them after decoding.
//!
//! A *respelling* is a value that is equal in an old and a new object but written differently, such
//! as `1Gi` and `1024Mi`.

use serde_json::{Value, json};

use super::*;

fn pod(container: Value) -> Value {
    json!({"spec": {"containers": [container]}})
}

fn memory(amount: &str) -> Value {
    pod(json!({"name": "a", "resources": {"limits": {"memory": amount}}}))
}

/// Parses both objects, and calls `run` with their roots and with the type Pod.
fn with_parsed<T>(a: &Value, b: &Value, run: impl Fn(Node<'_>, Node<'_>, TypeRef<'_>) -> T) -> T {
    let (a_text, b_text) = (a.to_string(), b.to_string());
    let a_tape = Tape::new(a_text.as_bytes()).unwrap();
    let b_tape = Tape::new(b_text.as_bytes()).unwrap();
    let pod_type = Schema::get().of("io.k8s.api.core.v1.Pod");
    run(a_tape.root(), b_tape.root(), pod_type)
}

fn find_respellings(old: &Value, new: &Value) -> Vec<Respelling> {
    with_parsed(old, new, |old, new, ty| respellings(Some(old), new, ty))
}

/// Makes both objects use the same text for each respelling.
fn resolve_respellings(old: &mut Value, new: &mut Value) {
    for respelling in find_respellings(old, new) {
        respelling.resolve(old, new);
    }
}

#[test]
fn list_order_matters_for_equality_and_the_notation_of_a_value_does_not() {
    let plain = pod(json!({"name": "a"}));
    let args = |list: Value| pod(json!({"name": "a", "args": list}));
    let equal_pairs = [
        (memory("1Gi"), memory("1073741824")),
        (json!({"x": 1}), json!({"x": 1.0})),
        // An absent field equals Go's zero value.
        (plain.clone(), pod(json!({"name": "a", "resources": {}}))),
        (json!({}), json!({"spec": {"containers": []}, "status": {}})),
        (pod(json!({"tty": false, "workingDir": ""})), pod(json!({}))),
    ];
    let different_pairs = [
        (memory("1Gi"), memory("1G")),
        // Invalid quantities are compared as text, and so are strings that are not quantities.
        (memory("bad"), memory("worse")),
        (args(json!(["1Gi"])), args(json!(["1073741824"]))),
        (args(json!(["x", "y"])), args(json!(["y", "x"]))),
        (args(json!(["x"])), args(json!(["x", "x"]))),
        // These fields are pointers in Go, so a zero value differs from an absent field.
        (plain, pod(json!({"name": "a", "securityContext": {}}))),
        (json!({"spec": {"priority": 0}}), json!({"spec": {}})),
        // These integers would be equal as floats.
        (json!({"x": 1_i64 << 60}), json!({"x": (1_i64 << 60) + 1})),
        // A Pod has no field `x`, so that field has no zero value.
        (json!({"x": null}), json!({})),
    ];
    let are_equal =
        |a: &Value, b: &Value| with_parsed(a, b, |a, b, ty| equal(a, b, ty, Quantities::ByValue));
    for (a, b) in &equal_pairs {
        assert!(are_equal(a, b) && are_equal(b, a), "{a} {b}");
    }
    for (a, b) in &different_pairs {
        assert!(!are_equal(a, b) && !are_equal(b, a), "{a} {b}");
    }
}

#[test]
fn a_zero_keeps_its_old_spelling_and_a_quantity_gets_its_new_one() {
    let plain = pod(json!({"name": "a"}));
    // Both have a field with its zero value. Go writes an empty `resources`, but omits an empty
    // `workingDir`.
    let empty_struct = pod(json!({"name": "a", "resources": {}}));
    let empty_text = pod(json!({"name": "a", "workingDir": ""}));
    // `expected` is what both objects must be once their respellings are resolved.
    for (mut old, mut new, expected) in [
        (plain.clone(), empty_text.clone(), plain.clone()),
        (empty_text.clone(), plain.clone(), empty_text),
        (plain.clone(), empty_struct.clone(), plain.clone()),
        (empty_struct.clone(), plain, empty_struct),
        (memory("1Gi"), memory("1073741824"), memory("1073741824")),
    ] {
        resolve_respellings(&mut old, &mut new);
        assert_eq!(old, expected);
        assert_eq!(new, expected);
    }
    assert!(find_respellings(&memory("1Gi"), &memory("2Gi")).is_empty());
}

#[test]
fn a_new_zero_that_go_omits_is_dropped() {
    let container = |directory| json!({"name": "a", "workingDir": directory});
    for mut old in [json!({}), pod(container("/"))] {
        let mut new = pod(container(""));
        // This zero stays, because `priority` is a pointer in Go.
        new["spec"]["priority"] = 0.into();
        resolve_respellings(&mut old, &mut new);
        assert_eq!(
            new["spec"],
            json!({"containers": [{"name": "a"}], "priority": 0})
        );
    }
}
