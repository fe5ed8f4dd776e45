//! Tests the single-pass decoders of JSON and protobuf against the slower general decoder. For
//! random bodies of every built-in kind, they must give the same object, warnings and errors.

use super::*;
use crate::endpoints::verbs::decode_general;
use caravel_api::{KINDS, Kind};
use caravel_codec::JsonSource;
use caravel_schema::tree::{Scalar, Schema, Shape, TypeRef};
use k8s_openapi::api::core::v1::Pod;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Unusual or invalid JSON that the generator puts in place of a value.
const ODD: &[&str] = &[
    "null",
    "[]",
    "{ }",
    "[null]",
    r#"{"a":null}"#,
    r#"{"a":[]}"#,
    r#"{"a":"1","\u0061":"2"}"#,
    "0.1",
    "-0",
    "4294967296",
    "true",
    r#""""#,
    r#""YR==\n""#,
    "[",
];

const KEYS_PER_STRUCT: usize = 4;
const KEYS_PER_MAP: usize = 1;
/// A null struct field is not a flaw: Go clients send them.
const NULL_FIELD_PROBABILITY: f64 = 0.05;

/// Generates random JSON bodies from the schema of a kind.
struct Generator {
    random: StdRng,
    /// The probability of each kind of flaw: an odd value, a null in a map, a duplicate key or an
    /// unknown field.
    flaw_probability: f64,
}

impl Generator {
    fn pick(&mut self, choices: &[&str]) -> String {
        choices[self.random.random_range(0..choices.len())].to_owned()
    }

    fn value(&mut self, ty: TypeRef<'_>, depth: usize) -> String {
        let is_type = |name| std::ptr::eq(ty.shape(), Schema::get().of(name).shape());
        if self.random.random_bool(self.flaw_probability) {
            return self.pick(ODD);
        }
        match ty.shape() {
            Shape::Struct { .. } | Shape::Map { .. } => {
                format!("{{{}}}", self.members(ty, depth).join(","))
            }
            Shape::List { .. } => {
                let items =
                    (0..self.random.random_range(0..3)).map(|_| self.value(ty.item(), depth + 1));
                format!("[{}]", Vec::from_iter(items).join(", "))
            }
            _ if is_type("io.k8s.apimachinery.pkg.apis.meta.v1.Time")
                || is_type("io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime") =>
            {
                self.pick(&[
                    r#""2026-01-02T03:04:05Z""#,
                    r#""2026-01-02T03:04:05.000006Z""#,
                ])
            }
            Shape::Scalar(Scalar::String) => self.pick(&[r#""a""#, r#""""#, r#""é\n\"{}""#]),
            Shape::Scalar(Scalar::Bytes) => self.pick(&[r#""YQ==""#, r#""""#]),
            Shape::Scalar(Scalar::Number) => self.pick(&["0", "7", "-1"]),
            Shape::Scalar(Scalar::Boolean) => self.pick(&["true", "false"]),
            Shape::Scalar(Scalar::Quantity | Scalar::IntOrString) => {
                self.pick(&["2", r#""1024Ki""#, r#""0.5""#])
            }
            _ => self.pick(&["{}", r#"{"b":{},"a":[null,[],1]}"#]),
        }
    }

    fn members(&mut self, ty: TypeRef<'_>, depth: usize) -> Vec<String> {
        // `names` are the possible keys, of which about `keys_to_set` get a value.
        let (names, keys_to_set, null_probability) = match ty.shape() {
            Shape::Struct { fields, .. } => {
                let names = fields.iter().map(|field| &*field.name).collect();
                (names, KEYS_PER_STRUCT, NULL_FIELD_PROBABILITY)
            }
            _ => (vec!["b", "a", "c"], KEYS_PER_MAP, self.flaw_probability),
        };
        let mut members = Vec::new();
        // At the top level, `body` adds `apiVersion` and `kind`.
        for name in names
            .iter()
            .filter(|name| depth > 0 || !matches!(**name, "apiVersion" | "kind"))
        {
            // Set this key with a chance of about `keys_to_set` in `names.len()`. The depth limit
            // ends the recursion in recursive schemas.
            let mut is_set = depth < 10 && self.random.random_range(0..=names.len()) < keys_to_set;
            while is_set {
                let value = if self.random.random_bool(null_probability) {
                    "null".to_owned()
                } else {
                    self.value(ty.child(name).unwrap(), depth + 1)
                };
                let at = self.random.random_range(0..=members.len());
                members.insert(at, format!("\"{name}\":{value}"));
                // Another iteration adds a duplicate of the key.
                is_set = self.random.random_bool(self.flaw_probability);
            }
        }
        if self.random.random_bool(self.flaw_probability) {
            members.push(format!("\"unknown\":{}", self.pick(ODD)));
        }
        members
    }

    fn body(&mut self, kind: &ResourceType) -> String {
        let mut members = self.members(caravel_registry::types(kind), 0);
        members.push(format!(
            r#""apiVersion":"{}","kind":"{}""#,
            kind.api_version(),
            kind.kind
        ));
        format!("{{{}}}", members.join(","))
    }
}

/// Decodes protobuf the slow way, by converting it to JSON first.
fn transcoded(
    kind: &ResourceType,
    bytes: &[u8],
    validation: Validation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    decode_general(kind, &protobuf_to_json(bytes)?, validation)
}

/// Describes how the results of the fast and the general decoder differ, if they do.
fn difference(kind: &ResourceType, bytes: &[u8], decoders: [Decoder; 2]) -> Option<String> {
    let results = decoders.map(|decoder| decoder(kind, bytes, Validation::Warn));
    // Compare the objects in memory first. The texts below also cover the warnings and errors.
    let is_equal = match &results {
        [Ok((fast, _)), Ok((general, _))] => {
            caravel_registry::resource(kind).same(&**fast, &**general)
        }
        _ => true,
    };
    let [fast, general] = results.map(|result| {
        format!(
            "{:?}",
            result.map(|(object, warnings)| (String::from_utf8(object.to_vec()), warnings))
        )
    });
    (!is_equal || fast != general).then(|| {
        format!(
            "{}\n  fast: {fast}\n  general: {general}",
            bytes.escape_ascii()
        )
    })
}

/// Whether the single-pass decoder accepts an object in each format. It declines any unusual body,
/// which is then left to the general decoder.
struct OnePass {
    json: bool,
    protobuf: bool,
}

fn takes_one_pass(kind: &ResourceType, json: &str) -> OnePass {
    let of_protobuf =
        |bytes: Vec<u8>| decode_single_pass(kind, &mut caravel_protobuf::tokens(&bytes).unwrap());
    OnePass {
        json: decode_single_pass(kind, &mut JsonSource::new(json.as_bytes())).is_some(),
        protobuf: caravel_protobuf::from_json(json.as_bytes())
            .ok()
            .and_then(of_protobuf)
            .is_some(),
    }
}

#[test]
fn every_kind_decodes_as_with_the_general_decoder() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(40, |seeds| seeds.parse().unwrap());
    let mut differences = Vec::new();
    let mut took_one_pass = Vec::new();
    for (index, kind) in (0..).zip(KINDS.iter().filter(|kind| kind.is_stored())) {
        for seed in 0..seeds {
            let flaw_probability = if seed % 2 == 0 { 0.0 } else { 0.02 };
            let mut generator = Generator {
                random: StdRng::seed_from_u64(1000 * seed + index),
                flaw_probability,
            };
            let json = generator.body(kind);
            took_one_pass.push(takes_one_pass(kind, &json));
            differences.extend(difference(kind, json.as_bytes(), [decode, decode_general]));
            let Ok(mut bytes) = caravel_protobuf::from_json(json.as_bytes()) else {
                continue;
            };
            // Compare the valid protobuf first, and then with one and two random bits flipped.
            for _ in 0..3 {
                differences.extend(difference(kind, &bytes, [decode_protobuf, transcoded]));
                let at = generator.random.random_range(0..bytes.len());
                bytes[at] ^= 1 << generator.random.random_range(0..8_u8);
            }
        }
    }
    differences.sort_by_key(String::len);
    differences.truncate(20);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    // The comparison means little unless the fast decoders accept over a quarter of the bodies.
    let as_json = took_one_pass.iter().filter(|body| body.json).count();
    let as_protobuf = took_one_pass.iter().filter(|body| body.protobuf).count();
    for single in [as_json, as_protobuf] {
        assert!(
            4 * single > took_one_pass.len(),
            "{single} of {} in one pass",
            took_one_pass.len()
        );
    }
}

#[test]
fn a_pod_from_a_go_client_takes_one_pass() {
    let json = r#"{"kind":"Pod","apiVersion":"v1",
        "metadata":{"name":"p","creationTimestamp":null,"labels":{},"managedFields":[{"fieldsV1":{"f:spec":{".":{}}}}]},
        "spec":{"containers":[{"name":"c","args":[],"resources":{},"livenessProbe":{"tcpSocket":{"port":80}}}],
        "volumes":[{"name":"v","emptyDir":{}}]},"status":{}}"#;
    let one_pass = takes_one_pass(Pod::resource_type(), json);
    assert!(one_pass.json);
    assert!(one_pass.protobuf);
}

#[test]
fn a_body_that_is_too_deep_or_has_too_many_items_is_rejected() {
    let in_fields_v1 =
        |json: String| format!(r#"{{"metadata":{{"managedFields":[{{"fieldsV1":{json}}}]}}}}"#);
    let objects = Vec::from_iter(
        (0..=crate::connection::body::MAX_OBJECTS).map(|key| format!(r#""{key}":{{"a":1}}"#)),
    );
    for (json, message) in [
        (
            // The pod adds four levels, so the total exceeds the limit of 120.
            in_fields_v1("[".repeat(118) + &"]".repeat(118)),
            "exceeded max depth",
        ),
        (
            in_fields_v1(format!("{{{}}}", objects.join(","))),
            "too many JSON objects",
        ),
        (
            format!(r#"{{"spec":{{"volumes":[{}{{}}]}}}}"#, "{},".repeat(30_000)),
            "too many list items",
        ),
    ] {
        let error = decode(Pod::resource_type(), json.as_bytes(), Validation::Ignore)
            .err()
            .unwrap();
        assert!(error.message.contains(message), "{error}");
    }
}
