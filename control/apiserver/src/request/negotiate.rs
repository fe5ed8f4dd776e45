//! Content negotiation: chooses the format of a response from `Accept`, and the format of a request
//! body from `Content-Type`. Upstream: apiserver/pkg/endpoints/handlers/negotiation.

use http::HeaderMap;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE};

/// The serialization format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Encoding {
    /// `application/json`.
    #[default]
    Json,
    /// `application/yaml`.
    Yaml,
    /// `application/vnd.kubernetes.protobuf`.
    Protobuf,
}

/// The representation of an object or a list, which the `as` parameter of `Accept` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Shape {
    /// The object itself.
    #[default]
    Object,
    /// `meta.k8s.io/v1 Table`.
    Table,
    /// `meta.k8s.io/v1 PartialObjectMetadata`.
    Metadata,
    /// `meta.k8s.io/v1 PartialObjectMetadataList`.
    MetadataList,
    /// `apidiscovery.k8s.io/v2 APIGroupDiscoveryList`.
    Discovery,
    /// `apidiscovery.k8s.io/v2beta1 APIGroupDiscoveryList`, for older clients.
    DiscoveryBeta,
}

/// The format that was chosen for the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Accepted {
    pub encoding: Encoding,
    pub shape: Shape,
    /// Whether the client requested indented JSON.
    pub pretty: bool,
}

/// Further clauses of a header are ignored.
const MAX_CLAUSES: usize = 64;

/// One clause of an `Accept` header.
struct Clause<'a> {
    media: &'a str,
    r#as: &'a str,
    version: &'a str,
    group: &'a str,
    /// The parameter `q`, in thousandths.
    quality: u16,
}

fn clauses(header: &str) -> Vec<Clause<'_>> {
    let mut found: Vec<Clause<'_>> = header
        .split(',')
        .take(MAX_CLAUSES)
        .filter_map(|part| {
            let mut fields = part.split(';').map(str::trim);
            let media = fields.next().filter(|media| !media.is_empty())?;
            let mut clause = Clause {
                media,
                r#as: "",
                version: "",
                group: "",
                quality: 1000,
            };
            for field in fields {
                match field.split_once('=') {
                    Some(("as", value)) => clause.r#as = value,
                    Some(("v", value)) => clause.version = value,
                    Some(("g", value)) => clause.group = value,
                    Some(("q", value)) => {
                        let value: f32 = value.parse().unwrap_or(0.0);
                        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
                        let quality = (value.clamp(0.0, 1.0) * 1000.0) as u16;
                        clause.quality = quality;
                    }
                    _ => {}
                }
            }
            Some(clause)
        })
        .collect();
    found.sort_by_key(|clause| std::cmp::Reverse(clause.quality));
    found
}

/// Chooses the response's format. Returns `None` if none is acceptable, which the caller reports as
/// 406. `has_protobuf` says whether the objects themselves have a protobuf encoding.
#[must_use]
pub fn accept(
    headers: &HeaderMap,
    pretty: bool,
    has_protobuf: impl Fn() -> bool,
) -> Option<Accepted> {
    // A browser cannot set `Accept` on a WebSocket, so the web UI requests a Table by a
    // subprotocol.
    let protocols = headers.get(http::header::SEC_WEBSOCKET_PROTOCOL);
    if protocols.is_some_and(|list| list.as_bytes().starts_with(b"table.v1.caravel.dev")) {
        return Some(Accepted {
            shape: Shape::Table,
            ..Accepted::default()
        });
    }
    accept_if(headers, pretty, |encoding, shape| {
        (encoding, shape) != (Encoding::Protobuf, Shape::Object) || has_protobuf()
    })
}

/// Like [`accept`], but chooses among the formats for which `is_offered` is true.
#[must_use]
pub fn accept_if(
    headers: &HeaderMap,
    pretty: bool,
    is_offered: impl Fn(Encoding, Shape) -> bool,
) -> Option<Accepted> {
    let header = headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("*/*");
    if header.trim().is_empty() {
        return Some(Accepted {
            pretty,
            ..Accepted::default()
        });
    }
    clauses(header)
        .into_iter()
        .filter(|clause| clause.quality > 0)
        .find_map(|clause| {
            let encoding = match clause.media {
                "application/json" | "*/*" | "application/*" | "text/html" => Encoding::Json,
                "application/yaml" | "application/x-yaml" | "text/yaml" => Encoding::Yaml,
                caravel_protobuf::MEDIA_TYPE => Encoding::Protobuf,
                _ => return None,
            };
            let shape = match (clause.r#as, clause.group, clause.version) {
                ("", _, _) => Shape::Object,
                ("Table", "meta.k8s.io", "v1" | "v1beta1") => Shape::Table,
                ("PartialObjectMetadata", "meta.k8s.io", "v1" | "v1beta1") => Shape::Metadata,
                ("PartialObjectMetadataList", "meta.k8s.io", "v1" | "v1beta1") => {
                    Shape::MetadataList
                }
                ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => Shape::Discovery,
                ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2beta1") => Shape::DiscoveryBeta,
                _ => return None,
            };
            let encodable = encoding != Encoding::Protobuf
                || matches!(shape, Shape::Object | Shape::Metadata | Shape::MetadataList);
            (encodable && is_offered(encoding, shape)).then_some(Accepted {
                encoding,
                shape,
                pretty,
            })
        })
}

/// The encoding of a request body, from its `Content-Type`. A missing header means JSON.
///
/// # Errors
/// Returns the media type if it is not supported, which the caller reports as 415.
pub fn body_encoding(headers: &HeaderMap) -> Result<Encoding, String> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok(Encoding::Json);
    };
    let value = value.to_str().unwrap_or("?");
    match value
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
        .as_str()
    {
        "" | "application/json" => Ok(Encoding::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Ok(Encoding::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(Encoding::Protobuf),
        other => Err(other.to_owned()),
    }
}

/// Whether the client accepts gzip.
#[must_use]
pub fn takes_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .any(|value| {
            clauses(value)
                .iter()
                .any(|clause| clause.media.eq_ignore_ascii_case("gzip") && clause.quality > 0)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts() {
        // The objects in this test have no protobuf encoding, but their metadata always has one.
        let (pretty, has_protobuf) = (false, || false);
        for (header, want) in [
            ("", Some((Encoding::Json, Shape::Object))),
            ("*/*", Some((Encoding::Json, Shape::Object))),
            ("application/yaml", Some((Encoding::Yaml, Shape::Object))),
            ("application/vnd.kubernetes.protobuf", None),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                Some((Encoding::Json, Shape::Object)),
            ),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
                Some((Encoding::Json, Shape::Table)),
            ),
            (
                "application/json;as=Unknown;v=v1;g=meta.k8s.io,application/json",
                Some((Encoding::Json, Shape::Object)),
            ),
            (
                "application/json;q=0.5, application/yaml;q=0.9",
                Some((Encoding::Yaml, Shape::Object)),
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
                Some((Encoding::Protobuf, Shape::Metadata)),
            ),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io",
                None,
            ),
            ("text/plain", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, header.parse().unwrap());
            assert_eq!(
                accept(&headers, pretty, has_protobuf)
                    .map(|accepted| (accepted.encoding, accepted.shape)),
                want,
                "{header}"
            );
        }
    }
}
