//! Encodes a list response in JSON, YAML, protobuf or gRPC. The response is produced in parts: the
//! bytes before the items, one or more batches of items, and the bytes after the items.
//!
//! ```text
//! head    {"kind":"PodList","apiVersion":"v1","metadata":{},"items":[
//! items   {"metadata":{"name":"a"}},{"metadata":{"name":"b"}}
//! tail    ]}
//! ```

use std::borrow::Cow;

use caravel_api::ApiError;
use caravel_codec::splice;
use caravel_rpc::cluster::v1::ListObjectsResponse;
use caravel_store::Serialization;
use prost::Message as _;
use serde_json::{Map, Value, json};

use super::item::{Item, ItemShape};
use crate::encoding::cached::Cacheable;
use crate::encoding::indent::{indent, indent_at};

pub(crate) const GRPC: &str = "application/grpc";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    Pretty,
    Yaml,
    Protobuf,
    /// A `ListObjectsResponse` after gRPC's five-byte length prefix.
    Grpc,
}

impl Format {
    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Json | Self::Pretty => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => caravel_protobuf::MEDIA_TYPE,
            Self::Grpc => GRPC,
        }
    }

    /// Whether the length of the encoded items precedes them.
    pub(super) fn needs_length(self) -> bool {
        matches!(self, Self::Protobuf | Self::Grpc)
    }
}

pub(super) struct Encoder {
    pub format: Format,
    pub api_version: String,
    pub kind: String,
    pub metadata: Value,
    /// The list's JSON without its items and the closing brace.
    pub json_before_items: String,
    /// `items`, or `rows` in a Table.
    pub items_field: &'static str,
    /// The shape of an item in a JSON list: whole, without `apiVersion` and `kind` (`WithoutType`,
    /// as for a built-in kind), metadata only, or a Table row.
    pub shape: ItemShape,
}

impl Encoder {
    /// Returns the bytes before and after the items. The list must have at least one item. `length`
    /// is the items' encoded length, if the format needs it.
    pub(super) fn head_and_tail(&self, length: usize) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
        let opening =
            || format!(r#"{},"{}":["#, self.json_before_items, self.items_field).into_bytes();
        match self.format {
            Format::Json => Ok((opening(), b"]}\n".to_vec())),
            Format::Pretty => Ok((indent(&opening()), b"\n  ]\n}".to_vec())),
            Format::Yaml => self.yaml_head_and_tail(),
            Format::Protobuf => {
                let list = protobuf_encoder(&self.api_version, &self.kind)?;
                let head = list.head(self.metadata.to_string().as_bytes(), length);
                Ok((head.map_err(ApiError::internal)?, Vec::new()))
            }
            Format::Grpc => self.grpc_head_and_tail(length),
        }
    }

    /// The keys of a YAML response are sorted, so the list's other fields are split into those that
    /// sort before the items' field and those that sort after it.
    fn yaml_head_and_tail(&self) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
        let members: Map<String, Value> =
            serde_json::from_str(&format!("{}}}", self.json_before_items))
                .map_err(ApiError::internal)?;
        let (before, after): (Map<_, _>, Map<_, _>) = members
            .into_iter()
            .partition(|(name, _)| name.as_str() < self.items_field);
        let text = |members: Map<String, Value>| {
            if members.is_empty() {
                String::new()
            } else {
                caravel_yaml::to_string(&members.into())
            }
        };
        Ok((
            format!("{}{}:\n", text(before), self.items_field).into(),
            text(after).into(),
        ))
    }

    fn grpc_head_and_tail(&self, length: usize) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
        let metadata = |name: &str| self.metadata[name].as_str().unwrap_or_default().to_owned();
        // The items come first. Protobuf allows fields in any order, so the message's other fields
        // are encoded as a message without objects, and appended to the items.
        let tail = ListObjectsResponse {
            objects: Vec::new(),
            api_version: self.api_version.clone(),
            kind: self.kind.clone(),
            resource_version: metadata("resourceVersion"),
            r#continue: metadata("continue"),
            continue_token: metadata("continue"),
            remaining_item_count: self.metadata["remainingItemCount"].as_i64(),
        }
        .encode_to_vec();
        let length = u32::try_from(length + tail.len())
            .map_err(|_| ApiError::too_large("the response is larger than 4 GiB; list in pages"))?;
        // gRPC's prefix is a zero byte, which means "not compressed", and the message's length.
        Ok(([&[0][..], &length.to_be_bytes()].concat(), tail))
    }

    /// Encodes a batch of items. `is_first` says whether the batch begins the list.
    pub(super) fn items(&self, items: &[Item], is_first: bool) -> Result<Vec<u8>, ApiError> {
        // Only JSON and YAML need `apiVersion` and `kind` stripped from an item. Protobuf and gRPC
        // start from the whole object: protobuf omits those fields itself, and gRPC sends them.
        let shape = match &self.shape {
            ItemShape::WithoutType(_) if self.format.needs_length() => &ItemShape::Whole,
            shape => shape,
        };
        let protobuf_list = (self.format == Format::Protobuf)
            .then(|| protobuf_encoder(&self.api_version, &self.kind));
        let protobuf_list = protobuf_list.transpose()?;
        let mut out = Vec::with_capacity(self.cached_length(items).unwrap_or(0));
        for (index, item) in items.iter().enumerate() {
            // The object's cached protobuf document contains the encoded item, so copy that part.
            if let Some(document) = self.protobuf_cache(item).and_then(Cacheable::protobuf) {
                let item = caravel_protobuf::List::item_of(&document);
                out.extend_from_slice(item.map_err(ApiError::internal)?);
                continue;
            }
            let json = item.shown(shape)?;
            if let Some(list) = &protobuf_list {
                list.push(&mut out, &json).map_err(ApiError::internal)?;
                continue;
            }
            let begins_list = is_first && index == 0;
            let separator = |text: &'static [u8]| if begins_list { &[][..] } else { text };
            match self.format {
                // Field 1 of `ListObjectsResponse` is `objects`.
                Format::Grpc => push_field(
                    &mut out,
                    1,
                    &ensure_type_meta(&json, &self.api_version, &self.kind),
                ),
                Format::Yaml => {
                    // Each item is written as a sequence of one, so that it begins with `- `.
                    let value: Value = serde_json::from_slice(&json).map_err(ApiError::internal)?;
                    out.extend_from_slice(caravel_yaml::to_string(&vec![value].into()).as_bytes());
                }
                Format::Pretty => {
                    out.extend_from_slice(separator(b",\n    "));
                    out.extend_from_slice(&indent_at(&json, 2));
                }
                // The format is compact JSON.
                _ => {
                    out.extend_from_slice(separator(b","));
                    out.extend_from_slice(&json);
                }
            }
        }
        Ok(out)
    }

    /// The store's cache of the item's encodings, if this is a protobuf list of a built-in kind.
    /// Such a list has the shape `WithoutType`, unless the client wants only metadata or a Table.
    fn protobuf_cache<'a>(&self, item: &'a Item) -> Option<&'a Cacheable> {
        let applies =
            self.format == Format::Protobuf && matches!(self.shape, ItemShape::WithoutType(_));
        item.cacheable.as_ref().filter(|_| applies)
    }

    /// The length of the encoded `items`, if all of them are cached.
    pub(super) fn cached_length(&self, items: &[Item]) -> Option<usize> {
        let length = |item| {
            let document = self
                .protobuf_cache(item)?
                .without_encoding(Serialization::Protobuf)?;
            Some(caravel_protobuf::List::item_of(&document).ok()?.len())
        };
        items.iter().map(length).sum()
    }

    /// The CPU cost of encoding `items`. One unit is the time to decode one byte of JSON. The
    /// divisors estimate how much cheaper it is to copy cached or stored bytes.
    pub(super) fn cost(&self, items: &[Item]) -> usize {
        if let Some(length) = self.cached_length(items) {
            return length / 256;
        }
        let decodes = self.format == Format::Yaml || matches!(self.shape, ItemShape::Row(..));
        let cost = |item: &Item| {
            if decodes || !item.is_as_stored() {
                item.json.len()
            } else {
                item.json.len() / 8
            }
        };
        items.iter().map(cost).sum()
    }
}

/// The protobuf encoder for a kind of list. It fails if that kind has no protobuf form.
pub(super) fn protobuf_encoder<'a>(
    api_version: &'a str,
    list_kind: &'a str,
) -> Result<caravel_protobuf::List<'a>, ApiError> {
    let kind = list_kind.strip_suffix("List").unwrap_or_default();
    caravel_protobuf::List::new(api_version, kind).map_err(ApiError::internal)
}

/// Appends a length-delimited protobuf field.
fn push_field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    // The tag has the wire type 2. The length follows as a varint.
    out.push(number << 3 | 2);
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(length.to_le_bytes()[0] | 0x80);
        length >>= 7;
    }
    out.push(length.to_le_bytes()[0]);
    out.extend_from_slice(bytes);
}

/// Adds `apiVersion` and `kind` to an item that lacks them, because over gRPC every object must
/// have them. An item that already has a `kind` is returned unchanged.
pub(crate) fn ensure_type_meta<'a>(
    item: &'a [u8],
    api_version: &str,
    list_kind: &str,
) -> Cow<'a, [u8]> {
    match (item.strip_prefix(b"{"), list_kind.strip_suffix("List")) {
        (Some(members), Some(kind))
            if members != b"}" && splice::find(item, &["kind"]).is_none() =>
        {
            let start = format!(
                r#"{{"apiVersion":{},"kind":{},"#,
                json!(api_version),
                json!(kind)
            );
            [start.as_bytes(), members].concat().into()
        }
        _ => item.into(),
    }
}
