//! Encodes any write through `Value` trees. It defines the stored bytes: the tests compare the text path with it.

use super::{Finished, Old, Write};
use crate::conversion;
use caravel_api::{ApiError, Encoded};
use caravel_codec::splice;
use caravel_registry::Object;
use caravel_schema::managed::track_update;
use serde::Deserialize;
use serde_json::{Map, Value};

/// Copies the managedFields of stored JSON into a typed object.
pub(crate) fn restore_managed_fields(object: &mut dyn Object, json: &[u8]) -> Result<(), ApiError> {
    let list = splice::find(json, &["metadata", "managedFields"]).unwrap_or(b"null");
    object.meta_mut().managed_fields = serde_json::from_slice(list).map_err(ApiError::internal)?;
    Ok(())
}

/// If the write is tracked, updates the object's managedFields and returns the object as a tree.
pub(super) fn track(
    write: Write<'_>,
    object: &mut dyn Object,
    old: Option<&dyn Object>,
) -> Result<Option<Value>, ApiError> {
    let Some(now) = write.tracked_at else {
        return Ok(None);
    };
    let resource_type = &write.target.resource_type;
    let mut new = object.to_value();
    track_update(
        old.map(Object::to_value).as_ref(),
        &mut new,
        caravel_registry::types(resource_type),
        &write.owner(&resource_type.api_version(), now),
    );
    object.meta_mut().managed_fields =
        Option::deserialize(&new["metadata"]["managedFields"]).map_err(ApiError::internal)?;
    Ok(Some(new))
}

pub(super) fn object(
    write: Write<'_>,
    new: &dyn Object,
    old: Option<Old<'_>>,
) -> Result<Finished, ApiError> {
    let mut new = new.clone_object();
    match old {
        Some(Old { object, json }) if object.meta().managed_fields.is_none() => {
            let mut old = object.clone_object();
            restore_managed_fields(&mut *old, json)?;
            if write.tracked_at.is_none() && new.meta().managed_fields.is_none() {
                new.meta_mut()
                    .managed_fields
                    .clone_from(&old.meta().managed_fields);
            }
            encode(write, &mut *new, Some(&*old))
        }
        _ => encode(write, &mut *new, old.map(|old| old.object)),
    }
}

pub(super) fn members(
    write: Write<'_>,
    stored: &[u8],
    old: &[u8],
    new: &[u8],
) -> Result<Finished, ApiError> {
    let parse = |json: &[u8]| {
        serde_json::from_slice::<Map<String, Value>>(json).map_err(ApiError::internal)
    };
    let decode = |json: &[u8]| {
        write
            .target
            .resource()
            .decode_stored(json)
            .map_err(ApiError::internal)
    };
    let mut merged = parse(stored)?;
    for key in parse(old)?.keys() {
        merged.remove(key);
    }
    merged.extend(parse(new)?);
    let old = decode(stored)?;
    let mut new = decode(Value::Object(merged).to_string().as_bytes())?;
    new.meta_mut()
        .managed_fields
        .clone_from(&old.meta().managed_fields);
    encode(write, &mut *new, Some(&*old))
}

/// Both objects have their managedFields.
pub(super) fn encode(
    write: Write<'_>,
    new: &mut dyn Object,
    old: Option<&dyn Object>,
) -> Result<Finished, ApiError> {
    let resource_type = &write.target.resource_type;
    let resource = write.target.resource();
    let json = match track(write, new, old)? {
        Some(value) if resource_type.is_storage_version() => {
            serde_json::to_vec(&value).map_err(ApiError::internal)?
        }
        _ if conversion::applies(resource_type) => new.to_vec(),
        _ => resource.encode_stored(new),
    };
    let json = match resource_type.made {
        None => caravel_protobuf::complete_for_storage(json),
        Some(_) => json,
    };
    Ok(Finished {
        encoded: Encoded::new(json).map_err(ApiError::internal)?,
        unchanged: old.is_some_and(|old| resource.same(new, old)),
    })
}
