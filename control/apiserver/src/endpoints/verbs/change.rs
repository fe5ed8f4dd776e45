//! The handlers of create, replace, delete and deletecollection. Each reads its body, calls a
//! `Writer` to make the change, and builds the response.
//!
//! A `Target` names the object. Its `version` is the resource type in the API version of the
//! request.

use super::object::RequestObject;
use super::{protobuf_to_json, read, respond_to_write, writer, yaml_to_json};
use crate::authorization;
use crate::connection::body::Body;
use crate::conversion;
use crate::encoding::respond;
use crate::encoding::shape;
use crate::endpoints::verbs::list;
use crate::request::context::RequestContext;
use crate::request::decoding::MAX_COUNTED_JSON_BYTES;
use crate::request::freshness;
use crate::request::negotiate::{self, Encoding};
use crate::request::offload;
use crate::request::selection::Selection;
use crate::write::{Current, DeleteOptions, Origin, Pipeline, Request, Target, Verb, Written};
use bytes::Bytes;
use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceTypeRef};
use caravel_registry::Object;
use futures::{StreamExt, TryStreamExt};
use http::{Response, StatusCode};
use serde_json::json;

/// The most objects of one collection that are deleted concurrently.
const MAX_CONCURRENT_DELETES: usize = 64;

/// Serves a POST to a collection.
pub(crate) async fn create(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let mut writer = writer(pipeline, context, "CreateOptions")?;
    // A real create would delete the built-in APIService first, so its dry run must not fail with
    // AlreadyExists.
    writer.options.ignores_existing =
        writer.options.dry_run && context.would_replace_built_in.get().is_some();
    let mut sent =
        RequestObject::read(context, &target.version, body, writer.options.validation).await?;
    // `take` yields the object from the body, once for each attempt to write it.
    let done = writer.create(&target, || sent.take()).await?;
    let _ = context.created.set(done.name.clone());
    respond_to_write(context, &target, done, sent.warnings)
}

/// Serves a PUT of an object or of its status.
pub(crate) async fn replace(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let writer = writer(pipeline, context, "UpdateOptions")?;
    let mut sent =
        RequestObject::read(context, &target.version, body, writer.options.validation).await?;
    if !sent.has_name {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            target.name
        )));
    }
    let resource = target.resource();
    // A PUT that creates the object also needs the permission to create.
    let authorize = || authorization::check_additional_verb(&pipeline.store, context, "create");
    let mut request = Request::update(target);
    if resource.allow_create_on_update() && target.subresource.is_empty() {
        request.verb = Verb::UpdateOrCreate(&authorize);
    }
    let mut edit = |current: Option<&Current<'_>>| {
        let object = sent.take()?;
        if current.is_some() && !resource.allow_unconditional_update() && !is_conditional(&*object)
        {
            return Err(missing_resource_version(target));
        }
        Ok((object, Origin::Client))
    };
    let done = writer.write(request, &mut edit).await?;
    respond_to_write(context, target, done, sent.warnings)
}

/// Whether the object has a resourceVersion, which is then a precondition of the update.
fn is_conditional(object: &dyn Object) -> bool {
    let version = object.meta().resource_version.as_deref();
    version.is_some_and(|version| !matches!(version, "" | "0"))
}

fn missing_resource_version(target: &Target) -> ApiError {
    let path = Path::new("metadata").child("resourceVersion");
    let errors = vec![FieldError::invalid(
        &path,
        0,
        "must be specified for an update",
    )];
    let Target {
        resource_type,
        name,
        ..
    } = target;
    // Upstream's message has the plural resource name here, instead of the kind.
    ApiError::invalid_kind(
        &resource_type.group,
        &resource_type.plural,
        name,
        &FieldErrors(errors),
    )
}

async fn delete_options(context: &RequestContext, body: Body) -> Result<DeleteOptions, ApiError> {
    let bytes = read(body).await?;
    let json = if bytes.is_empty() {
        bytes
    } else {
        match negotiate::body_encoding(&context.headers) {
            Ok(Encoding::Json) => bytes,
            Ok(Encoding::Yaml) => yaml_to_json(&bytes, caravel_schema::Schema::untyped())?,
            Ok(Encoding::Protobuf) => protobuf_to_json(&bytes)?,
            Err(_) => return Err(ApiError::unsupported_media_type(respond::MEDIA_TYPES)),
        }
    };
    DeleteOptions::parse(&json, &context.query)
}

/// Serves a DELETE of one object.
pub(crate) async fn delete(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let options = delete_options(context, body).await?;
    let mut writer = writer(pipeline, context, "DeleteOptions")?;
    writer.options.dry_run |= options.dry_run;
    let mut done = writer.delete(target, &options).await?;
    // `deleted` is false if the object is only terminating. The response then contains the object.
    if !done.deleted {
        done.json = convert_deleted(pipeline, context, &target.version, done.json).await?;
    }
    respond_to_deletion(context, target, done)
}

/// Converts a deleted object to the requested version. If its conversion webhook fails, the deletion still succeeds, and only the
/// metadata is returned.
async fn convert_deleted(
    pipeline: &Pipeline,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    json: Bytes,
) -> Result<Bytes, ApiError> {
    conversion::from_storage(&pipeline.converter, resource_type, json.clone()).await.or_else(|error| {
        context.annotations.warn(&error.message);
        let stored: serde_json::Value = serde_json::from_slice(&json).map_err(ApiError::internal)?;
        let shown = json!({"apiVersion": resource_type.api_version(), "kind": resource_type.kind.as_str(), "metadata": stored["metadata"]});
        Ok(shown.to_string().into())
    })
}

/// Responds with a Status, or else with the object. The object is returned if it still exists, or
/// if its kind always returns deleted objects.
pub(crate) fn respond_to_deletion(
    context: &RequestContext,
    target: &Target,
    done: Written,
) -> Result<Response<Body>, ApiError> {
    if !done.deleted || target.resource().returns_deleted_object() {
        return respond_to_write(context, target, done, Vec::new());
    }
    let uid = uid_of(&done.json);
    let status = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Success",
        "details": { "name": target.name, "group": target.resource_type.group, "kind": target.resource_type.plural, "uid": uid },
    });
    Ok(respond::document(
        StatusCode::OK,
        Bytes::from(status.to_string()),
        context.accepted,
    ))
}

fn uid_of(json: &[u8]) -> String {
    caravel_api::Encoded::new(json.to_vec())
        .map(|encoded| encoded.meta.uid.to_string())
        .unwrap_or_default()
}

/// Serves a DELETE of a collection. Each object that is selected now is deleted separately.
pub(crate) async fn delete_collection(
    pipeline: &Pipeline,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let options = delete_options(context, body).await?;
    let mut writer = writer(pipeline, context, "DeleteOptions")?;
    writer.options.dry_run |= options.dry_run;
    let selection = Selection::of(resource_type, context)?;
    let snapshot = freshness::current(&pipeline.store).await?;
    let range = selection.range(&context.info.namespace);
    let mut entries = selection.find(&snapshot, &range, usize::MAX).await;
    // Move the request off the async workers if the objects are large in total.
    offload::reserve(entries.iter().map(|entry| entry.json.len()).sum()).await;
    if selection.needs_conversion() {
        let stored = entries.iter().map(|entry| entry.json.clone()).collect();
        let mut converted =
            conversion::all_from_storage(&pipeline.converter, resource_type, stored)
                .await?
                .into_iter();
        // `converted` has one item for each entry, in the same order.
        entries.retain(|_| {
            converted
                .next()
                .is_some_and(|json| selection.matches_converted(&json))
        });
    }
    // The request has reserved memory for decoding at most `MAX_COUNTED_JSON_BYTES` bytes of JSON,
    // so the objects that are deleted concurrently must together stay below that size.
    let largest = entries
        .iter()
        .map(|entry| entry.json.len())
        .fold(1, usize::max);
    let parallel = (MAX_COUNTED_JSON_BYTES / largest).clamp(1, MAX_CONCURRENT_DELETES);
    let targets: Vec<Target> = entries
        .into_iter()
        .map(|entry| {
            let no_subresource = "";
            Target::new(
                resource_type,
                entry.meta.namespace.clone(),
                entry.meta.name.clone(),
                no_subresource,
            )
        })
        .collect();
    let (writer, options) = (&writer, &options);
    let deleted: Vec<Bytes> = futures::stream::iter(targets)
        .map(|target| async move {
            match writer.delete(&target, options).await {
                Ok(done) => {
                    let json = convert_deleted(pipeline, context, resource_type, done.json).await?;
                    shape::to_version(resource_type, json, done.revision).map(Some)
                }
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        })
        .buffered(parallel)
        .try_filter_map(|found| async move { Ok(found) })
        .try_collect()
        .await?;
    list::deleted(
        context,
        resource_type,
        pipeline.store.snapshot().revision(),
        deleted,
    )
}
