//! Tests that every served kind is unchanged after a conversion from JSON to protobuf and back. The
//! objects are generated from the OpenAPI schema, which is independent of the protobuf descriptors.
//! So the test fails if a descriptor lacks a field or gives it the wrong type.

use caravel_api::kinds::{KINDS, ResourceType};
use caravel_protobuf::{List, from_json, is_known, to_json};
use caravel_schema::tree::{Scalar, Shape};
use caravel_schema::{Schema, TypeRef};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

const MAX_JSON_BYTES: usize = 64 << 20;
/// The range of generated times, in microseconds since 1970: from about 1899 to 2112.
const TIME_RANGE: std::ops::Range<i64> = -(1 << 51)..(1 << 52);
/// The bytes 0x00, 0xff and 0x10 in base64. They are not valid UTF-8.
const BASE64_BYTES: &str = "AP8Q";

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
    /// The structs that contain the value that is being generated, identified by their addresses.
    ancestors: Vec<*const Shape>,
}

impl Generator {
    /// Generates a value of this type. It is never a zero value, which Go would omit from JSON.
    fn value(&mut self, ty: TypeRef<'static>) -> Value {
        let is_meta_type = |name| {
            let definition = format!("io.k8s.apimachinery.pkg.apis.meta.v1.{name}");
            std::ptr::eq(ty.shape(), Schema::get().of(&definition).shape())
        };
        // Draw a time, a string and a non-zero number. The type decides which of them is used.
        let time = jiff::Timestamp::from_microsecond(self.rng.random_range(TIME_RANGE)).unwrap();
        let text = format!("\"é\n{}", "x".repeat(self.rng.random_range(0..200)));
        let number = self.rng.random::<i32>() | 1;
        match ty.shape() {
            _ if is_meta_type("Time") => json!(format!("{time:.0}")),
            _ if is_meta_type("MicroTime") => json!(format!("{time:.6}")),
            Shape::Struct { fields, .. } => {
                // To end a recursive schema, a struct that is nested in itself twice stays empty.
                let recursion_depth = self
                    .ancestors
                    .iter()
                    .filter(|ancestor| std::ptr::eq(**ancestor, ty.shape()))
                    .count();
                self.ancestors.push(ty.shape());
                let mut members = Map::new();
                for name in fields.iter().map(|field| &*field.name) {
                    // Protobuf has `apiVersion` and `kind` only in the envelope, so an embedded
                    // object would lose them.
                    let is_type_meta =
                        ["apiVersion", "kind"].contains(&name) && ty.field("metadata").is_some();
                    if !is_type_meta && recursion_depth < 2 && self.rng.random_bool(self.density) {
                        members.insert(name.into(), self.value(ty.child(name).unwrap()));
                    }
                }
                self.ancestors.pop();
                members.into()
            }
            Shape::Map { .. } => json!({ text: self.value(ty.child("key").unwrap()) }),
            Shape::List { .. } => (0..self.rng.random_range(1..3))
                .map(|_| self.value(ty.item()))
                .collect(),
            Shape::Scalar(Scalar::Bytes) => json!(BASE64_BYTES),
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
            for (sent_item, received_item) in a.iter().zip(b) {
                differences(path, sent_item, received_item, found);
            }
        }
        // A floating-point field returns 1 as 1.0.
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => {}
        _ if sent == received => {}
        _ => found.push(path.to_owned()),
    }
}

fn decode(protobuf: &[u8]) -> Value {
    serde_json::from_slice(&to_json(protobuf, MAX_JSON_BYTES).unwrap()).unwrap()
}

/// Encodes a list that has `object_json` twice, and whose `continue` token is `c`.
fn encode_list_of_two(resource_type: &ResourceType, object_json: &[u8]) -> Vec<u8> {
    let api_version = resource_type.api_version();
    let list = List::new(&api_version, &resource_type.kind).unwrap();
    let mut items = Vec::new();
    for _ in 0..2 {
        list.push(&mut items, object_json).unwrap();
    }
    // The head precedes the items, but is encoded last, because it needs their length.
    let head = list.head(br#"{"continue":"c"}"#, items.len()).unwrap();
    [head, items].concat()
}

fn is_json_only(path: &str) -> bool {
    JSON_ONLY
        .iter()
        .any(|(prefix, suffix)| path.starts_with(prefix) && path.ends_with(suffix))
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
            // The first seed sets every field, and the others set a random part of the fields.
            let density = if seed == 0 { 1.0 } else { 0.4 };
            let mut generator = Generator {
                rng: StdRng::seed_from_u64(seed),
                density,
                ancestors: Vec::new(),
            };
            // `item` lacks `apiVersion` and `kind`, as an item of a decoded list does.
            let item = generator.value(Schema::get().of(&resource_type.definition));
            let mut object = item.clone();
            object["apiVersion"] = json!(api_version);
            object["kind"] = json!(resource_type.kind);
            let name = format!("{api_version} {}", resource_type.kind);
            let object_json = object.to_string().into_bytes();
            let encoded = from_json(&object_json)
                .unwrap_or_else(|error| panic!("{name}, seed {seed}: {error}"));
            differences(&name, &object, &decode(&encoded), &mut lost);

            // One seed is enough to test the kind's list.
            if resource_type.has_verb("list") && seed == 1 {
                let received = decode(&encode_list_of_two(resource_type, &object_json));
                let sent = json!({
                    "apiVersion": api_version,
                    "kind": resource_type.list_kind(),
                    "metadata": {"continue": "c"},
                    "items": [item, item],
                });
                differences(&format!("{name}List"), &sent, &received, &mut lost);
            }
        }
    }
    lost.retain(|path| !is_json_only(path));
    lost.sort();
    lost.dedup();
    assert!(lost.is_empty(), "{lost:#?}");
}
