//! Tests `is_exact`, which predicts that a round trip (encoding and then decoding) leaves an object
//! unchanged. Every field of the schema in turn gets a value that a round trip may change, such as
//! a time with a fraction of a second or an empty list. The prediction is then compared with a real
//! round trip.

use caravel_schema::tree::{Scalar, Schema};
use serde_json::{Value, json};

use super::*;
use crate::decoding::lenient;

/// Returns samples of the type `ty`. In each sample, one nested field has a value that a round trip
/// may change. For a struct with the one field `at: Time`, the samples are `{}` and three objects
/// such as `{"at": "2026-01-02T03:04:05.000001Z"}`.
fn samples(ty: TypeRef<'_>) -> Vec<Value> {
    let is_meta_type = |name: &str| {
        let definition = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{name}");
        std::ptr::eq(ty.shape(), Schema::get().of(&definition).shape())
    };
    // Returns the samples of a member, each wrapped in an object with only that member.
    let member = |name: &str| -> Vec<Value> {
        let values = samples(ty.child(name).unwrap());
        values.iter().map(|value| json!({name: value})).collect()
    };
    match ty.shape() {
        Shape::List { .. } => {
            let items = samples(ty.item()).into_iter().map(|item| json!([item]));
            items.chain([json!([])]).collect()
        }
        // The key has a quote and a backslash, to test that `has_empty_collection` skips escapes.
        Shape::Map { .. } => [member("k\"\\"), vec![json!({})]].concat(),
        Shape::Struct { fields, .. } => {
            let members = fields.iter().flat_map(|field| member(&field.name));
            members.chain([json!({})]).collect()
        }
        Shape::Scalar(Scalar::Quantity) => vec![json!("1024Ki"), json!("much")],
        _ if is_meta_type("Time") || is_meta_type("MicroTime") => ["", ".000001", ".000000001"]
            .map(|fraction| json!(format!("2026-01-02T03:04:05{fraction}Z")))
            .into(),
        _ => Vec::new(),
    }
}

/// Adds a container to the pod or template at `path`, unless it has one. The required list
/// `containers` would otherwise be empty in most samples, and the round trip would never be
/// skipped.
fn add_container(value: &mut Value, path: &str) {
    let pod = path
        .split('/')
        .skip(1)
        .fold(value, |value, key| &mut value[key]);
    if pod["spec"]["containers"].is_null() {
        pod["spec"]["containers"] = json!([{"name": "a"}]);
    }
}

#[test]
fn skipping_the_round_trip_changes_nothing() {
    let mut wrong = Vec::new();
    let mut skipped = 0;
    for kind in caravel_api::KINDS {
        let Some(resource) = crate::resource_for(kind).filter(|_| kind.is_storage_version()) else {
            continue;
        };
        let decode = |json: &[u8]| resource.cached_or_decoded(None, json);
        // `is_exact` examines only a few kinds, and is always false for the others.
        if !decode(b"{}").is_ok_and(|empty| is_exact(&*empty)) {
            continue;
        }
        let ty = crate::types(kind);
        for mut value in samples(ty) {
            if let Some(path) = crate::support::pod_in(kind) {
                add_container(&mut value, path);
            }
            // Add the required times and quantities, without which the sample cannot be decoded.
            lenient::fill(&mut value, ty);
            let object = decode(value.to_string().as_bytes()).unwrap();
            let json = object.to_vec();
            // An object that is predicted to be exact must survive a real round trip.
            if is_exact(&*object) && !resource.same(&*object, &*decode(&json).unwrap()) {
                wrong.push(format!("{} is not exact: {value}", kind.kind));
            }
            if is_exact(&*object) && !has_empty_collection(&json, ty) {
                skipped += 1;
            }
            // `reuse_or_decode` reuses the object if no change is predicted. Its result must
            // equal that of decoding.
            let expected = resource.from_value(object.to_value());
            let agrees = match (
                resource.reuse_or_decode(object.clone_object(), &json),
                expected,
            ) {
                (Ok(reused), Ok(expected)) => resource.same(&*reused, &*expected),
                (reused, expected) => reused.err() == expected.err(),
            };
            if !agrees {
                wrong.push(format!(
                    "{} differs between adopt and decoding: {value}",
                    kind.kind
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    // A prediction that is always `false` would pass the checks above.
    assert!(skipped > 500, "{skipped}");
}
