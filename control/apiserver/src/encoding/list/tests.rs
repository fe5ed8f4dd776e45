//! Tests of list responses. A list that is streamed in pieces, or built from cached serializations,
//! must equal the same list encoded in one step.

use super::*;
use crate::encoding::shape;
use caravel_api::{Encoded, KeyRange, Kind};
use caravel_store::{Serialization, Snapshot};
use http_body::Body as _;
use k8s_openapi::api::core::v1::ConfigMap;

const MAX_FRAME_LEN: usize = 200 << 10;

/// Encodes a list in the format `accepted`, and returns the frames of the response body. If the
/// body announces its length, asserts that the frames have that length.
async fn frames(list: List, accepted: Accepted) -> Vec<Bytes> {
    let mut body = list
        .encode(accepted, false, Holder::Server)
        .unwrap()
        .into_body();
    let length = body.size_hint().exact();
    let mut frames = Vec::new();
    while let Some(frame) = body.frame().await {
        frames.push(frame.unwrap().into_data().unwrap());
    }
    assert!(length.is_none_or(|length| length == frames.concat().len() as u64));
    frames
}

/// Builds `count` ConfigMaps. Each has a text of nearly `size` bytes in its data, and again in an
/// annotation.
fn config_maps(count: usize, size: usize) -> Vec<Item> {
    let text = "a \"line\"\n".repeat(size / 12);
    let object = |number| {
        json!({"kind": "ConfigMap", "apiVersion": "v1", "data": {"text": text},
        "metadata": {"name": format!("m{number}"), "annotations": {"text": text}, "labels": {}}})
    };
    (0..count)
        .map(|number| Bytes::from(object(number).to_string()).into())
        .collect()
}

/// The same ConfigMaps in each shape: as objects, as metadata only, and as a Table.
fn shapes(count: usize, size: usize) -> [List; 3] {
    let metadata = || json!({"resourceVersion": "7", "continue": "next"});
    let items = || config_maps(count, size);
    [
        List::objects(
            "v1",
            "ConfigMapList",
            metadata(),
            items(),
            Some("ConfigMap"),
        ),
        List::metadata(metadata(), items()),
        List::table(
            &ConfigMap::resource_type().into(),
            metadata(),
            items(),
            Include::Object,
        ),
    ]
}

/// Every list is sent in small frames, which together equal the list encoded in one step.
#[tokio::test]
async fn list_responses_are_streamed_in_small_frames_in_every_format() {
    for count in [0, 2, 40] {
        for (encoding, pretty) in [
            (Encoding::Json, true),
            (Encoding::Yaml, false),
            (Encoding::Protobuf, false),
        ] {
            let accepted = Accepted {
                encoding,
                pretty,
                ..Accepted::default()
            };
            for (list, same) in shapes(count, 5000).into_iter().zip(shapes(count, 5000)) {
                let case = format!("{count} {encoding:?} {}", list.kind);
                // The reference is the same list as plain JSON, converted in one step.
                let json = frames(same, Accepted::default()).await;
                let whole = respond::document(StatusCode::OK, json.concat().into(), accepted);
                let whole = whole.into_body().collect().await.unwrap().to_bytes();
                let sent = frames(list, accepted).await;
                assert!(sent.concat() == whole, "{case}");
                assert!(
                    sent.iter()
                        .chain(&json)
                        .all(|frame| frame.len() < MAX_FRAME_LEN),
                    "{case}"
                );
            }
        }
    }
}

/// A protobuf list is encoded in advance to measure its length. The encoded items that do not fit
/// into the buffer limit `MAX_PRE_ENCODED_BYTES` are discarded, and must be encoded again when they
/// are sent.
#[tokio::test]
async fn a_protobuf_list_that_exceeds_the_buffer_limit_is_sent_in_full() {
    let object = config_maps(1, 500_000).remove(0).json;
    // One encoded ConfigMap takes more than 700,000 bytes.
    let count = pieces::MAX_PRE_ENCODED_BYTES / 700_000 + 2;
    let items = (0..count).map(|_| object.clone().into()).collect();
    let list = List::objects("v1", "ConfigMapList", json!({}), items, Some("ConfigMap"));
    let accepted = Accepted {
        encoding: Encoding::Protobuf,
        ..Accepted::default()
    };
    let sent = frames(list, accepted).await;
    assert!(sent.concat().len() > pieces::MAX_PRE_ENCODED_BYTES);
    // The first frame opens the list, and each further frame is one of the equal items.
    assert!(sent.len() == count + 1 && sent[1..].iter().all(|frame| *frame == sent[1]));
}

#[tokio::test]
async fn only_built_in_items_omit_api_version_and_kind() {
    for (item, expected) in [
        (
            r#"{"apiVersion":"v1","kind":"K","a":{"kind":"K"}}"#,
            json!({"a": {"kind": "K"}}),
        ),
        (
            r#"{"apiVersion":"v1","data":{"kind":"x"},"kind":"K","z":1}"#,
            json!({"data": {"kind": "x"}, "z": 1}),
        ),
        (r#"{"a":1,"apiVersion":"v1","kind":"K"}"#, json!({"a": 1})),
        (r#"{"kind":"K","apiVersion":"v1","z":1}"#, json!({"z": 1})),
        (r#"{"kind":"K","apiVersion":"v1"}"#, json!({})),
        (r#"{"z":1}"#, json!({"z": 1})),
    ] {
        let whole: Value = serde_json::from_str(item).unwrap();
        // `built_in` is the items' kind, or `None` for custom resources.
        for (built_in, expected) in [(Some("K"), expected), (None, whole)] {
            for pretty in [false, true] {
                let items = vec![Bytes::from(item).into(), Bytes::from(item).into()];
                let list = List::objects("v1", "KList", json!({}), items, built_in);
                let sent = frames(
                    list,
                    Accepted {
                        pretty,
                        ..Accepted::default()
                    },
                )
                .await;
                let sent: Value = serde_json::from_slice(&sent.concat()).unwrap();
                assert_eq!(sent["items"], json!([expected, expected]), "{item}");
            }
        }
    }
}

#[tokio::test]
async fn cached_serializations_give_the_same_list_and_are_reused() {
    let resource_type: ResourceTypeRef = ConfigMap::resource_type().into();
    let list = |items| List::objects("v1", "ConfigMapList", json!({}), items, Some("ConfigMap"));
    for count in [2, 40] {
        for (encoding, form) in [
            (Encoding::Json, Serialization::Json),
            (Encoding::Protobuf, Serialization::Protobuf),
        ] {
            let accepted = Accepted {
                encoding,
                ..Accepted::default()
            };
            let objects = config_maps(count, 5000).into_iter().enumerate();
            let snapshot = Snapshot::detached(objects.map(|(number, item)| {
                (
                    resource_type.key("a", &number.to_string()),
                    Encoded::new(item.json).unwrap(),
                )
            }));
            let entries = || snapshot.list(&KeyRange::all());
            // Cached items have the keys that Go's types write even when they are unset.
            let uncached =
                entries().map(|entry| Item::from(shape::with_unset_keys(entry.json.clone())));
            let expected = frames(list(uncached.collect()), accepted).await.concat();
            let mut cached = Vec::new();
            for _ in 0..2 {
                let items = entries().map(|entry| Item::stored(&resource_type, entry));
                let sent = frames(list(items.collect()), accepted).await.concat();
                assert!(sent == expected, "{count} {encoding:?}");
                cached.extend(entries().map(|entry| entry.serialized(form).unwrap()));
            }
            // Both lists must have used the same cached buffers.
            let addresses: Vec<_> = cached.iter().map(|bytes| bytes.as_ptr()).collect();
            assert_eq!(addresses[..count], addresses[count..]);
        }
    }
}
