//! Calls one admission webhook and applies its failure policy. Follows
//! `apiserver/pkg/admission/plugin/webhook`.
//!
//! The caller first checks with `objects_if_matched` that the webhook applies, and then runs
//! `call`. `Request` is the API request under admission.

pub(crate) mod health;
mod response;

use super::cel::{self, Scope};
use super::configuration::Webhook;
use super::request::{NameAndLabels, NewAndOld, Request};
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

/// The result of a call that has not failed. `failurePolicy` does not apply to it.
enum Verdict {
    Allowed,
    /// The request is allowed, and this is its object after the webhook's patch.
    Patched(Value),
    Rejected(ApiError),
}

struct Fetched {
    /// The webhook's response, or why the call has failed.
    response: Result<Response, String>,
    /// Whether an earlier result was reused, so that no call was made. See `fetch_response`.
    is_from_cache: bool,
}

fn ignores_failures(hook: &Webhook) -> bool {
    hook.spec.failure_policy.as_deref() == Some("Ignore")
}

/// Whether a node is renewing its Lease. Webhooks are not called for this write: if a webhook could
/// fail or delay the renewal, every node would be marked as unreachable.
fn is_heartbeat(request: &Request<'_>) -> bool {
    let target = &request.target;
    request.caller.user.as_node().is_some()
        && target.resource_type.group.as_str() == "coordination.k8s.io"
        && target.resource_type.plural.as_str() == "leases"
        && target.namespace == "kube-node-lease"
}

/// Returns the objects in the webhook's API version, or `None` if the webhook does not apply.
pub(super) async fn objects_if_matched(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &Arc<NewAndOld>,
) -> Result<Option<Arc<NewAndOld>>, ApiError> {
    // Webhooks are also skipped for the API group that configures them, so that a broken webhook
    // can always be removed.
    if is_heartbeat(request)
        || request.target.resource_type.group == super::ADMISSION_REGISTRATION_GROUP
    {
        return Ok(None);
    }
    let Some(resource_type) =
        request.matched_version(&hook.matcher, &NameAndLabels::of_json(request, objects))?
    else {
        return Ok(None);
    };
    let objects = request.in_version(objects, resource_type).await?;
    if hook.conditions.is_empty() {
        return Ok(Some(objects));
    }
    let evaluate_conditions = || {
        Scope::new(request, &objects, &caravel_cel::Value::Null, None)
            .all_conditions_hold(&hook.conditions)
    };
    match cel::run(evaluate_conditions).await {
        Ok(true) => Ok(Some(objects)),
        Ok(false) => Ok(None),
        Err(_) if ignores_failures(hook) => Ok(None),
        Err(why) => Err(request.forbidden(
            &objects,
            &format!("match conditions of webhook {:?}: {why}", hook.spec.name),
        )),
    }
}

/// Calls the webhook, and returns the patched object if the webhook sent a patch. `call_id`, such
/// as `round_0_index_2`, names the call in audit annotations.
pub(super) async fn call(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &NewAndOld,
    call_id: &str,
) -> Result<Option<Value>, ApiError> {
    let started = Instant::now();
    let fetched = fetch_response(request, hook, objects).await;
    let outcome = fetched
        .response
        .and_then(|response| decide(request, hook, objects, response));
    if !fetched.is_from_cache {
        record_call(request, hook, &outcome, started);
    }
    match outcome {
        Ok(Verdict::Allowed) => Ok(None),
        Ok(Verdict::Patched(object)) => Ok(Some(object)),
        Ok(Verdict::Rejected(error)) => Err(error),
        Err(_) if ignores_failures(hook) => {
            annotate_ignored_failure(request, hook, call_id);
            Ok(None)
        }
        Err(why) => Err(ApiError::internal(format!(
            "failed calling webhook {:?}: {why}",
            hook.spec.name
        ))),
    }
}

/// Calls the webhook, unless `request` already holds the result. The API server may retry a write,
/// and admission then runs again. If the retry would send this webhook the same AdmissionRequest,
/// the earlier response or error is reused.
async fn fetch_response(request: &Request<'_>, hook: &Webhook, objects: &NewAndOld) -> Fetched {
    let admission_request = encode_admission_request(request, objects);
    // The memory address identifies the webhook.
    let cache_key = (std::ptr::from_ref(hook).addr(), admission_request.clone());
    let cached = request.responses.lock().get(&cache_key).cloned();
    if let Some(cached) = cached {
        return Fetched {
            response: cached.and_then(|body| response::decode(&body)),
            is_from_cache: true,
        };
    }
    let (response, cache_entry) = match post(request, hook, &admission_request).await {
        Ok((response, body)) => (Ok(response), Ok(body)),
        Err(why) => (Err(why.clone()), Err(why)),
    };
    request.responses.lock().insert(cache_key, cache_entry);
    Fetched {
        response,
        is_from_cache: false,
    }
}

/// Encodes the AdmissionRequest without its `uid`, so that it is the same in a retry.
fn encode_admission_request(request: &Request<'_>, objects: &NewAndOld) -> Bytes {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct AdmissionRequest<'a> {
        #[serde(flatten)]
        attributes: Value,
        object: &'a Value,
        old_object: &'a Value,
    }
    // Add the empty fields that Go's JSON encoder always writes, because webhooks may expect them.
    let completed_new = version::with_unset_keys(&objects.new);
    let completed_old = version::with_unset_keys(&objects.old);
    let admission_request = AdmissionRequest {
        attributes: request.attributes(objects),
        object: completed_new.as_ref().unwrap_or(&objects.new),
        old_object: completed_old.as_ref().unwrap_or(&objects.old),
    };
    // JSON values always serialize.
    Bytes::from(serde_json::to_vec(&admission_request).unwrap_or_default())
}

/// Sends `admission_request` in an AdmissionReview, under a new `uid`. Returns the verified
/// response, and its raw body for the cache.
async fn post(
    request: &Request<'_>,
    hook: &Webhook,
    admission_request: &[u8],
) -> Result<(Response, Bytes), String> {
    let (spec, uid) = (&hook.spec, caravel_api::generate::uuid());
    let api_version = review_version(&spec.admission_review_versions);
    let head = format!(
        r#"{{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/{api_version}","request":{{"uid":"{uid}","#
    );
    // The request's opening brace is dropped, so that its members follow `uid`.
    let members = admission_request.get(1..).unwrap_or_default();
    let review = [head.as_bytes(), members, b"}"].concat();
    let timeout_seconds = spec.timeout_seconds.unwrap_or(10).unsigned_abs().into();
    let body = Client::new(&spec.client_config)?
        .post(
            &request.caller.dynamic.outbound,
            review.into(),
            timeout_seconds,
            MAX_RESPONSE,
        )
        .await
        .map_err(|why| format!("failed to call webhook: {why}"))?;
    let verified = response::verify(&body, api_version, &uid, hook.mutating)
        .map_err(|why| format!("received invalid webhook response: {why}"))?;
    Ok((verified, body))
}

/// Interprets the webhook's response. An error means that the call counts as failed.
fn decide(
    request: &Request<'_>,
    hook: &Webhook,
    objects: &NewAndOld,
    response: Response,
) -> Result<Verdict, String> {
    let name = &hook.spec.name;
    for (key, value) in response.audit_annotations.iter().flatten() {
        request.annotate(format!("{name}/{key}"), value);
    }
    for warning in response.warnings.iter().flatten() {
        request.warn(warning);
    }
    if !response.allowed.unwrap_or_default() {
        return Ok(Verdict::Rejected(response.denial(name)));
    }
    match response.patch()? {
        Some(patch) if hook.mutating => apply_patch(request, name, objects, &patch),
        _ => Ok(Verdict::Allowed),
    }
}

/// A malformed patch counts as a failed call. A valid patch that cannot be applied rejects the
/// request.
fn apply_patch(
    request: &Request<'_>,
    name: &str,
    objects: &NewAndOld,
    patch: &[u8],
) -> Result<Verdict, String> {
    let rejected = |why: &str| {
        Verdict::Rejected(ApiError::internal(format!(
            "admission webhook {name:?} {why}"
        )))
    };
    if objects.new.is_null() {
        return Ok(rejected(
            "attempted to modify the object, which is not supported for this operation",
        ));
    }
    let applied = match version::apply_json_patch(&objects.new, patch) {
        Ok(object) => request.defaulted(&objects.version, object),
        Err(PatchError::Malformed(why)) => {
            return Err(format!(
                "received undecodable patch in webhook response: {}",
                response::truncate(&why)
            ));
        }
        Err(error) => Err(error.to_string()),
    };
    match applied {
        Ok(object) => Ok(Verdict::Patched(object)),
        Err(why) => Ok(rejected(&format!(
            "returned a patch that cannot be applied: {}",
            response::truncate(&why)
        ))),
    }
}

/// Counts the call in the metrics. The error of a failed call is also logged, and is stored in
/// `hook.failure`.
fn record_call(
    request: &Request<'_>,
    hook: &Webhook,
    outcome: &Result<Verdict, String>,
    started: Instant,
) {
    let failure = outcome.as_ref().err();
    // A success clears the error of an earlier call.
    *hook.failure.lock() = failure.map(|why| (Instant::now(), why.clone()));
    let code = match outcome {
        Ok(Verdict::Allowed | Verdict::Patched(_)) => 200,
        Ok(Verdict::Rejected(error)) => error.code,
        Err(_) => 503,
    };
    let fails_open = failure.is_some() && ignores_failures(hook);
    let metrics = &request.caller.dynamic.metrics;
    metrics.webhook(hook, request.operation, code, fails_open, started.elapsed());
    if let Some(why) = failure {
        tracing::warn!(
            webhook = hook.spec.name,
            configuration = hook.configuration,
            fails_open,
            why,
            "calling an admission webhook failed"
        );
    }
}

/// Notes in the audit record that the request was admitted although the call has failed.
fn annotate_ignored_failure(request: &Request<'_>, hook: &Webhook, call_id: &str) {
    let phase = if hook.mutating {
        "mutation"
    } else {
        "validating"
    };
    request.annotate(
        format!("failed-open.{phase}.webhook.admission.k8s.io/{call_id}"),
        &hook.spec.name,
    );
}
