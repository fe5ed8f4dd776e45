//! List responses. In JSON the stored bytes are joined without being parsed.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_codec::splice;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;

use crate::connection::body::{Body, Listing};
use crate::encoding::respond;
use crate::request::negotiate::{Accepted, Encoding};

/// Protobuf items are gathered in buffers of about this size, which are freed as they are sent.
const CHUNK: usize = 256 * 1024;

/// A list whose items are whole JSON objects.
pub(crate) struct List<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub metadata: &'a Value,
    pub items: Vec<Bytes>,
    /// The kind of the items, where it is built in. As upstream's, such items omit `apiVersion` and `kind`.
    pub built_in: Option<&'a str>,
}

impl List<'_> {
    pub(crate) fn respond(self, accepted: Accepted) -> Result<Response<Body>, ApiError> {
        let (media_type, listing) = match accepted.encoding {
            Encoding::Json if !accepted.pretty => ("application/json", self.json()),
            Encoding::Protobuf if self.built_in.is_some() => {
                let listing = self.protobuf().map_err(ApiError::internal)?;
                (caravel_protobuf::MEDIA_TYPE, listing)
            }
            _ => {
                return Ok(respond::document(
                    StatusCode::OK,
                    self.json().into_bytes(),
                    accepted,
                ));
            }
        };
        Ok(respond::stream(
            StatusCode::OK,
            media_type,
            listing.boxed_unsync(),
        ))
    }

    fn json(self) -> Listing {
        let Self {
            api_version,
            kind,
            metadata,
            ..
        } = self;
        let mut parts = Vec::with_capacity(self.items.len() * 2 + 2);
        let head = format!(
            r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{metadata},"items":["#
        );
        parts.push(Bytes::from(head));
        let type_meta = self
            .built_in
            .map(|kind| format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","#));
        for (index, item) in self.items.into_iter().enumerate() {
            let comma = usize::from(index == 0);
            match &type_meta {
                Some(prefix) if item.starts_with(prefix.as_bytes()) => {
                    parts.extend([
                        Bytes::from_static(&b",{"[comma..]),
                        item.slice(prefix.len()..),
                    ]);
                }
                Some(_) => {
                    parts.push(Bytes::from_static(&b","[comma..]));
                    push_without_type_meta(&mut parts, item);
                }
                None => parts.extend([Bytes::from_static(&b","[comma..]), item]),
            }
        }
        parts.push(Bytes::from_static(b"]}\n"));
        Listing::new(parts)
    }

    fn protobuf(&self) -> Result<Listing, caravel_protobuf::Error> {
        let list =
            caravel_protobuf::List::new(self.api_version, self.built_in.unwrap_or_default())?;
        let (mut parts, mut chunk) = (vec![Bytes::new()], Vec::new());
        for item in &self.items {
            list.push(&mut chunk, item)?;
            if chunk.len() >= CHUNK {
                parts.push(Bytes::copy_from_slice(&chunk));
                chunk.clear();
            }
        }
        parts.push(chunk.into());
        let length = parts.iter().map(Bytes::len).sum();
        parts[0] = list
            .head(self.metadata.to_string().as_bytes(), length)?
            .into();
        Ok(Listing::new(parts))
    }
}

/// For objects with members between the two, such as a ConfigMap's `data`. The parts share the stored bytes.
fn push_without_type_meta(parts: &mut Vec<Bytes>, item: Bytes) {
    let mut spans: Vec<_> = ["apiVersion", "kind"]
        .into_iter()
        .filter_map(|name| splice::span(&item, &[name]))
        .collect();
    spans.sort_by_key(|span| span.start);
    let mut from = 0;
    for mut span in spans {
        // Two leading members claim the same comma; the next one goes instead.
        if span.start < from {
            span = from..span.end + usize::from(item.get(span.end) == Some(&b','));
        }
        parts.push(item.slice(from..span.start));
        from = span.end;
    }
    parts.push(item.slice(from..));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_built_in_items_lose_their_type() {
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
            for (built_in, expected) in [(Some("K"), expected), (None, whole)] {
                let items = vec![Bytes::from(item); 2];
                let list = List {
                    api_version: "v1",
                    kind: "KList",
                    metadata: &json!({}),
                    items,
                    built_in,
                };
                let sent: Value = serde_json::from_slice(&list.json().into_bytes()).unwrap();
                assert_eq!(sent["items"], json!([expected, expected]), "{item}");
            }
        }
    }
}
