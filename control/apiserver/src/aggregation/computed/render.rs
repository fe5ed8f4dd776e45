//! Renders the response of a computed API in the form that the client accepts: objects, a Table, or metadata only.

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

pub(super) fn show(
    context: &RequestContext,
    answer: ComputedResponse,
) -> Result<Response<Body>, ApiError> {
    let api_version = format!("{}/{}", context.info.group, context.info.version);
    let ok = |json: Bytes| Ok(respond::document(StatusCode::OK, json, context.accepted));
    match context.accepted.shape {
        // Without rows there are no columns either, as metrics-server has it.
        Shape::Table if !answer.columns.is_empty() || answer.items.is_empty() => {
            let include = Include::parse(context.query.get("includeObject"))?;
            return ok(table(answer, &api_version, include)?);
        }
        Shape::Metadata if !answer.list => return ok(shape::metadata(&only(answer)?)?),
        Shape::Metadata | Shape::MetadataList if answer.list => {
            let objects = answer
                .items
                .into_iter()
                .map(|item| Bytes::from(item.object).into());
            return List::metadata(json!({}), objects.collect()).respond(context);
        }
        _ => {}
    }
    if !answer.list {
        let kind = answer.kind;
        return ok(named(&only(answer)?, kind, &api_version));
    }
    let objects = answer
        .items
        .into_iter()
        .map(|item| Bytes::from(item.object).into());
    List::objects(
        &api_version,
        answer.kind,
        json!({}),
        objects.collect(),
        None,
    )
    .respond(context)
}

fn only(answer: ComputedResponse) -> Result<Vec<u8>, ApiError> {
    let item = answer.items.into_iter().next();
    item.map(|item| item.object)
        .ok_or_else(|| ApiError::internal("the response has no object"))
}

/// An object with its kind before the rest.
fn named(object: &[u8], kind: &str, api_version: &str) -> Bytes {
    let mut out = format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\"").into_bytes();
    let members = object.get(1..).unwrap_or(b"}");
    if members != b"}" {
        out.push(b',');
    }
    out.extend_from_slice(members);
    out.into()
}

fn table(answer: ComputedResponse, api_version: &str, include: Include) -> Result<Bytes, ApiError> {
    let columns: Vec<Value> = if answer.items.is_empty() {
        Vec::new()
    } else {
        answer.columns.iter().map(Column::definition).collect()
    };
    let kind = answer.kind.strip_suffix("List").unwrap_or(answer.kind);
    let raw = |json: Bytes| -> Result<Box<RawValue>, ApiError> {
        let text = String::from_utf8(json.into()).map_err(ApiError::internal)?;
        RawValue::from_string(text).map_err(ApiError::internal)
    };
    let rows = answer.items.into_iter().map(|item| {
        let object = match include {
            Include::None => to_raw_value(&Value::Null).map_err(ApiError::internal)?,
            Include::Metadata => raw(shape::metadata(&item.object)?)?,
            Include::Object => raw(named(&item.object, kind, api_version))?,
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
