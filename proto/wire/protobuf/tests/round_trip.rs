//! Tests that every served kind is unchanged after a conversion from JSON to protobuf and back. The
//! objects are generated from the OpenAPI schema, which is independent of the protobuf descriptors.
//! So the test fails if a descriptor lacks a field or gives it the wrong type.

use caravel_api::kinds::KINDS;
use caravel_protobuf::{List, from_json, is_known, to_json};
use caravel_schema::tree::{Scalar, Shape};
use caravel_schema::{Schema, TypeRef};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

const LIMIT: usize = 64 << 20;

/// The fields that have no protobuf field number, and so are lost. Each is given as the prefix and
/// the suffix of its path.
const JSON_ONLY: [(&str, &str); 3] = [
    // These versions reuse the schemas of autoscaling/v2, which has gained fields that the beta
    // versions lack.
    ("autoscaling/v2beta", ".conditions.observedGeneration"),
    ("autoscaling/v2beta", ".tolerance"),
    // The descriptors lack this field so far. Caravel's nodes do not set it.
    ("v1 Node", ".nodeInfo.runningInUserNamespace"),
];

struct Generator {
    rng: StdRng,
    /// The chance that a field is set.
    density: f64,
    /// The structs that are being generated. A recursive schema is nested in itself only once.
    open: Vec<*const Shape>,
}

impl Generator {
    /// Generates a value of this type. It is never a zero value, which Go would omit from JSON.
    fn value(&mut self, ty: TypeRef<'static>) -> Value {
        let is_meta_type = |name| {
            let definition = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{name}");
            std::ptr::eq(ty.shape(), Schema::get().of(&definition).shape())
        };
        let at =
            jiff::Timestamp::from_microsecond(self.rng.random_range(-1 << 51..1 << 52)).unwrap();
        let text = format!("\"é\n{}", "x".repeat(self.rng.random_range(0..200)));
        let number = self.rng.random::<i32>() | 1;
        match ty.shape() {
            _ if is_meta_type("Time") => json!(format!("{at:.0}")),
            _ if is_meta_type("MicroTime") => json!(format!("{at:.6}")),
            Shape::Struct { fields, .. } => {
                let depth = self
                    .open
                    .iter()
                    .filter(|open| std::ptr::eq(**open, ty.shape()))
                    .count();
                self.open.push(ty.shape());
                let mut members = Map::new();
                for name in fields.iter().map(|field| &*field.name) {
                    // Protobuf has `apiVersion` and `kind` only in the envelope, so an embedded
                    // object would lose them.
                    let type_meta =
                        ["apiVersion", "kind"].contains(&name) && ty.field("metadata").is_some();
                    if !type_meta && depth < 2 && self.rng.random_bool(self.density) {
                        members.insert(name.into(), self.value(ty.child(name).unwrap()));
                    }
                }
                self.open.pop();
                members.into()
            }
            Shape::Map { .. } => json!({ text: self.value(ty.child("key").unwrap()) }),
            Shape::List { .. } => (0..self.rng.random_range(1..3))
                .map(|_| self.value(ty.item()))
                .collect(),
            Shape::Scalar(Scalar::Bytes) => json!("AP8Q"),
            Shape::Scalar(Scalar::Boolean) => json!(true),
            Shape::Scalar(Scalar::Number) => json!(number),
            Shape::Scalar(Scalar::IntOrString) if self.rng.random() => json!(number),
            Shape::Scalar(_) => json!(text),
            Shape::Untyped { .. } | Shape::BuiltIn(_) => json!({ "type": text }),
        }
    }
}

/// Appends to `found` the path of each field in which the two values differ.
fn differences(path: &str, sent: &Value, received: &Value, found: &mut Vec<String>) {
    match (sent, received) {
        (Value::Object(a), Value::Object(b)) => {
            for key in a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))) {
                differences(&format!("{path}.{key}"), &sent[key], &received[key], found);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            a.iter()
                .zip(b)
                .for_each(|(a, b)| differences(path, a, b, found));
        }
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => {}
        _ if sent == received => {}
        _ => found.push(path.to_owned()),
    }
}

#[test]
fn every_kind_and_its_list_round_trip() {
    let mut lost = Vec::new();
    // PodPreset is skipped: Kubernetes dropped it in 1.20, and it has no protobuf descriptor.
    for resource_type in KINDS
        .iter()
        .filter(|resource_type| resource_type.kind != "PodPreset")
    {
        let api_version = resource_type.api_version();
        assert!(
            is_known(&api_version, &resource_type.kind),
            "{api_version} {}",
            resource_type.kind
        );
        for seed in 0..8 {
            let density = if seed == 0 { 1.0 } else { 0.4 };
            let mut generator = Generator {
                rng: StdRng::seed_from_u64(seed),
                density,
                open: Vec::new(),
            };
            let item = generator.value(Schema::get().of(&resource_type.definition));
            let mut object = item.clone();
            (object["apiVersion"], object["kind"]) =
                (json!(api_version), json!(resource_type.kind));
            let name = format!("{api_version} {}", resource_type.kind);
            let json = object.to_string().into_bytes();
            let encoded =
                from_json(&json).unwrap_or_else(|error| panic!("{name}, seed {seed}: {error}"));
            let received = serde_json::from_slice(&to_json(&encoded, LIMIT).unwrap()).unwrap();
            differences(&name, &object, &received, &mut lost);

            if resource_type.has_verb("list") && seed == 1 {
                let (list, mut items) = (
                    List::new(&api_version, &resource_type.kind).unwrap(),
                    Vec::new(),
                );
                (0..2).for_each(|_| list.push(&mut items, &json).unwrap());
                let head = list.head(br#"{"continue":"c"}"#, items.len()).unwrap();
                let received =
                    serde_json::from_slice(&to_json(&[head, items].concat(), LIMIT).unwrap())
                        .unwrap();
                let sent = json!({"apiVersion": api_version, "kind": resource_type.list_kind(), "metadata": {"continue": "c"}, "items": [item, item]});
                differences(&format!("{name}List"), &sent, &received, &mut lost);
            }
        }
    }
    lost.retain(|path| {
        !JSON_ONLY
            .iter()
            .any(|(start, end)| path.starts_with(start) && path.ends_with(end))
    });
    lost.sort();
    lost.dedup();
    assert!(lost.is_empty(), "{lost:#?}");
}
