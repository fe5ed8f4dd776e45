//! The list verb: the selected objects at one revision, with pagination. The response body is the
//! stored JSON of the objects, joined by commas.
//!
//! [`list`] serves one page in three steps:
//!
//! 1. `page_start` chooses the snapshot and the first key, from the query or its continue [`Token`].
//! 2. The matching objects are read. If more remain, the response gets a token for the next page.
//! 3. `respond_with_list` builds the response in the requested shape.
//!
//! Upstream: apiserver/pkg/registry/generic/registry/store.go (`ListPredicate`),
//! apiserver/pkg/storage/continue.go.

use crate::connection::body::Body;
use crate::conversion;
use crate::encoding::cost::encoding_cost;
use crate::encoding::list::{Item, List};
use crate::encoding::shape::Include;
use crate::endpoints::verbs::read::{Reader, parse_version};
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::negotiate::Shape;
use crate::request::offload;
use crate::request::options::refuse_invalid_options;
use crate::request::query::Query;
use crate::request::selection::Selection;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use caravel_api::{
    ApiError, FieldError, Key, KeyRange, Path, ResourceType, ResourceTypeRef, Revision,
};
use caravel_store::{Gone, Snapshot};
use http::Response;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const EXPIRED: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// The lifetime of a continue token. Each page issues a new token, so the whole list may take
/// longer than this if the client keeps paging.
const TOKEN_SECONDS: i64 = 300;
/// The most bytes of a key that a token holds, because the token must fit in a URL. A key can be
/// longer only if its kind does not limit the length of names, as with Roles.
const MAX_START: usize = 1024;
/// The `rv` of a token that continues at the current revision.
const CURRENT_REVISION: i64 = -1;

/// A continue token: the position of the next page, and the revision `rv` at which to read it.
/// `v` is the version of the token's format.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
struct Token {
    v: String,
    rv: i64,
    #[serde(flatten)]
    position: Position,
    /// When the token expires, in Unix seconds. Earlier releases issue tokens without it.
    #[serde(default)]
    expires: Option<i64>,
    /// The number of objects from `position` on, so that later pages need not count them again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remaining: Option<usize>,
}

/// The first object of the next page.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
struct Position {
    /// The object's key, without the kind's prefix, and truncated to `MAX_START` bytes.
    start: String,
    /// The object's revision, if `start` was truncated. It identifies the object, because no other
    /// object has the same revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
}

impl Position {
    fn new(key: &str, revision: Revision) -> Self {
        Self {
            start: key[..key.floor_char_boundary(MAX_START)].to_owned(),
            revision: (key.len() > MAX_START).then_some(revision),
        }
    }

    /// If `start` was truncated, advances `range` from `start` to the object with `revision`. If
    /// that object has changed since the token was issued, the list may repeat objects, but omits
    /// none.
    fn seek(&self, snapshot: &Snapshot, range: KeyRange) -> KeyRange {
        let found = self.revision.and_then(|revision| {
            snapshot
                .list(&range)
                .take_while(|entry| entry.key.starts_with(range.start.as_str()))
                .find(|entry| entry.revision == revision)
        });
        match found {
            Some(entry) => range.from_start(entry.key.clone()),
            None => range,
        }
    }
}

impl Token {
    fn has_expired(&self, now: i64) -> bool {
        self.expires.is_some_and(|expires| now > expires)
    }

    fn write(revision: i64, position: Position, remaining: Option<usize>) -> String {
        let token = Self {
            v: "meta.k8s.io/v1".to_owned(),
            rv: revision,
            position,
            expires: Some(caravel_api::time::now().as_second() + TOKEN_SECONDS),
            remaining,
        };
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
    }

    fn read(text: &str) -> Result<Self, ApiError> {
        let bad = |why: &str| ApiError::bad_request(format!("continue key is not valid: {why}"));
        let bytes = URL_SAFE_NO_PAD
            .decode(text.trim_end_matches('='))
            .map_err(|error| bad(&error.to_string()))?;
        let token: Self =
            serde_json::from_slice(&bytes).map_err(|error| bad(&error.to_string()))?;
        if token.v != "meta.k8s.io/v1" {
            return Err(bad("server does not recognize this encoded version"));
        }
        if token.rv == 0 {
            return Err(bad("incorrect encoded start resourceVersion"));
        }
        Ok(token)
    }
}

/// Serves a list.
pub(crate) async fn list(
    reader: &Reader,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
) -> Result<Response<Body>, ApiError> {
    let selection = Selection::of(resource_type, context)?;
    let full_range = selection.range(&context.info.namespace);
    let limit = limit(&context.query)?.unwrap_or(usize::MAX);
    let Start {
        snapshot,
        range,
        remaining,
    } = page_start(reader, context, resource_type, &full_range).await?;
    // Have the store keep this kind's next changes, for further pages or a watch.
    reader.store.record_list(full_range.start.kind_prefix());
    // Read one object more than the limit. If it exists, the next page begins with it.
    let mut found = selection
        .find(&snapshot, &range, limit.saturating_add(1))
        .await;
    let next = if found.len() > limit {
        found.pop()
    } else {
        None
    };
    let mut meta = Map::new();
    meta.insert(
        "resourceVersion".to_owned(),
        snapshot.revision().to_string().into(),
    );
    if let Some(next) = next {
        // Keep the snapshot for the next page. Its memory is charged to the client (the *holder*).
        reader
            .pagination_snapshots
            .keep(context.holder(), resource_type, &snapshot);
        let start = next
            .key
            .strip_prefix(resource_type.prefix(None).start.as_str())
            .unwrap_or(&next.key);
        // The remaining objects are counted only without a selector, and only on the first page.
        // Later pages subtract from the count in their token.
        let remaining = selection.is_everything().then(|| {
            let total = remaining.unwrap_or_else(|| snapshot.count(&range));
            total.saturating_sub(found.len())
        });
        let revision = i64::try_from(snapshot.revision().0).unwrap_or(i64::MAX);
        meta.insert(
            "continue".to_owned(),
            Token::write(revision, Position::new(start, next.revision), remaining).into(),
        );
        if let Some(remaining) = remaining {
            meta.insert("remainingItemCount".to_owned(), remaining.into());
        }
    }
    let costs = found
        .iter()
        .map(|entry| encoding_cost(resource_type, context.accepted, entry));
    // Move the request off the async workers if the response is costly to encode.
    offload::reserve(costs.sum()).await;
    // The objects of a kind with a conversion webhook are converted, and then filtered again.
    if conversion::has_webhook(resource_type) {
        let stored = found.into_iter().map(|entry| entry.json.clone()).collect();
        let mut objects =
            conversion::all_from_storage(&reader.converter, resource_type, stored).await?;
        objects.retain(|object| selection.matches_converted(object));
        let items = objects.into_iter().map(Item::from).collect();
        return respond_with_list(context, resource_type, items, Value::Object(meta));
    }
    let items = found.iter().map(|entry| Item::stored(resource_type, entry));
    respond_with_list(context, resource_type, items.collect(), Value::Object(meta))
}

fn respond_with_list(
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    items: Vec<Item>,
    meta: Value,
) -> Result<Response<Body>, ApiError> {
    let list = match context.accepted.shape {
        Shape::Table => {
            let include = Include::parse(context.query.get("includeObject"))?;
            List::table(resource_type, meta, items, include)
        }
        Shape::Metadata | Shape::MetadataList => List::metadata(meta, items),
        _ => {
            let built_in = resource_type
                .custom
                .is_none()
                .then_some(&*resource_type.kind);
            List::objects(
                &resource_type.api_version(),
                &resource_type.list_kind(),
                meta,
                items,
                built_in,
            )
        }
    };
    list.respond(context)
}

fn limit(query: &Query) -> Result<Option<usize>, ApiError> {
    let limit = query.number("limit").map_err(|text| {
        ApiError::bad_request(format!(
            "strconv.ParseInt: parsing {text:?}: invalid syntax"
        ))
    })?;
    Ok(limit
        .and_then(|limit| usize::try_from(limit).ok())
        .filter(|limit| *limit > 0))
}

/// Where a page begins.
struct Start {
    snapshot: Snapshot,
    range: KeyRange,
    /// The number of objects in `range`, if the previous page counted them.
    remaining: Option<usize>,
}

/// Chooses the snapshot and the range of a page from `resourceVersion`, `resourceVersionMatch` and `continue`.
async fn page_start(
    reader: &Reader,
    context: &RequestContext,
    resource_type: &ResourceType,
    full_range: &KeyRange,
) -> Result<Start, ApiError> {
    let query = &context.query;
    let version = query.text("resourceVersion");
    let version_match = query.text("resourceVersionMatch");
    let token = query.text("continue");
    validate(version, version_match, token)?;
    if let Some(token) = token {
        let token = Token::read(token)?;
        if version.is_some_and(|version| version != "0") {
            return Err(ApiError::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        let start = Key::from(format!(
            "{}{}",
            resource_type.prefix(None).start,
            token.position.start
        ));
        if !full_range.contains(&start) {
            return Err(ApiError::bad_request(
                "continue key is not valid: it does not belong to this list",
            ));
        }
        let range = full_range.from_start(start);
        // Such a token comes from a 410 error (see `expired`), and continues at the current
        // revision.
        if token.rv < 0 {
            let snapshot = freshness::current(&reader.store).await?;
            return Ok(Start {
                range: token.position.seek(&snapshot, range),
                snapshot,
                remaining: None,
            });
        }
        let revision = Revision(token.rv.unsigned_abs());
        let gone = || expired(token.position.clone());
        if token.has_expired(caravel_api::time::now().as_second()) {
            return Err(gone());
        }
        let snapshot = snapshot_at(reader, resource_type, revision, gone).await?;
        return Ok(Start {
            range: token.position.seek(&snapshot, range),
            snapshot,
            remaining: token.remaining,
        });
    }
    // There is no token, so this is the first page.
    let snapshot = match version {
        // The snapshot has every write that any server has acknowledged.
        None => freshness::current(&reader.store).await?,
        // Any revision will do, so use whatever this server has.
        Some("0") => reader.store.snapshot(),
        Some(text) => {
            let revision: Revision = parse_version(text)?;
            // As in Kubernetes, a `limit` without `resourceVersionMatch` implies `Exact`.
            let exact = version_match == Some("Exact")
                || (version_match.is_none()
                    && query.number("limit").ok().flatten().unwrap_or(0) > 0);
            if exact {
                let gone = || {
                    ApiError::gone(format!(
                        "The resourceVersion for the provided list is too old. ({revision})"
                    ))
                };
                snapshot_at(reader, resource_type, revision, gone).await?
            } else {
                freshness::at_least(&reader.store, revision).await?
            }
        }
    };
    Ok(Start {
        snapshot,
        range: full_range.clone(),
        remaining: None,
    })
}

fn validate(
    version: Option<&str>,
    version_match: Option<&str>,
    token: Option<&str>,
) -> Result<(), ApiError> {
    let path = Path::new("resourceVersionMatch");
    let Some(version_match) = version_match else {
        return Ok(());
    };
    let mut errors = Vec::new();
    if token.is_some() {
        errors.push(FieldError::forbidden(
            &path,
            "resourceVersionMatch is forbidden when continue is provided",
        ));
    }
    if version.is_none() {
        errors.push(FieldError::forbidden(
            &path,
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        ));
    }
    if !matches!(version_match, "Exact" | "NotOlderThan") {
        errors.push(FieldError::not_supported(
            &path,
            version_match,
            &["Exact", "NotOlderThan"],
        ));
    }
    if version_match == "Exact" && version == Some("0") {
        errors.push(FieldError::forbidden(
            &path,
            "resourceVersionMatch \"Exact\" is forbidden for resourceVersion \"0\"",
        ));
    }
    refuse_invalid_options("ListOptions", errors)
}

/// The 410 for an expired token. It has a new token, with which the client can get the rest at the current revision.
fn expired(position: Position) -> ApiError {
    ApiError {
        continue_at: Some(Token::write(CURRENT_REVISION, position, None)),
        ..ApiError::gone(EXPIRED)
    }
}

/// The most bytes of deleted objects in a gRPC response. With warnings and framing, the response
/// then stays below gRPC's default limit of 4 MiB.
const MAX_DELETED_OVER_GRPC: usize = 3 << 20;

/// Builds the response to a `deletecollection`, which lists the deleted objects. For a gRPC call,
/// it lists only the objects that fit, and counts the others.
pub(crate) fn deleted(
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    revision: Revision,
    mut objects: Vec<Bytes>,
) -> Result<Response<Body>, ApiError> {
    let mut metadata = json!({ "resourceVersion": revision.to_string() });
    if context.is_from_grpc {
        let (count, mut size) = (objects.len(), 0);
        objects.retain(|object| {
            size += object.len();
            size <= MAX_DELETED_OVER_GRPC
        });
        metadata["remainingItemCount"] = json!(count - objects.len());
    }
    respond_with_list(
        context,
        resource_type,
        objects.into_iter().map(Item::from).collect(),
        metadata,
    )
}

/// The objects of one kind at exactly `revision`, even if another server served the previous page.
///
/// # Errors
/// 504 if this server does not reach `revision` in time; `gone` if its history no longer goes back that far.
async fn snapshot_at(
    reader: &Reader,
    resource_type: &ResourceType,
    revision: Revision,
    gone: impl FnOnce() -> ApiError,
) -> Result<Snapshot, ApiError> {
    if let Some(kept) = reader.pagination_snapshots.at(resource_type, revision) {
        return Ok(kept);
    }
    freshness::at_least(&reader.store, revision).await?;
    // Reconstructing a past revision is costly, so move the request off the async workers.
    offload::reserve(offload::MEDIUM).await;
    let past = reader
        .store
        .past(&resource_type.prefix(None).start, revision);
    past.map_err(|Gone| gone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_expires() {
        let position = Position::new("default/a", Revision(3));
        let text = Token::write(7, position.clone(), None);
        let (token, now) = (
            Token::read(&text).unwrap(),
            caravel_api::time::now().as_second(),
        );
        assert_eq!((token.rv, &*token.position.start), (7, "default/a"));
        assert!(!token.has_expired(now) && token.has_expired(now + 301));
        for bad in ["???", &Token::write(0, position, None)] {
            assert_eq!(Token::read(bad).unwrap_err().code, 400, "{bad}");
        }
    }
}
