//! The get verb: serves one object from its stored JSON.
//!
//! Without a resourceVersion the read is linearizable on every server. With a resourceVersion, the
//! object is at least that new. With the resourceVersion `0`, the object is whatever this server
//! has. Upstream: apiserver/pkg/storage/cacher.go, Get.

use crate::connection::body::Body;
use crate::conversion;
use crate::conversion::Converter;
use crate::encoding::cached::Cacheable;
use crate::encoding::cost::encoding_cost;
use crate::encoding::respond;
use crate::encoding::shape::{self, Include};
use crate::endpoints::pages::PaginationSnapshots;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::negotiate::{Encoding, Shape};
use crate::request::offload;
use crate::request::target::Target;
use caravel_api::{ApiError, Revision};
use caravel_store::{Snapshot, Store};
use http::{Response, StatusCode};
use std::sync::Arc;

/// The inputs of get and list.
pub(crate) struct Reader {
    pub store: Store,
    pub converter: Arc<Converter>,
    /// The snapshots from which paginated lists continue.
    pub pagination_snapshots: Arc<PaginationSnapshots>,
}

/// Serves a get. `target.version` is the kind in the requested API version. `context.accepted` has
/// the requested encoding and *shape*, such as the plain object or a Table.
pub(crate) async fn get(
    reader: &Reader,
    context: &RequestContext,
    target: &Target,
) -> Result<Response<Body>, ApiError> {
    let snapshot = snapshot(&reader.store, context).await?;
    let entry = snapshot
        .entry(&target.key())
        .ok_or_else(|| ApiError::not_found(&target.resource_type, &target.name))?;
    // A large object must first wait for a permit to do CPU-heavy work.
    offload::reserve(encoding_cost(&target.version, context.accepted, &entry)).await;
    let include = Include::parse(context.query.get("includeObject"))?;
    // The encodings of a built-in object are cached if it is requested in its storage version.
    let cacheable = Cacheable::new(&target.version, &entry);
    if (context.accepted.encoding, context.accepted.shape) == (Encoding::Protobuf, Shape::Object)
        && let Some(document) = cacheable.as_ref().and_then(Cacheable::protobuf)
    {
        return Ok(respond::plain(
            StatusCode::OK,
            caravel_protobuf::MEDIA_TYPE,
            document,
        ));
    }
    let json = if let Some(cacheable) = cacheable {
        cacheable.json()
    } else {
        let json = conversion::from_storage(&reader.converter, &target.version, entry.json.clone())
            .await?;
        shape::to_version(&target.version, json, entry.revision)?
    };
    let json = shape::convert_object(&target.version, json, context.accepted.shape, include)?;
    Ok(respond::document(StatusCode::OK, json, context.accepted))
}

/// A snapshot that is as recent as the request's `resourceVersion` requires.
pub(crate) async fn snapshot(
    store: &Store,
    context: &RequestContext,
) -> Result<Snapshot, ApiError> {
    match context.query.text("resourceVersion") {
        None => freshness::current(store).await,
        Some("0") => Ok(store.snapshot()),
        Some(text) => freshness::at_least(store, parse_version(text)?).await,
    }
}

/// Parses a `resourceVersion`.
pub(crate) fn parse_version(text: &str) -> Result<Revision, ApiError> {
    text.parse().map_err(|_| {
        ApiError::bad_request(format!(
            "Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}
