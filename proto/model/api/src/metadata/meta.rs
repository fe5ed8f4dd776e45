//! Extracts from any object's JSON the metadata that is needed for selectors, garbage collection
//! and indexes.
//!
//! It also finds the *slot*: the bytes between the quotes of `metadata.resourceVersion`. The
//! revision is only known at commit, and is then spliced into the slot without parsing again:
//!
//! ```text
//! {"metadata":{"resourceVersion":""}}  ->  {"metadata":{"resourceVersion":"42"}}
//! ```
//!
//! The parser never decodes a whole object, and no input makes it panic. It returns an error for
//! invalid JSON, and for JSON that is nested deeper than serde_json's limit of 128.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::metadata::key::{Revision, Uid};
use crate::metadata::shared::Shared;

/// Why an object's metadata cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    #[error("reading the object's metadata: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the object has no metadata")]
    NoMetadata,
}

/// The fields of an object that are available without decoding it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    pub name: String,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub uid: Uid,
    pub generation: i64,
    pub labels: Shared<BTreeMap<String, String>>,
    pub owners: Shared<Vec<Owner>>,
    pub finalizers: Vec<String>,
    pub created: Option<Timestamp>,
    /// `metadata.deletionTimestamp`.
    pub deletion: Option<Timestamp>,
    /// `spec.nodeName`, if it is a string.
    pub node: Option<String>,
}

impl Meta {
    /// Parses the JSON of an object's `metadata` field, without the rest of the object. `node` is
    /// the object's `spec.nodeName`.
    pub fn from_metadata(metadata: &str, node: Option<String>) -> Result<Meta, MetaError> {
        Ok(serde_json::from_str::<RawMetadata>(metadata)?.into_meta(node))
    }

    /// The owner that manages this object, if any.
    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.controller)
    }

    pub fn is_terminating(&self) -> bool {
        self.deletion.is_some()
    }
}

/// One entry of `metadata.ownerReferences`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owner {
    #[serde(default)]
    pub api_version: String,
    #[serde(default)]
    pub kind: String,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub uid: Uid,
    #[serde(default, deserialize_with = "null_is_default")]
    pub controller: bool,
    #[serde(default, deserialize_with = "null_is_default")]
    pub block_owner_deletion: bool,
}

/// An object's JSON, with its parsed metadata and the position of its `resourceVersion`.
#[derive(Clone, Debug)]
pub struct Encoded {
    pub json: Bytes,
    /// The bytes between the quotes of `metadata.resourceVersion`.
    pub slot: Range<usize>,
    pub meta: Arc<Meta>,
}

impl Encoded {
    /// Reads the metadata and finds the slot, inserting an empty `resourceVersion` where there is none.
    pub fn new(json: impl Into<Vec<u8>>) -> Result<Encoded, MetaError> {
        let mut json = json.into();
        let (meta, version_slot) = read(&json)?;
        let slot = match version_slot {
            VersionSlot::Text(range) => range,
            // Replace a value such as `null` by `""`. The slot is between the new quotes.
            VersionSlot::Other(range) => {
                let start = range.start + 1;
                json.splice(range, *b"\"\"");
                start..start
            }
            // Insert the field first in `metadata`, with a comma if other fields follow.
            VersionSlot::Missing { open, empty } => {
                let insert: &[u8] = if empty {
                    br#""resourceVersion":"""#
                } else {
                    br#""resourceVersion":"","#
                };
                json.splice(open + 1..open + 1, insert.iter().copied());
                let start = open + 1 + br#""resourceVersion":""#.len();
                start..start
            }
        };
        Ok(Encoded {
            json: Bytes::from(json),
            slot,
            meta: Arc::new(meta),
        })
    }

    /// A copy of the JSON with `revision` in its slot. The JSON is not parsed again.
    pub fn at(&self, revision: Revision) -> Bytes {
        let digits = revision.to_string();
        let mut json = Vec::with_capacity(self.json.len() - self.slot.len() + digits.len());
        json.extend_from_slice(&self.json[..self.slot.start]);
        json.extend_from_slice(digits.as_bytes());
        json.extend_from_slice(&self.json[self.slot.end..]);
        Bytes::from(json)
    }

    /// Like [`Self::at`], but returns a whole `Encoded`, whose slot covers the new digits.
    pub fn stamped(&self, revision: Revision) -> Encoded {
        let json = self.at(revision);
        let bytes_outside_slot = self.json.len() - self.slot.len();
        let end = self.slot.start + json.len() - bytes_outside_slot;
        Encoded {
            json,
            slot: self.slot.start..end,
            meta: self.meta.clone(),
        }
    }
}

/// Where `metadata.resourceVersion` is in the JSON, in bytes.
enum VersionSlot {
    /// The value is a string, and this is the range between its quotes.
    Text(Range<usize>),
    /// The value is not a string, and this is its whole range.
    Other(Range<usize>),
    /// The field is absent. `open` is the offset of the `{` of `metadata`, and `empty` says that
    /// `metadata` has no fields.
    Missing { open: usize, empty: bool },
}

/// Parses the metadata and locates `resourceVersion`, in two steps:
///
/// 1. `TopLevel` scans the whole object. It borrows the text of `metadata`, reads `spec.nodeName`
///    through `NodeOfSpec`, and passes over everything else with `Skip`.
/// 2. `RawMetadata` parses that text, and borrows the text of `resourceVersion` in turn.
fn read(json: &[u8]) -> Result<(Meta, VersionSlot), MetaError> {
    // Tests count how often an object is parsed.
    caravel_codec::passes::count(caravel_codec::passes::Pass::Parse);
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let top_level = TopLevel::deserialize(&mut deserializer)?;
    deserializer.end()?;
    let metadata = top_level.metadata.ok_or(MetaError::NoMetadata)?;
    // `RawMetadata` skips unknown fields without a depth limit, so enforce serde_json's limit first.
    let _: Skip = serde_json::from_str(metadata.get())?;
    let raw_metadata: RawMetadata = serde_json::from_str(metadata.get())?;
    // A `RawValue` is a slice of `json`, so the difference of their addresses is its offset.
    let offset = |raw: &RawValue| raw.get().as_ptr() as usize - json.as_ptr() as usize;
    let version_slot = match raw_metadata.resource_version {
        Some(raw) => {
            let (start, length) = (offset(raw), raw.get().len());
            if raw.get().starts_with('"') && length >= 2 {
                VersionSlot::Text(start + 1..start + length - 1)
            } else {
                VersionSlot::Other(start..start + length)
            }
        }
        None => VersionSlot::Missing {
            open: offset(metadata),
            empty: metadata.get()[1..].trim_start().starts_with('}'),
        },
    };
    Ok((raw_metadata.into_meta(top_level.node), version_slot))
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawMetadata<'a> {
    #[serde(default, deserialize_with = "null_is_default")]
    name: String,
    #[serde(default, deserialize_with = "null_is_default")]
    namespace: String,
    #[serde(default, deserialize_with = "null_is_default")]
    uid: Uid,
    #[serde(default, deserialize_with = "null_is_default")]
    generation: i64,
    #[serde(default, deserialize_with = "null_is_default")]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "null_is_default")]
    owner_references: Vec<Owner>,
    #[serde(default, deserialize_with = "null_is_default")]
    finalizers: Vec<String>,
    #[serde(default)]
    creation_timestamp: Option<Timestamp>,
    #[serde(default)]
    deletion_timestamp: Option<Timestamp>,
    // By default, serde would treat `null` as absent, and `Encoded::new` would then insert a second
    // `resourceVersion`.
    #[serde(borrow, default, deserialize_with = "present")]
    resource_version: Option<&'a RawValue>,
}

impl RawMetadata<'_> {
    fn into_meta(self, node: Option<String>) -> Meta {
        Meta {
            name: self.name,
            namespace: self.namespace,
            uid: self.uid,
            generation: self.generation,
            labels: self.labels.into(),
            owners: self.owner_references.into(),
            finalizers: self.finalizers,
            created: self.creation_timestamp,
            deletion: self.deletion_timestamp,
            node,
        }
    }
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

fn null_is_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

/// The top level of an object: its metadata as raw text and `spec.nodeName`.
struct TopLevel<'a> {
    metadata: Option<&'a RawValue>,
    node: Option<String>,
}

impl<'de> Deserialize<'de> for TopLevel<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TopLevelVisitor;
        impl<'de> Visitor<'de> for TopLevelVisitor {
            type Value = TopLevel<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TopLevel<'de>, A::Error> {
                let mut top_level = TopLevel {
                    metadata: None,
                    node: None,
                };
                while let Some(name) = map.next_key::<MemberName>()? {
                    match name {
                        MemberName::Metadata => {
                            let raw: &RawValue = map.next_value()?;
                            if !raw.get().starts_with('{') {
                                return Err(A::Error::custom("metadata is not an object"));
                            }
                            if top_level.metadata.replace(raw).is_some() {
                                return Err(A::Error::duplicate_field("metadata"));
                            }
                        }
                        MemberName::Spec => top_level.node = map.next_value::<NodeOfSpec>()?.0,
                        _ => {
                            map.next_value::<Skip>()?;
                        }
                    }
                }
                Ok(top_level)
            }
        }
        deserializer.deserialize_map(TopLevelVisitor)
    }
}

/// The JSON keys that this parser looks for. Unlike a `String`, this needs no allocation.
enum MemberName {
    Metadata,
    Spec,
    NodeName,
    Other,
}

impl<'de> Deserialize<'de> for MemberName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Names;
        impl Visitor<'_> for Names {
            type Value = MemberName;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a member name")
            }

            fn visit_str<E>(self, name: &str) -> Result<MemberName, E> {
                Ok(match name {
                    "metadata" => MemberName::Metadata,
                    "spec" => MemberName::Spec,
                    "nodeName" => MemberName::NodeName,
                    _ => MemberName::Other,
                })
            }
        }
        deserializer.deserialize_str(Names)
    }
}

/// Walks over a value without keeping it. Unlike `IgnoredAny` it recurses, so serde_json's depth limit holds.
struct Skip;

/// Any JSON value. It is `Some` only for a string.
struct MaybeText(Option<String>);

/// `spec.nodeName`, or `None` if `spec` is not an object.
struct NodeOfSpec(Option<String>);

/// Implements `Deserialize` for the three types above, which accept any JSON value. `$text` builds
/// the type from a string, `$map` builds it from an object's `nodeName` member, and all other
/// values give `$nothing`:
///
/// ```text
/// input                Skip   MaybeText    NodeOfSpec
/// "n1"                 Skip   Some("n1")   None
/// {"nodeName": "n1"}   Skip   None         Some("n1")
/// 7                    Skip   None         None
/// ```
macro_rules! any_value {
    ($Target:ident, $nothing:expr, text: $text:expr, map: $map:expr) => {
        impl<'de> Deserialize<'de> for $Target {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Any;
                impl<'de> Visitor<'de> for Any {
                    type Value = $Target;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("a JSON value")
                    }
                    fn visit_bool<E>(self, _: bool) -> Result<$Target, E> {
                        Ok($nothing)
                    }
                    fn visit_i64<E>(self, _: i64) -> Result<$Target, E> {
                        Ok($nothing)
                    }
                    fn visit_u64<E>(self, _: u64) -> Result<$Target, E> {
                        Ok($nothing)
                    }
                    fn visit_f64<E>(self, _: f64) -> Result<$Target, E> {
                        Ok($nothing)
                    }
                    fn visit_unit<E>(self) -> Result<$Target, E> {
                        Ok($nothing)
                    }
                    fn visit_str<E>(self, text: &str) -> Result<$Target, E> {
                        let from_text: fn(&str) -> $Target = $text;
                        Ok(from_text(text))
                    }
                    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<$Target, A::Error> {
                        while seq.next_element::<Skip>()?.is_some() {}
                        Ok($nothing)
                    }
                    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<$Target, A::Error> {
                        let mut node_name = None;
                        while let Some(name) = map.next_key::<MemberName>()? {
                            match name {
                                MemberName::NodeName => {
                                    node_name = map.next_value::<MaybeText>()?.0
                                }
                                _ => {
                                    map.next_value::<Skip>()?;
                                }
                            }
                        }
                        let from_node_name: fn(Option<String>) -> $Target = $map;
                        Ok(from_node_name(node_name))
                    }
                }
                deserializer.deserialize_any(Any)
            }
        }
    };
}

any_value!(Skip, Skip, text: |_| Skip, map: |_| Skip);
any_value!(MaybeText, MaybeText(None), text: |text| MaybeText(Some(text.to_owned())), map: |_| MaybeText(None));
any_value!(NodeOfSpec, NodeOfSpec(None), text: |_| NodeOfSpec(None), map: NodeOfSpec);

#[cfg(test)]
mod tests {
    use super::*;

    fn spliced(json: &str) -> String {
        let encoded = Encoded::new(json).unwrap();
        let stamped = encoded.stamped(Revision(12345));
        assert_eq!(&stamped.json[stamped.slot.clone()], b"12345");
        String::from_utf8(encoded.at(Revision(42)).to_vec()).unwrap()
    }

    #[test]
    fn the_revision_is_spliced_into_the_slot() {
        for (json, expected) in [
            (
                r#"{"metadata":{}}"#,
                r#"{"metadata":{"resourceVersion":"42"}}"#,
            ),
            (
                r#"{"metadata":{ } }"#,
                r#"{"metadata":{"resourceVersion":"42" } }"#,
            ),
            (
                r#"{"metadata":{"name":"a"},"x":1}"#,
                r#"{"metadata":{"resourceVersion":"42","name":"a"},"x":1}"#,
            ),
            (
                r#"{"a":{"metadata":{}},"metadata":{"resourceVersion":"7"}}"#,
                r#"{"a":{"metadata":{}},"metadata":{"resourceVersion":"42"}}"#,
            ),
            (
                r#"{"metadata":{"resourceVersion":null}}"#,
                r#"{"metadata":{"resourceVersion":"42"}}"#,
            ),
            (
                r#"{"metadata":{"resourceVersion": 12 }}"#,
                r#"{"metadata":{"resourceVersion": "42" }}"#,
            ),
            (
                r#"{"metadata":{"resourceVersion":""}}"#,
                r#"{"metadata":{"resourceVersion":"42"}}"#,
            ),
            (
                r#"{"metadata":{"annotations":{"resourceVersion":"x"},"name":"a"}}"#,
                r#"{"metadata":{"resourceVersion":"42","annotations":{"resourceVersion":"x"},"name":"a"}}"#,
            ),
        ] {
            assert_eq!(spliced(json), expected);
        }
    }

    #[test]
    fn the_metadata_of_any_kind_is_read() {
        let encoded = Encoded::new(
            r#"{"spec":{"nodeName":"n1","x":[1,{"nodeName":2}]},"metadata":{"name":"a","namespace":"b","uid":"u","generation":3,
            "labels":{"k":"v"},"finalizers":null,"creationTimestamp":"2026-01-02T03:04:05Z","deletionTimestamp":null,
            "ownerReferences":[{"apiVersion":"apps/v1","kind":"ReplicaSet","name":"r","uid":"o","controller":true}],"managedFields":[{"fieldsV1":{"f:a":{}}}]}}"#,
        )
        .unwrap();
        let meta = &encoded.meta;
        assert_eq!(
            (
                meta.name.as_str(),
                meta.namespace.as_str(),
                &*meta.uid,
                meta.generation
            ),
            ("a", "b", "u", 3)
        );
        assert_eq!(meta.node.as_deref(), Some("n1"));
        assert_eq!(
            meta.controller().map(|owner| owner.name.as_str()),
            Some("r")
        );
        assert_eq!(meta.created.unwrap().to_string(), "2026-01-02T03:04:05Z");
        assert!(!meta.is_terminating());
        assert_eq!(
            Encoded::new(r#"{"metadata":{},"spec":{"nodeName":7}}"#)
                .unwrap()
                .meta
                .node,
            None
        );
        assert_eq!(
            Encoded::new(r#"{"metadata":{},"spec":"text"}"#)
                .unwrap()
                .meta
                .node,
            None
        );
    }

    #[test]
    fn malformed_or_too_deeply_nested_json_is_rejected() {
        let deep = |open: &str, close: &str| {
            format!(
                r#"{{"metadata":{{}},"spec":{}{}}}"#,
                open.repeat(10_000),
                close.repeat(10_000)
            )
        };
        for bad in [
            "",
            "null",
            "[]",
            "{",
            "{}",
            r#"{"metadata":null}"#,
            r#"{"metadata":[]}"#,
            r#"{"metadata":{},"metadata":{}}"#,
            r#"{"metadata":{"resourceVersion":"1","resourceVersion":"2"}}"#,
            r#"{"metadata":{"labels":{"a":1}}}"#,
            r#"{"metadata":{}} x"#,
            &deep("[", "]"),
            &deep(r#"{"a":"#, "}").replace(":}", ":1}"),
        ] {
            assert!(Encoded::new(bad).is_err(), "{}", &bad[..bad.len().min(60)]);
        }
        let deep = format!(
            r#"{{"metadata":{{"managedFields":{}{}}}}}"#,
            "[".repeat(10_000),
            "]".repeat(10_000)
        );
        assert!(Encoded::new(deep).is_err());
    }
}
