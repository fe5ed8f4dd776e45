//! Converts stored objects for responses: to the requested version, to rows of a Table, or to their
//! metadata only. Upstream: apiserver/pkg/endpoints/handlers/response.go.

use crate::request::negotiate::Shape;
use bytes::{BufMut, Bytes, BytesMut};
use caravel_api::{ApiError, ResourceType, Revision, table};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

/// How much of the object a Table row includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Include {
    None,
    Metadata,
    Object,
}

impl Include {
    /// Parses the query parameter `includeObject`.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, ApiError> {
        match text.unwrap_or_default() {
            "None" => Ok(Self::None),
            "" | "Metadata" => Ok(Self::Metadata),
            "Object" => Ok(Self::Object),
            other => Err(ApiError::bad_request(format!(
                "unrecognized includeObject value: {other:?}"
            ))),
        }
    }
}

#[derive(Deserialize)]
struct MetadataOnly<'a> {
    #[serde(borrow)]
    metadata: Option<&'a RawValue>,
}

/// `PartialObjectMetadata` of an object.
pub(crate) fn metadata(object: &[u8]) -> Result<Bytes, ApiError> {
    let parsed: MetadataOnly<'_> = serde_json::from_slice(object).map_err(ApiError::internal)?;
    let mut out = BytesMut::with_capacity(object.len().min(2048));
    out.put_slice(br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":"#);
    out.put_slice(parsed.metadata.map_or("{}", RawValue::get).as_bytes());
    out.put_u8(b'}');
    Ok(out.freeze())
}

/// One row of a Table.
pub(crate) fn row_of(
    resource_type: &ResourceType,
    object: &Bytes,
    include: Include,
    now: jiff::Timestamp,
) -> Result<Value, ApiError> {
    let value: Value = serde_json::from_slice(object).map_err(ApiError::internal)?;
    // A kind's columns are defined only for its main API version, which has a Rust type. An object
    // in another version is converted first.
    let converted = match resource_type.conversion {
        Some(_) => crate::encoding::version::typed(resource_type, value.clone()).ok(),
        None => None,
    };
    let cells = table::cells(
        resource_type.typed_version(),
        converted.as_ref().unwrap_or(&value),
        now,
    );
    let included = match include {
        Include::None => None,
        Include::Metadata => Some(json!({
            "kind": "PartialObjectMetadata",
            "apiVersion": "meta.k8s.io/v1",
            "metadata": value.get("metadata").cloned().unwrap_or_else(|| json!({})),
        })),
        Include::Object => Some(value),
    };
    let mut out = json!({ "cells": cells });
    if let (Some(map), Some(included)) = (out.as_object_mut(), included) {
        map.insert("object".to_owned(), included);
    }
    Ok(out)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Table {
    api_version: &'static str,
    column_definitions: Value,
    kind: &'static str,
    metadata: Value,
    rows: Vec<Box<RawValue>>,
}

/// A Table of objects. A watch sends the column definitions only in its first event, and clears
/// `with_columns` after that.
pub(crate) fn table(
    resource_type: &ResourceType,
    objects: &[Bytes],
    list_metadata: Value,
    include: Include,
    with_columns: bool,
) -> Result<Bytes, ApiError> {
    let columns = with_columns.then(|| table::columns(resource_type.typed_version()));
    let now = caravel_api::time::now();
    // Each row is serialized immediately, because a `Value` takes ten times the memory.
    let text_of = |object| {
        to_raw_value(&row_of(resource_type, object, include, now)?).map_err(ApiError::internal)
    };
    let out = Table {
        api_version: "meta.k8s.io/v1",
        column_definitions: json!(columns),
        kind: "Table",
        metadata: list_metadata,
        rows: objects.iter().map(text_of).collect::<Result<_, _>>()?,
    };
    serde_json::to_vec(&out)
        .map(Bytes::from)
        .map_err(ApiError::internal)
}

/// Converts one object to `shape`. A request for a list shape was already rejected with 406.
pub(crate) fn convert_object(
    resource_type: &ResourceType,
    object: Bytes,
    shape: Shape,
    include: Include,
) -> Result<Bytes, ApiError> {
    match shape {
        Shape::Table => {
            let list_metadata = json!({ "resourceVersion": revision_of(&object) });
            let with_columns = true;
            table(
                resource_type,
                &[object],
                list_metadata,
                include,
                with_columns,
            )
        }
        Shape::Metadata => metadata(&object),
        Shape::Object | Shape::MetadataList | Shape::Discovery | Shape::DiscoveryBeta => Ok(object),
    }
}

/// Whether an object that was stored at the revision `written` can be served byte for byte in the
/// version of `resource_type`.
///
/// The requested version must be the storage version, and the kind's CRD, if any, must not have
/// changed since `written`. A built-in object must also have all keys that [`with_unset_keys`]
/// would add.
pub(crate) fn is_served_as_stored(
    resource_type: &ResourceType,
    json: &[u8],
    written: Revision,
) -> bool {
    resource_type.can_serve_as_stored(written)
        && (resource_type.custom.is_some() || caravel_protobuf::is_complete(json))
}

/// Adds to a built-in object the keys that Kubernetes' Go types write even when they are unset,
/// such as `"creationTimestamp":null`. Any other document is returned unchanged.
pub(crate) fn with_unset_keys(json: Bytes) -> Bytes {
    caravel_protobuf::complete(&json).map_or(json, Bytes::from)
}

/// Converts an object that was stored at the revision `written` to the version of `resource_type`.
pub(crate) fn to_version(
    resource_type: &ResourceType,
    json: Bytes,
    written: Revision,
) -> Result<Bytes, ApiError> {
    if is_served_as_stored(resource_type, &json, written) {
        return Ok(json);
    }
    if resource_type.can_serve_as_stored(written) {
        // The version is right, and only some keys are missing.
        return Ok(with_unset_keys(json));
    }
    if let Some(schema_rules) = caravel_registry::extension::custom::rules(resource_type) {
        // A custom resource is pruned and defaulted by the requested version's schema.
        return schema_rules
            .shown(&json)
            .map(Bytes::from)
            .map_err(ApiError::internal);
    }
    let mut value: Value = serde_json::from_slice(&json).map_err(ApiError::internal)?;
    // Remove the nulls first. The conversion would copy them into fields that upstream omits when
    // they are unset.
    remove_nulls(&mut value);
    caravel_api::versions::from_storage(resource_type, &mut value);
    let json = serde_json::to_vec(&value).map_err(ApiError::internal)?;
    Ok(with_unset_keys(json.into()))
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            // A ControllerRevision's `data` is arbitrary JSON, whose nulls are kept.
            for (name, member) in members {
                if name != "data" {
                    remove_nulls(member);
                }
            }
        }
        _ => {}
    }
}

/// `metadata.resourceVersion` of an object.
pub(crate) fn revision_of(object: &[u8]) -> String {
    #[derive(Deserialize)]
    struct WithMetadata {
        metadata: Option<WithResourceVersion>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct WithResourceVersion {
        resource_version: Option<String>,
    }
    serde_json::from_slice::<WithMetadata>(object)
        .ok()
        .and_then(|parsed| parsed.metadata)
        .and_then(|metadata| metadata.resource_version)
        .unwrap_or_default()
}
