//! Tests that values are compared as Go would compare them after decoding. A *respelling* is a
//! value that is equal in an old and a new object but written differently, such as `1Gi` and
//! `1024Mi`. Resolving a respelling makes both objects use the same text. A *zero* is a field that
//! has Go's zero value, such as `""` or `{}`.

use serde_json::{Value, json};

use super::*;

fn pod(container: Value) -> Value {
    json!({"spec": {"containers": [container]}})
}

fn memory(amount: &str) -> Value {
    pod(json!({"name": "a", "resources": {"limits": {"memory": amount}}}))
}

/// Calls `run` with both objects as tapes (indexed JSON text), and with the type Pod.
fn with_tapes<T>(a: &Value, b: &Value, run: impl Fn(Node<'_>, Node<'_>, TypeRef<'_>) -> T) -> T {
    let texts = [a, b].map(Value::to_string);
    let [a, b] = texts
        .each_ref()
        .map(|text| Tape::new(text.as_bytes()).unwrap());
    run(
        a.root(),
        b.root(),
        Schema::get().of("io.k8s.api.core.v1.Pod"),
    )
}

#[test]
fn list_order_matters_for_equality_and_the_notation_of_a_value_does_not() {
    let plain = pod(json!({"name": "a"}));
    let args = |list: Value| pod(json!({"name": "a", "args": list}));
    // `expected` says whether the two objects are equal. A pointer field in Go, such as
    // `securityContext` or `priority`, differs from an absent field even if it is zero.
    for (a, b, expected) in [
        (memory("1Gi"), memory("1073741824"), true),
        (memory("1Gi"), memory("1G"), false),
        (memory("bad"), memory("worse"), false),
        (args(json!(["1Gi"])), args(json!(["1073741824"])), false),
        (args(json!(["x", "y"])), args(json!(["y", "x"])), false),
        (args(json!(["x"])), args(json!(["x", "x"])), false),
        (
            plain.clone(),
            pod(json!({"name": "a", "resources": {}})),
            true,
        ),
        (
            plain,
            pod(json!({"name": "a", "securityContext": {}})),
            false,
        ),
        (
            json!({}),
            json!({"spec": {"containers": []}, "status": {}}),
            true,
        ),
        (json!({"x": 1}), json!({"x": 1.0}), true),
        (
            json!({"x": 1_i64 << 60}),
            json!({"x": (1_i64 << 60) + 1}),
            false,
        ),
        (json!({"x": null}), json!({}), false),
        (
            pod(json!({"tty": false, "workingDir": ""})),
            pod(json!({})),
            true,
        ),
        (json!({"spec": {"priority": 0}}), json!({"spec": {}}), false),
    ] {
        for (a, b) in [(&a, &b), (&b, &a)] {
            let found = with_tapes(a, b, |a, b, ty| equal(a, b, ty, Quantities::ByValue));
            assert_eq!(found, expected, "{a} {b}");
        }
    }
}

#[test]
fn a_zero_keeps_its_old_spelling_and_a_quantity_gets_its_new_one() {
    let plain = pod(json!({"name": "a"}));
    let zero = pod(json!({"name": "a", "resources": {}}));
    let omitted = pod(json!({"name": "a", "workingDir": ""}));
    let respellings =
        |old: Node<'_>, new: Node<'_>, ty: TypeRef<'_>| respellings(Some(old), new, ty);
    // `expected` is what both objects must be once their respellings are resolved.
    for (mut old, mut new, expected) in [
        (plain.clone(), omitted.clone(), plain.clone()),
        (omitted.clone(), plain.clone(), omitted),
        (plain.clone(), zero.clone(), plain.clone()),
        (zero.clone(), plain, zero),
        (memory("1Gi"), memory("1073741824"), memory("1073741824")),
    ] {
        for respelling in with_tapes(&old, &new, respellings) {
            respelling.resolve(&mut old, &mut new);
        }
        assert_eq!([&old, &new], [&expected; 2]);
    }
    assert!(with_tapes(&memory("1Gi"), &memory("2Gi"), respellings).is_empty());
}

#[test]
fn a_new_zero_that_go_omits_is_dropped() {
    let container = |directory| json!({"name": "a", "workingDir": directory});
    for mut old in [json!({}), pod(container("/"))] {
        let mut new = pod(container(""));
        new["spec"]["priority"] = 0.into();
        for found in with_tapes(&old, &new, |old, new, ty| respellings(Some(old), new, ty)) {
            found.resolve(&mut old, &mut new);
        }
        assert_eq!(
            new["spec"],
            json!({"containers": [{"name": "a"}], "priority": 0})
        );
    }
}
