//! Calls one admission webhook and applies its failure policy. Follows
//! `apiserver/pkg/admission/plugin/webhook`.
//!
//! `Request` is the API request under admission, and `Objects` holds its new and its old object as
//! JSON.

pub(crate) mod health;
mod response;

use super::cel::{self, Scope};
use super::configuration::Webhook;
use super::request::{NameAndLabels, Objects, Request};
use crate::encoding::version;
use crate::outbound::webhook::{Client, review_version};
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_schema::patch::PatchError;
use response::Response;
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;
use tokio::time::Instant;

/// The maximum size of a response. It is large enough for a base64 patch that replaces the largest
/// object.
const MAX_RESPONSE: usize = 4 << 20;

fn ignores_failures(hook: &Webhook) -> bool {
    hook.spec.failure_policy.as_deref() == Some("Ignore")
}

/// Whether a node is renewing its Lease. Webhooks are not called for this write: if a webhook could
/// fail or delay the renewal, every node would be marked as unreachable.
fn is_heartbeat(request: &Request<'_>) -> bool {
    let target = &request.target;
    request.caller.user.as_node().is_some()
        && (
            target.resource_type.group.as_str(),
            target.resource_type.plural.as_str(),
        ) == ("coordination.k8s.io", "leases")
        && target.namespace == "kube-node-lease"
}

/// Returns the objects in the webhook's API version, or `None` if the webhook does not apply.
pub(super) async fn objects_if_matched(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &Arc<Objects>,
) -> Result<Option<Arc<Objects>>, ApiError> {
    // Webhooks are also skipped for the API group that configures them, so that a broken webhook
    // can always be removed.
    if is_heartbeat(request)
        || request.target.resource_type.group == super::ADMISSION_REGISTRATION_GROUP
    {
        return Ok(None);
    }
    let Some(resource_type) =
        request.matched(&hook.matcher, &NameAndLabels::of_json(request, objects))?
    else {
        return Ok(None);
    };
    let objects = request.in_version(objects, resource_type).await?;
    if hook.conditions.is_empty() {
        return Ok(Some(objects));
    }
    let holds = || {
        Scope::new(request, &objects, &caravel_cel::Value::Null, None)
            .all_conditions_hold(&hook.conditions)
    };
    match cel::run(holds).await {
        Ok(holds) => Ok(holds.then_some(objects)),
        Err(_) if ignores_failures(hook) => Ok(None),
        Err(why) => Err(request.forbidden(
            &objects,
            &format!("match conditions of webhook {:?}: {why}", hook.spec.name),
        )),
    }
}

/// Returns the patched object, if the webhook sent a patch. `position` names the call in audit annotations.
pub(super) async fn call(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &Objects,
    position: &str,
) -> Result<Option<Value>, ApiError> {
    let (name, metrics) = (&hook.spec.name, &request.caller.dynamic.metrics);
    let started = Instant::now();
    let (response, was_sent) = response(request, hook, objects).await;
    let outcome = response.and_then(|response| decide(request, hook, objects, response));
    let code = match &outcome {
        Ok(Ok(_)) => 200,
        Ok(Err(denial)) => denial.code,
        Err(_) => 503,
    };
    let fails_open = outcome.is_err() && ignores_failures(hook);
    if was_sent {
        // Remember the error of the latest call, or clear it after a success.
        *hook.failure.lock() = outcome
            .as_ref()
            .err()
            .map(|why| (Instant::now(), why.clone()));
        metrics.webhook(hook, request.operation, code, fails_open, started.elapsed());
    }
    outcome.unwrap_or_else(|why| {
        if was_sent {
            tracing::warn!(
                webhook = name,
                configuration = hook.configuration,
                fails_open,
                why,
                "calling an admission webhook failed"
            );
        }
        if !fails_open {
            return Err(ApiError::internal(format!(
                "failed calling webhook {name:?}: {why}"
            )));
        }
        let phase = if hook.mutating {
            "mutation"
        } else {
            "validating"
        };
        request.annotate(
            format!("failed-open.{phase}.webhook.admission.k8s.io/{position}"),
            name,
        );
        Ok(None)
    })
}

/// Interprets the webhook's response. The outer error is a failed call, which `failurePolicy` may
/// ignore. The inner error rejects the request.
fn decide(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &Objects,
    response: Response,
) -> Result<Result<Option<Value>, ApiError>, String> {
    let name = &hook.spec.name;
    for (key, value) in response.audit_annotations.iter().flatten() {
        request.annotate(format!("{name}/{key}"), value);
    }
    response
        .warnings
        .iter()
        .flatten()
        .for_each(|text| request.warn(text));
    if !response.allowed.unwrap_or_default() {
        return Ok(Err(response.denial(name)));
    }
    let Some(patch) = response.patch()?.filter(|_| hook.mutating) else {
        return Ok(Ok(None));
    };
    let failed = |why: &str| ApiError::internal(format!("admission webhook {name:?} {why}"));
    if objects.new.is_null() {
        return Ok(Err(failed(
            "attempted to modify the object, which is not supported for this operation",
        )));
    }
    let patched = match version::apply_json_patch(&objects.new, &patch) {
        Err(PatchError::Malformed(why)) => {
            return Err(format!(
                "received undecodable patch in webhook response: {}",
                response::truncate(&why)
            ));
        }
        Err(error) => Err(error.to_string()),
        Ok(patched) => request.defaulted(&objects.resource_type, patched),
    };
    Ok(patched.map(Some).map_err(|why| {
        failed(&format!(
            "returned a patch that cannot be applied: {}",
            response::truncate(&why)
        ))
    }))
}

/// Returns the webhook's response, and whether a call was made. When a write is retried and its
/// AdmissionReview is unchanged, the earlier response is reused.
async fn response(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &Objects,
) -> (Result<Response, String>, bool) {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct AdmissionRequest<'a> {
        #[serde(flatten)]
        attributes: Value,
        object: &'a Value,
        old_object: &'a Value,
    }
    // Adds the empty fields that Go's JSON encoder always writes, because webhooks may expect them.
    let object = version::with_unset_keys(&objects.new);
    let old_object = version::with_unset_keys(&objects.old);
    let review = AdmissionRequest {
        attributes: request.attributes(objects),
        object: object.as_ref().unwrap_or(&objects.new),
        old_object: old_object.as_ref().unwrap_or(&objects.old),
    };
    // JSON values always serialize.
    let review = Bytes::from(serde_json::to_vec(&review).unwrap_or_default());
    let key = (std::ptr::from_ref(hook).addr(), review.clone());
    let cached = request.responses.lock().get(&key).cloned();
    if let Some(cached) = cached {
        return (cached.and_then(|body| response::decode(&body)), false);
    }
    let body = post(request, hook, &review).await;
    let response = body
        .as_ref()
        .map(|(response, _)| response.clone())
        .map_err(String::clone);
    request
        .responses
        .lock()
        .insert(key, body.map(|(_, body)| body));
    (response, true)
}

async fn post(
    request: &Request<'_>,
    hook: &Webhook,
    review: &[u8],
) -> Result<(Response, Bytes), String> {
    let (spec, uid) = (&hook.spec, caravel_api::generate::uuid());
    let version = review_version(&spec.admission_review_versions);
    let head = format!(
        r#"{{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/{version}","request":{{"uid":"{uid}","#
    );
    // `review` is a JSON object. Its opening brace is dropped, so that its members follow `uid`.
    let body = [head.as_bytes(), review.get(1..).unwrap_or_default(), b"}"].concat();
    let seconds = spec.timeout_seconds.unwrap_or(10).unsigned_abs().into();
    let body = Client::new(&spec.client_config)?
        .post(
            &request.caller.dynamic.outbound,
            body.into(),
            seconds,
            MAX_RESPONSE,
        )
        .await;
    let body = body.map_err(|why| format!("failed to call webhook: {why}"))?;
    let response = response::verify(&body, version, &uid, hook.mutating);
    Ok((
        response.map_err(|why| format!("received invalid webhook response: {why}"))?,
        body,
    ))
}
