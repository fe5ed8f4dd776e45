//! The subresources that have their own handlers: binding, finalize, eviction, scale and token.
//! Upstream: pkg/registry/core/{pod,namespace}/storage, pkg/registry/apps/deployment/storage.

mod scale;
mod token;

pub(crate) use scale::scale;
pub(crate) use token::token;

use crate::admission::pods::topology;
use crate::connection::body::Body;
use crate::encoding::respond;
use crate::endpoints::verbs::{check_depth, json_body, writer};
use crate::request::context::RequestContext;
use crate::request::info::Route;
use crate::request::negotiate::{self, Shape};
use crate::write::{Current, DeleteOptions, Origin, Pipeline, Request, Target, Writer, Written};
use bytes::Bytes;
use caravel_api::{
    ApiError, FieldError, FieldErrors, Kind, ObjectMetaExt, Path, ResourceType, time,
};
use caravel_codec::Codec;
use caravel_registry::tolerated;
use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::{Binding, Namespace, Pod, PodCondition};
use serde_json::{Value, json};

/// Decodes a request body, without defaulting or validating it. `T` must be in the core group or in
/// a group under `k8s.io`.
pub(crate) async fn decode_body<T: Codec + k8s_openapi::Resource>(
    context: &RequestContext,
    body: Body,
) -> Result<T, ApiError> {
    let package = T::GROUP.split_once('.').map_or("core", |(label, _)| label);
    let definition = format!("io.k8s.api.{package}.{}.{}", T::VERSION, T::KIND);
    let value = decode_body_as_value(context, body, T::KIND, &definition).await?;
    caravel_codec::from_value(&value).map_err(|error| unrecognized(T::KIND, &error))
}

/// Decodes a body as a JSON value, for kinds whose versions share one handler. `definition` is the
/// name of the kind's OpenAPI schema. With an empty name, the body is decoded without a schema.
pub(crate) async fn decode_body_as_value(
    context: &RequestContext,
    body: Body,
    kind: &str,
    definition: &str,
) -> Result<Value, ApiError> {
    let ty = caravel_schema::Schema::get().of(definition);
    let bytes = json_body(context, body, ty).await?;
    check_depth(&bytes)?;
    let members = serde_json::from_slice(&bytes).map_err(|error| unrecognized(kind, &error))?;
    let mut value = Value::Object(members);
    // Replace nulls in maps and lists by zero values, and make base64 canonical.
    caravel_registry::decoding::lenient::fill(&mut value, ty);
    Ok(value)
}

fn unrecognized(kind: &str, error: &serde_json::Error) -> ApiError {
    ApiError::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): {error}"
    ))
}

/// Responds with an object that is not stored. Such an object has no Table columns, so a client
/// that accepts only a Table gets 406.
pub(crate) fn respond_with_object(
    context: &RequestContext,
    status: StatusCode,
    object: &impl serde::Serialize,
) -> Result<Response<Body>, ApiError> {
    // A client that asks for metadata only can be sent the whole object in JSON, because the client
    // ignores the other fields. That does not work in protobuf.
    let is_offered = |encoding, shape| match encoding {
        negotiate::Encoding::Protobuf => shape == Shape::Object,
        _ => shape != Shape::Table,
    };
    let accepted = negotiate::accept_if(&context.headers, context.accepted.pretty, is_offered)
        .ok_or_else(|| ApiError::not_acceptable(respond::MEDIA_TYPES))?;
    let json = serde_json::to_vec(object).map_err(ApiError::internal)?;
    // Add the keys that Go writes even when they are unset, such as `"creationTimestamp":null`.
    let json = crate::encoding::shape::with_unset_keys(json.into());
    Ok(respond::document(status, json, accepted))
}

fn success(context: &RequestContext, status: StatusCode) -> Response<Body> {
    let body = json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": status.as_u16() });
    respond::document(status, Bytes::from(body.to_string()), context.accepted)
}

/// Rejects a body whose name or namespace differs from the path's, since the path is what was
/// authorized.
fn check_matches_path(
    target: &Target,
    kind: &str,
    name: Option<&str>,
    namespace: Option<&str>,
) -> Result<(), ApiError> {
    let differs = |sent: Option<&str>, expected: &str| {
        sent.is_some_and(|sent| !sent.is_empty() && sent != expected)
    };
    if differs(namespace, &target.namespace) {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    if differs(name, &target.name) {
        return Err(ApiError::bad_request(format!(
            "name in URL does not match name in {kind} object"
        )));
    }
    Ok(())
}

fn check_value_matches_path(target: &Target, kind: &str, body: &Value) -> Result<(), ApiError> {
    let meta = |field: &str| body.get("metadata")?.get(field)?.as_str();
    check_matches_path(target, kind, meta("name"), meta("namespace"))
}

/// Serves `pods/binding`, and the older resource `bindings`, whose body names the pod.
pub(crate) async fn binding(
    pipeline: &Pipeline,
    context: &RequestContext,
    pod: Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let writer = writer(pipeline, context, "CreateOptions")?;
    let mut binding: Binding = decode_body(context, body).await?;
    let mut target = Target {
        subresource: "binding",
        ..pod
    };
    let meta = &binding.metadata;
    if target.name.is_empty() {
        target.name = meta.name().to_owned();
    }
    check_matches_path(
        &target,
        "Binding",
        meta.name.as_deref(),
        meta.namespace.as_deref(),
    )?;
    check_names_a_node(&binding, &target.name)?;
    if let Route::Kind(resource_type, None) = &context.info.route {
        // The path has no subresource, so the request is for `bindings`. Run the webhooks and
        // policies for that resource first. `bind` then runs those for `pods/binding`.
        let bindings_target = Target::new(
            resource_type,
            target.namespace.clone(),
            target.name.clone(),
            "",
        );
        binding = writer
            .admit_typed(&bindings_target, &binding)
            .await?
            .unwrap_or(binding);
    }
    bind(&writer, &target, &binding).await?;
    Ok(success(context, StatusCode::CREATED))
}

/// Validates the Binding's field `target`, which must name a Node.
fn check_names_a_node(binding: &Binding, pod_name: &str) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    let target_path = Path::new("target");
    if binding
        .target
        .kind
        .as_deref()
        .is_some_and(|kind| !kind.is_empty() && kind != "Node")
    {
        let kind = binding.target.kind.clone().unwrap_or_default();
        errors.push(FieldError::not_supported(
            &target_path.child("kind"),
            kind,
            &["Node", "<empty>"],
        ));
    }
    if binding.target.name.as_deref().is_none_or(str::is_empty) {
        errors.push(FieldError::required(&target_path.child("name"), ""));
    }
    if !errors.is_empty() {
        return Err(ApiError::invalid_kind(
            "",
            "Binding",
            pod_name,
            &FieldErrors(errors),
        ));
    }
    Ok(())
}

/// Binds a pod to a node. It fails if the pod is already bound, is terminating, or has scheduling
/// gates.
pub(crate) async fn bind(
    writer: &Writer<'_>,
    target: &Target,
    binding: &Binding,
) -> Result<Written, ApiError> {
    let mut labelled = binding.clone();
    let node = binding.target.name.as_deref().unwrap_or_default();
    topology::copy_labels(
        &writer.pipeline.store.snapshot(),
        node,
        &mut labelled.metadata,
    );
    // `admit_typed` returns the Binding after mutations, or `None` if no webhook or policy applies.
    let admitted = writer.admit_typed(target, &labelled).await?;
    let binding = &admitted.unwrap_or(labelled);
    // A mutation may have removed the node's name, so check the name here too.
    let node = binding.target.name.clone().unwrap_or_default();
    if node.is_empty() {
        let required = FieldError::required(&Path::new("target").child("name"), "");
        return Err(ApiError::invalid_kind(
            "",
            "Binding",
            &target.name,
            &FieldErrors(vec![required]),
        ));
    }
    writer
        .update(
            Request::update(target),
            // No client may change a pod's node, so this counts as the server's own change.
            Origin::Server,
            |current: &Current<'_>| {
                let mut object = current.copy();
                let pod = object
                    .typed_mut::<Pod>()
                    .ok_or_else(|| ApiError::internal("the object to bind is not a Pod"))?;
                check_bindable(pod, &target.name, binding)?;
                pod.spec.get_or_insert_default().node_name = Some(node.clone());
                warn_if_stale(writer, binding, pod);
                if let Some(annotations) = &binding.metadata.annotations {
                    pod.metadata
                        .annotations
                        .get_or_insert_default()
                        .extend(annotations.clone());
                }
                if let Some(labels) = &binding.metadata.labels {
                    pod.metadata
                        .labels
                        .get_or_insert_default()
                        .extend(labels.clone());
                }
                set_scheduled_condition(pod);
                Ok(object)
            },
        )
        .await
}

/// Returns a conflict if the stored pod, which is called `name`, cannot take this Binding.
fn check_bindable(pod: &Pod, name: &str, binding: &Binding) -> Result<(), ApiError> {
    let refuse = |why: String| {
        ApiError::new(
            409,
            "Conflict",
            format!("Operation cannot be fulfilled on pods/binding {name:?}: {why}"),
        )
    };
    let uid = binding.metadata.uid.as_deref().unwrap_or_default();
    if !uid.is_empty() && pod.metadata.uid.as_deref() != Some(uid) {
        let actual = pod.metadata.uid();
        return Err(refuse(format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {actual}"
        )));
    }
    if pod.metadata.deletion_timestamp.is_some() {
        return Err(refuse(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        )));
    }
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    let bound = spec.node_name.as_deref().unwrap_or_default();
    if !bound.is_empty() {
        return Err(refuse(format!(
            "pod {name} is already assigned to node {bound:?}"
        )));
    }
    let gates = spec.scheduling_gates.as_deref().unwrap_or_default();
    if !gates.is_empty() {
        return Err(refuse(format!(
            "pod {name} has non-empty .spec.schedulingGates"
        )));
    }
    Ok(())
}

/// Kubernetes treats a Binding's resourceVersion as a precondition. Earlier releases of Caravel
/// ignored that field, so a mismatch only gives a warning.
fn warn_if_stale(writer: &Writer<'_>, binding: &Binding, pod: &Pod) {
    let version = binding.metadata.resource_version.as_deref();
    if let Some(annotations) = writer.annotations
        && version.is_some_and(|version| !version.is_empty())
        && version != pod.metadata.resource_version.as_deref()
    {
        let fault = "metadata.resourceVersion: ignored, although the pod has another";
        annotations.warn(&tolerated::warning(fault));
    }
}

fn set_scheduled_condition(pod: &mut Pod) {
    let status = pod.status.get_or_insert_default();
    status.nominated_node_name = None;
    let conditions = status.conditions.get_or_insert_default();
    let scheduled = PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(time::time(time::now())),
        ..PodCondition::default()
    };
    match conditions
        .iter_mut()
        .find(|old| old.type_ == scheduled.type_)
    {
        Some(old) => *old = scheduled,
        None => conditions.push(scheduled),
    }
}

/// Serves `namespaces/finalize`, which replaces `spec.finalizers`. A terminating namespace is
/// deleted when none remain.
pub(crate) async fn finalize(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let writer = writer(pipeline, context, "UpdateOptions")?;
    let wanted: Namespace = decode_body(context, body).await?;
    check_matches_path(target, "Namespace", wanted.metadata.name.as_deref(), None)?;
    let done = finalize_to(&writer, target, &wanted).await?;
    crate::endpoints::verbs::respond_to_write(context, target, done, Vec::new())
}

/// Sets the namespace's `spec.finalizers` to those of `wanted`.
pub(crate) async fn finalize_to(
    writer: &Writer<'_>,
    target: &Target,
    wanted: &Namespace,
) -> Result<Written, ApiError> {
    writer
        .update(
            Request::update(target),
            Origin::Client,
            |current: &Current<'_>| {
                let mut object = current.copy();
                // The request's resourceVersion and UID are preconditions of the update.
                let meta = object.meta_mut();
                meta.resource_version
                    .clone_from(&wanted.metadata.resource_version);
                meta.uid.clone_from(&wanted.metadata.uid);
                let namespace = object.typed_mut::<Namespace>().ok_or_else(|| {
                    ApiError::internal("the object to finalize is not a Namespace")
                })?;
                let finalizers = wanted
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.finalizers.clone())
                    .filter(|list| !list.is_empty());
                namespace.spec.get_or_insert_default().finalizers = finalizers;
                Ok(object)
            },
        )
        .await
}

/// Serves `pods/eviction`, a deletion that a PodDisruptionBudget may refuse.
pub(crate) async fn evict(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let mut writer = writer(pipeline, context, "CreateOptions")?;
    let eviction = decode_body_as_value(context, body, "Eviction", "").await?;
    check_value_matches_path(target, "Eviction", &eviction)?;
    let parse = |eviction: &Value| {
        let options = eviction
            .get("deleteOptions")
            .filter(|options| !options.is_null());
        let options = options.map_or_else(|| "{}".to_owned(), Value::to_string);
        DeleteOptions::parse(options.as_bytes(), &context.query)
    };
    // Parse the options before admission, because webhooks must be told of a dry run. Parse them
    // again afterwards, because a webhook or policy may have changed them.
    writer.options.dry_run |= parse(&eviction)?.dry_run;
    let admitted = writer.admit_body(target, &|| eviction.clone()).await?;
    let options = parse(admitted.as_ref().unwrap_or(&eviction))?;
    writer.options.dry_run |= options.dry_run;
    writer.delete(target, &options).await?;
    Ok(success(context, StatusCode::CREATED))
}

/// The resource type of pods.
pub(crate) fn pods() -> &'static ResourceType {
    <Pod as Kind>::resource_type()
}

/// Builds the Binding of a pod to `node`. `uid`, if given, is a precondition.
pub(crate) fn binding_to(node: &str, uid: Option<&str>) -> Binding {
    let mut binding = Binding::default();
    binding.metadata.uid = uid.map(str::to_owned);
    binding.target.kind = Some("Node".to_owned());
    binding.target.name = Some(node.to_owned());
    binding
}
