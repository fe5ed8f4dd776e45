//! Serves `serviceaccounts/token`, the TokenRequest API. Upstream: pkg/registry/core/serviceaccount/storage/token.go.

use super::{check_matches_path, decode_body, respond_with_object};
use crate::authentication::revocation;
use crate::authorization::views::View;
use crate::connection::body::Body;
use crate::request::context::RequestContext;
use crate::request::options::WriteOptions;
use crate::write::{Pipeline, Target, Writer};
use caravel_api::{ApiError, FieldError, FieldErrors, ObjectName, Path, kinds, time};
use caravel_auth::Authority;
use caravel_auth::token::{MAX_TTL, MIN_TTL};
use caravel_auth::{Bound, IdentityView, TokenSpec};
use http::{Response, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;

/// Issues a token for the service account, bound to a pod, a Secret or a node if the request names one.
pub(crate) async fn token(
    pipeline: &Pipeline,
    authority: &Authority,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let options = WriteOptions::parse(&context.query, context.user_agent(), "CreateOptions")?;
    let mut request: TokenRequest = decode_body(context, body).await?;
    let meta = &request.metadata;
    check_matches_path(
        target,
        "TokenRequest",
        meta.name.as_deref(),
        meta.namespace.as_deref(),
    )?;
    let (namespace, name) = (target.namespace.as_str(), target.name.as_str());
    let snapshot = pipeline.store.snapshot();
    let view = View(&snapshot);
    let uid = view
        .service_account_uid(namespace, name)
        .ok_or_else(|| ApiError::not_found(&target.resource_type, name))?;
    let writer = Writer {
        pipeline,
        user: &context.user,
        epoch: None,
        annotations: Some(&context.annotations),
        options,
    };
    request
        .spec
        .get_or_insert_default()
        .expiration_seconds
        .get_or_insert(DEFAULT_EXPIRATION_SECONDS);
    // Run admission, which may return a mutated request.
    request = writer
        .admit_typed(target, &request)
        .await?
        .unwrap_or(request);
    let admission = writer.admission(&snapshot, target, crate::admission::Operation::Create);
    check_node_restriction(&admission, &request)?;
    let requested = request.spec.get_or_insert_default().clone();
    let seconds = requested
        .expiration_seconds
        .unwrap_or(DEFAULT_EXPIRATION_SECONDS);
    check_expiration(name, seconds)?;
    let spec = TokenSpec {
        namespace: namespace.to_owned(),
        service_account: name.to_owned(),
        uid,
        audiences: requested.audiences.clone().unwrap_or_default(),
        ttl: seconds.unsigned_abs(),
        bound: bound_object(&snapshot, target, &request)?,
    };
    let machine_uid = machine_uid_to_record(&snapshot, context, &spec);
    let now = time::now();
    let issued = authority
        .tokens()
        .issue_for_machine(
            &spec,
            machine_uid.unwrap_or_default(),
            now.as_second().unsigned_abs(),
        )
        .map_err(ApiError::internal)?;
    let response_spec = request.spec.get_or_insert_default();
    if response_spec.audiences.as_ref().is_none_or(Vec::is_empty) {
        response_spec.audiences = Some(authority.tokens().default_audiences().to_vec());
    }
    response_spec.expiration_seconds = Some(seconds);
    let expires = jiff::Timestamp::from_second(i64::try_from(issued.expires).unwrap_or(i64::MAX))
        .unwrap_or(now);
    request.status = Some(TokenRequestStatus {
        token: Some(issued.token),
        expiration_timestamp: Some(Time(expires)),
    });
    request.metadata.name = Some(name.to_owned());
    request.metadata.namespace = Some(namespace.to_owned());
    request.metadata.creation_timestamp = Some(time::time(now));
    respond_with_object(context, StatusCode::CREATED, &request)
}

fn check_expiration(name: &str, seconds: i64) -> Result<(), ApiError> {
    let path = Path::new("spec").child("expirationSeconds");
    let mut errors = Vec::new();
    match u64::try_from(seconds) {
        Ok(seconds) if seconds < MIN_TTL => errors.push(FieldError::invalid(
            &path,
            seconds,
            "may not specify a duration less than 10 minutes",
        )),
        Ok(seconds) if seconds > MAX_TTL => errors.push(FieldError::invalid(
            &path,
            seconds,
            "may not specify a duration larger than 2^32 seconds",
        )),
        Ok(_) => {}
        Err(_) => errors.push(FieldError::invalid(
            &path,
            seconds,
            "may not specify a duration less than 10 minutes",
        )),
    }
    if !errors.is_empty() {
        return Err(ApiError::invalid_kind(
            "authentication.k8s.io",
            "TokenRequest",
            name,
            &FieldErrors(errors),
        ));
    }
    Ok(())
}

/// Returns the *machine UID* to record in the token. Revoking a node stores a new machine UID for
/// the node's name, which invalidates all credentials that carry another one.
fn machine_uid_to_record(
    snapshot: &caravel_store::Snapshot,
    context: &RequestContext,
    spec: &TokenSpec,
) -> Option<String> {
    match &spec.bound {
        // If a node makes the request, use the UID in the node's own credential, and not the stored
        // one. The node may have been revoked since it authenticated, and the new UID would let the
        // token outlive that revocation.
        _ if context.user.as_node().is_some() => Some(context.user.uid.clone()),
        Some(
            Bound::Pod {
                node: Some((name, _)),
                ..
            }
            | Bound::Node { name, .. },
        ) => revocation::machine_uid(snapshot, name),
        _ => None,
    }
}

/// Applies the node restriction: a node gets tokens only for its own pods.
fn check_node_restriction(
    admission: &crate::admission::Admission<'_>,
    request: &TokenRequest,
) -> Result<(), ApiError> {
    use caravel_auth::node_restriction::{Change, Operation, admit};
    let target = admission.target;
    let change = Change {
        user: admission.user,
        operation: Operation::Create,
        group: &target.resource_type.group,
        resource: &target.resource_type.plural,
        subresource: target.subresource,
        namespace: &target.namespace,
        name: &target.name,
        object: Some(request),
        old: None,
    };
    admit(&change, &admission.view()).map_err(|why| admission.forbidden(why))
}

/// Looks up the pod, Secret or node that the request binds the token to, if there is one.
fn bound_object(
    snapshot: &caravel_store::Snapshot,
    target: &Target,
    request: &TokenRequest,
) -> Result<Option<Bound>, ApiError> {
    let Some(reference) = request
        .spec
        .as_ref()
        .and_then(|spec| spec.bound_object_ref.as_ref())
    else {
        return Ok(None);
    };
    let kind = reference.kind.as_deref().unwrap_or_default();
    let name = reference.name.clone().unwrap_or_default();
    let checked_uid = |plural: &str, uid: Option<String>| -> Result<String, ApiError> {
        let resource_type =
            kinds::by_resource("", "v1", plural).ok_or_else(ApiError::no_such_resource)?;
        let uid = uid.ok_or_else(|| ApiError::not_found(resource_type, &name))?;
        if reference
            .uid
            .as_deref()
            .is_some_and(|wanted| !wanted.is_empty() && wanted != uid)
        {
            let wanted = reference.uid.as_deref().unwrap_or_default();
            let why = format!(
                "the UID in the bound object reference ({wanted}) does not match the UID in record. The object might have been deleted and then recreated"
            );
            return Err(ApiError::conflict(resource_type, &name, why));
        }
        Ok(uid)
    };
    let view = View(snapshot);
    Ok(Some(match kind {
        "Pod" => {
            let pod = snapshot
                .get::<Pod>(&ObjectName::new(target.namespace.as_str(), name.as_str()))
                .map_err(ApiError::internal)?;
            let uid = checked_uid(
                "pods",
                pod.as_ref().and_then(|pod| pod.metadata.uid.clone()),
            )?;
            let spec = pod.as_ref().and_then(|pod| pod.spec.as_ref());
            let account = spec
                .and_then(|spec| spec.service_account_name.as_deref())
                .unwrap_or_default();
            if account != target.name {
                return Err(ApiError::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    target.name
                )));
            }
            let node = spec
                .and_then(|spec| spec.node_name.clone())
                .filter(|node| !node.is_empty());
            let node = node.map(|node| {
                let uid = view.node(&node).map(|node| node.uid).unwrap_or_default();
                (node, uid)
            });
            Bound::Pod { name, uid, node }
        }
        "Secret" => {
            let uid = checked_uid(
                "secrets",
                view.secret(&target.namespace, &name)
                    .map(|secret| secret.uid),
            )?;
            Bound::Secret { name, uid }
        }
        "Node" => {
            let uid = checked_uid("nodes", view.node(&name).map(|node| node.uid))?;
            Bound::Node { name, uid }
        }
        other => {
            return Err(ApiError::bad_request(format!(
                "cannot bind token to object of type {other}"
            )));
        }
    }))
}
