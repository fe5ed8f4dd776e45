//! Compares the codec's decoder with serde_json on every small edit of some documents.

use std::fmt::Debug;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Secret, Service};
use serde::de::DeserializeOwned;

use crate::Codec;

/// An edit removes 0, 1 or 3 bytes at some position, and inserts one of these in their place.
const INSERTED: &[&[u8]] = &[
    b"",
    b" ",
    b"\n",
    b"\x0c",
    b"\0",
    b"\xff",
    b"\"",
    b"\\",
    b",",
    b":",
    b"{",
    b"}",
    b"[",
    b"]",
    b"0",
    b"7",
    b"-",
    b".5",
    b"e999",
    b"null",
    b"true",
    b"[]",
    b"{}",
    b"[1]",
    b"\"x\"",
    b"\\ud800",
    b"\\u0061",
    b"99999999999999999999",
];

/// Hides the one intended difference from serde_json: the codec clamps a time before year 0 to the
/// start of year 0. The times in the `match` are those with a negative year that the edits can
/// produce.
fn without_negative_year(json: &[u8]) -> Vec<u8> {
    let parts = json.split(|byte| *byte == b'"').map(|part| match part {
        b"-2026-01-02T03:04:05Z" | b"-026-01-02T03:04:05Z" | b"-6-01-02T03:04:05Z" => {
            b"0000-01-01T00:00:00Z".as_slice()
        }
        _ => part,
    });
    parts.collect::<Vec<_>>().join(&b'"')
}

fn compare<T: Codec + DeserializeOwned + PartialEq + Debug>(json: &[u8]) {
    let shown = String::from_utf8_lossy(json);
    match (
        crate::from_slice::<T>(json),
        serde_json::from_slice::<T>(&without_negative_year(json)),
    ) {
        (Ok(ours), Ok(theirs)) => assert_eq!(ours, theirs, "{shown}"),
        // The messages must be equal, apart from the position. But if a document has both a wrong
        // type and a syntax error, either error may be reported.
        (Err(ours), Err(theirs)) => {
            let may_differ = super::syntax::check(json)
                .is_err_and(|syntax| ours.to_string() == syntax.to_string() || theirs.is_data());
            let [ours, theirs] = [ours, theirs].map(|error| error.to_string());
            assert!(
                may_differ || ours.split(" at line ").next() == theirs.split(" at line ").next(),
                "{shown}: {ours}; {theirs}"
            );
        }
        (ours, theirs) => panic!("{shown}: {ours:?}; {theirs:?}"),
    }
}

fn compare_edits<T: Codec + DeserializeOwned + PartialEq + Debug>(json: &str) {
    let json = json.as_bytes();
    crate::from_slice::<T>(json).unwrap();
    for at in 0..=json.len() {
        compare::<T>(&json[..at]);
        for rest in [0, 1, 3]
            .iter()
            .filter_map(|removed| json.get(at + removed..))
        {
            for inserted in INSERTED {
                compare::<T>(&[&json[..at], inserted, rest].concat());
            }
        }
    }
}

#[test]
fn documents_decode_as_with_serde_json() {
    compare_edits::<Service>(
        r#"{"kind":"Service","spec":{"ports":[{"port":0,"targetPort":"a"},{ }],"selector":{ },"clusterIPs":[ ]},"x":[{"y":1}]}"#,
    );
    compare_edits::<Secret>(
        r#"{"data":{"a":"YQ==","b":null},"immutable":false,"type":"a","metadata":{"creationTimestamp":"2026-01-02T03:04:05Z"}}"#,
    );
    compare_edits::<ControllerRevision>(
        r#"{"revision":123456789012345678,"data":{"é\n":[-1,2.5,true,null,{}]}}"#,
    );
    compare_edits::<ControllerRevision>(
        r#"{"data":{"$serde_json::private::RawValue":"1"},"revision":1}"#,
    );
}

#[test]
fn depth_and_length_are_limited_as_in_serde_json() {
    // The sizes span serde_json's limit of 128 levels of nesting.
    for size in 90..135 {
        for value in [
            "[".repeat(size) + &"]".repeat(size),
            format!("\"{}é\"", "x".repeat(size)),
        ] {
            compare::<ControllerRevision>(format!(r#"{{"data":{value}}}"#).as_bytes());
            compare::<ControllerRevision>(format!(r#"{{"unknown":{value}}}"#).as_bytes());
        }
    }
}

#[test]
fn an_error_has_its_position() {
    let error = crate::from_slice::<Secret>(b"{\n \"type\": 12 }").unwrap_err();
    assert_eq!((error.line(), error.column()), (2, 11));
}
