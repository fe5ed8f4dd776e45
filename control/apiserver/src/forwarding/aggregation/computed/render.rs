//! Renders the response of a built-in metrics API in the form that the client accepts: objects, a
//! Table, or metadata only.
//!
//! A `ComputedResponse` holds the API's result. Its flag `list` tells a list from a single object.
//! Each item has an object's JSON, without `kind` and `apiVersion`, and the cells of its Table row.

use super::ComputedResponse;
use crate::connection::body::Body;
use crate::encoding::list::List;
use crate::encoding::respond;
use crate::encoding::shape::{self, Include};
use crate::request::context::RequestContext;
use crate::request::negotiate::Shape;
use bytes::Bytes;
use caravel_api::{ApiError, table::Column};
use http::{Response, StatusCode};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

pub(super) fn as_table(context: &RequestContext) -> bool {
    context.accepted.shape == Shape::Table
}

/// Encodes the response in the form that the request's `Accept` header selected. If the response
/// is not available in that form, the whole objects are sent.
pub(super) fn show(
    context: &RequestContext,
    response: ComputedResponse,
) -> Result<Response<Body>, ApiError> {
    let api_version = format!("{}/{}", context.info.group, context.info.version);
    let ok = |json: Bytes| Ok(respond::document(StatusCode::OK, json, context.accepted));
    let list_metadata = json!({});
    match context.accepted.shape {
        // A Table needs columns. The exception is an empty list, which gives a Table without
        // columns, as metrics-server does.
        Shape::Table if !response.columns.is_empty() || response.items.is_empty() => {
            let include = Include::parse(context.query.get("includeObject"))?;
            return ok(table(response, &api_version, include)?);
        }
        Shape::Metadata if !response.list => {
            return ok(shape::metadata(&single_object(response)?)?);
        }
        Shape::Metadata | Shape::MetadataList if response.list => {
            let objects = response
                .items
                .into_iter()
                .map(|item| Bytes::from(item.object).into());
            return List::metadata(list_metadata, objects.collect()).respond(context);
        }
        _ => {}
    }
    // The remaining cases send whole objects: either a single one, or a list.
    if !response.list {
        let kind = response.kind;
        return ok(with_type_meta(
            &single_object(response)?,
            kind,
            &api_version,
        ));
    }
    let objects = response
        .items
        .into_iter()
        .map(|item| Bytes::from(item.object).into());
    let built_in_item_kind = None;
    List::objects(
        &api_version,
        response.kind,
        list_metadata,
        objects.collect(),
        built_in_item_kind,
    )
    .respond(context)
}

fn single_object(response: ComputedResponse) -> Result<Vec<u8>, ApiError> {
    let item = response.items.into_iter().next();
    item.map(|item| item.object)
        .ok_or_else(|| ApiError::internal("the response has no object"))
}

/// Inserts `kind` and `apiVersion` at the start of an object's JSON, so that `{"a":1}` becomes
/// `{"kind":"K","apiVersion":"g/v1","a":1}`.
fn with_type_meta(object: &[u8], kind: &str, api_version: &str) -> Bytes {
    let mut out = format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\"").into_bytes();
    // Skip the object's opening brace, and keep its closing brace.
    let members = object.get(1..).unwrap_or(b"}");
    if members != b"}" {
        out.push(b',');
    }
    out.extend_from_slice(members);
    out.into()
}

/// Builds a Table with one row for each item. `include` says how much of its object a row carries.
fn table(
    response: ComputedResponse,
    api_version: &str,
    include: Include,
) -> Result<Bytes, ApiError> {
    let columns: Vec<Value> = if response.items.is_empty() {
        Vec::new()
    } else {
        response.columns.iter().map(Column::definition).collect()
    };
    let kind = response.kind.strip_suffix("List").unwrap_or(response.kind);
    let raw = |json: Bytes| -> Result<Box<RawValue>, ApiError> {
        let text = String::from_utf8(json.into()).map_err(ApiError::internal)?;
        RawValue::from_string(text).map_err(ApiError::internal)
    };
    let rows = response.items.into_iter().map(|item| {
        let object = match include {
            Include::None => to_raw_value(&Value::Null).map_err(ApiError::internal)?,
            Include::Metadata => raw(shape::metadata(&item.object)?)?,
            Include::Object => raw(with_type_meta(&item.object, kind, api_version))?,
        };
        Ok(TableRow {
            cells: item.cells,
            object,
        })
    });
    let table = Table {
        kind: "Table",
        api_version: "meta.k8s.io/v1",
        metadata: json!({}),
        column_definitions: columns,
        rows: rows.collect::<Result<_, ApiError>>()?,
    };
    let bytes = serde_json::to_vec(&table).map_err(ApiError::internal)?;
    Ok(bytes.into())
}

#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct Table {
    kind: &'static str,
    api_version: &'static str,
    metadata: Value,
    column_definitions: Vec<Value>,
    rows: Vec<TableRow>,
}

/// One row of a Table.
#[derive(serde::Serialize)]
struct TableRow {
    cells: Vec<Value>,
    object: Box<RawValue>,
}
