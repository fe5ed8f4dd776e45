//! Tests of exact bytes, derived from the protobuf definitions, and of malformed input.
//!
//! In the comments, a number in parentheses is a protobuf field number.

use caravel_protobuf::{Error, from_json, to_json, watch_frame};
use serde_json::{Value, json};

// Protobuf's wire types.
const VARINT: usize = 0;
const LENGTH_DELIMITED: usize = 2;

const MAX_JSON_BYTES: usize = 1 << 20;

/// Encodes a number with seven bits in each byte. The high bit says that another byte follows.
fn varint(mut value: usize) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

/// Encodes the start of a field.
fn tag(number: u8, wire_type: usize) -> Vec<u8> {
    varint((usize::from(number) << 3) | wire_type)
}

/// Encodes a field whose content is an integer or a boolean.
fn varint_field(number: u8, value: usize) -> Vec<u8> {
    [tag(number, VARINT), varint(value)].concat()
}

/// Encodes a length-delimited field whose content is `parts`.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    [
        tag(number, LENGTH_DELIMITED),
        varint(content.len()),
        content,
    ]
    .concat()
}

/// Wraps the fields of an object in Kubernetes' protobuf envelope.
fn document(api_version: &str, kind: &str, object: &[&[u8]]) -> Vec<u8> {
    let type_meta = field(
        1,
        &[
            &field(1, &[api_version.as_bytes()]),
            &field(2, &[kind.as_bytes()]),
        ],
    );
    [b"k8s\0".to_vec(), type_meta, field(2, object)].concat()
}

fn decoded(bytes: &[u8]) -> Result<Value, Error> {
    to_json(bytes, MAX_JSON_BYTES).map(|json| serde_json::from_slice(&json).unwrap())
}

#[test]
fn objects_and_watch_frames_have_upstreams_bytes() {
    let value = "v".repeat(20_000);
    let json = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"k": value}, "immutable": null, "future": [1]}).to_string();
    // Only `data` (2) is encoded, as a map entry with its key and its value. The null and the
    // unknown member are dropped. The long value needs lengths of several bytes.
    let expected = document(
        "v1",
        "ConfigMap",
        &[&field(
            2,
            &[&field(1, &[b"k"]), &field(2, &[value.as_bytes()])],
        )],
    );
    assert_eq!(from_json(json.as_bytes()).unwrap(), expected);
    // A watch frame has a length, the event's type (1), and a wrapper (2) around the document.
    let event = [field(1, &[b"ADDED"]), field(2, &[&field(1, &[&expected])])].concat();
    let frame = [&(event.len() as u32).to_be_bytes()[..], &event].concat();
    assert_eq!(watch_frame("ADDED", json.as_bytes()).unwrap(), frame);
}

#[test]
fn zero_values_are_omitted_as_go_omits_them() {
    // A name (1), an empty namespace (3), an empty creationTimestamp (8), and a deletionTimestamp
    // (9) of 0 seconds.
    let metadata = field(
        1,
        &[
            &field(1, &[b"p"]),
            &field(3, &[]),
            &field(8, &[]),
            &field(9, &[&varint_field(1, 0)]),
        ],
    );
    // A securityContext (14) with supplementalGroups (4), first unpacked and then packed.
    let groups = field(
        14,
        &[&varint_field(4, 1), &field(4, &[&varint(2), &varint(3)])],
    );
    // Two containers (2), an unknown field (200), a terminationGracePeriodSeconds (4) of 0, and a
    // hostNetwork (11) of false.
    let spec = field(
        2,
        &[
            &field(2, &[&field(1, &[b"a"])]),
            &varint_field(4, 0),
            &varint_field(11, 0),
            &groups,
            &field(2, &[]),
            &field(200, &[]),
        ],
    );
    // The two timestamps differ because only an empty message means "unset". The grace period is a
    // pointer in Go, so its 0 is kept.
    assert_eq!(
        decoded(&document("v1", "Pod", &[&metadata, &spec])).unwrap(),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "deletionTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {"containers": [{"name": "a"}, {}], "terminationGracePeriodSeconds": 0, "securityContext": {"supplementalGroups": [1, 2, 3]}}})
    );
}

fn crd(schema: Value) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}})
}

#[test]
fn unions_of_crd_schemas_keep_their_form() {
    for schema in [
        json!({"items": {"type": "string"}, "additionalProperties": false}),
        json!({"items": [{"type": "string"}, {}], "additionalProperties": true}),
        json!({"additionalProperties": {}, "dependencies": {"a": ["b"], "c": {"maximum": 1.5}}}),
        json!({"enum": [null, 1, "a", {"b": []}], "default": false, "x-kubernetes-preserve-unknown-fields": false}),
    ] {
        let sent = crd(schema);
        assert_eq!(
            decoded(&from_json(sent.to_string().as_bytes()).unwrap()),
            Ok(sent)
        );
    }
}

#[test]
fn broken_documents_are_refused() {
    let unknown = |api_version: &str, kind: &str| Error::UnknownKind {
        api_version: api_version.into(),
        kind: kind.into(),
    };
    let config_map = |object: &[u8]| document("v1", "ConfigMap", &[object]);
    // Field 28 of a schema is `not`, which holds another schema.
    let deep = (0..200).fold(Vec::new(), |inner, _| field(28, &[&inner]));
    // The high bit of the length's only byte promises another byte.
    let cut_off_length = [tag(1, LENGTH_DELIMITED), vec![0xc8]].concat();
    let too_many_seconds = varint_field(1, (1 << 49) - 1);
    for (bytes, error) in [
        (b"{}".to_vec(), Error::Magic),
        (document("v1", "Nothing", &[]), unknown("v1", "Nothing")),
        (
            document("apps.example.com/v1", "Deployment", &[]),
            unknown("apps.example.com/v1", "Deployment"),
        ),
        // A varint is cut off, or is longer than ten bytes.
        (config_map(&cut_off_length), Error::Truncated),
        (config_map(&[0xff; 11]), Error::Truncated),
        // The metadata (1) is a number, or a field has the number 0.
        (config_map(&varint_field(1, 1)), Error::WireType),
        (config_map(&varint_field(0, 0)), Error::WireType),
        // The metadata's name (1) is not UTF-8, or its creationTimestamp (8) is out of range.
        (config_map(&field(1, &[&field(1, &[b"\xff"])])), Error::Utf8),
        (
            config_map(&field(1, &[&field(8, &[&too_many_seconds])])),
            Error::Time,
        ),
        // The empty entries of `data` (2) expand to more than `MAX_JSON_BYTES`.
        (config_map(&field(2, &[]).repeat(200_000)), Error::TooLarge),
        (
            document("apiextensions.k8s.io/v1", "JSONSchemaProps", &[&deep]),
            Error::TooDeep,
        ),
    ] {
        assert_eq!(decoded(&bytes), Err(error));
    }
    // The raw JSON in `data` tries to add a member to the enclosing object.
    let injected = field(2, &[&field(1, &[br#"1,"revision":2"#])]);
    let revision = document("apps/v1", "ControllerRevision", &[&injected]);
    assert!(matches!(decoded(&revision), Err(Error::Json(_))));
}
