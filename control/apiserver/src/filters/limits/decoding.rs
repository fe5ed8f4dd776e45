//! Limits the memory for decoding a request's body and the stored object that the request names.
//! Before its handler runs, a request waits for up to three things, in this order:
//!
//! 1. A *reservation* of that memory ([`reserve`]). It is charged to the [`Holder`], which is the
//!    user or, for a service account, the account's namespace.
//! 2. A *seat* of API Priority and Fairness, which the caller takes.
//! 3. A *turn* ([`Reserved::wait_for_turn`]), which is one of a few permits that all users share.
//!    Only a write of a *huge* object needs one, such as a pod with 2000 volumes, which takes
//!    about 8 MiB once decoded.

use super::Limits;
use crate::connection::body::{self, Body};
use crate::connection::holder::Holder;
use crate::connection::retry_after::too_many_requests;
use crate::encoding::cost::encoding_cost;
use crate::request::context::RequestContext;
use crate::request::decoding::{
    Account, MAX_COUNTED_JSON_BYTES, MAX_DECODING_EXPANSION, MIN_RESERVED_JSON_BYTES, Reservation,
};
use crate::request::info::Route;
use crate::request::offload;
use caravel_api::ApiError;
use caravel_host::memory::{Turn, large_object_turn};
use caravel_store::Entry;
use http::{Request, header};
use serde::de::IgnoredAny;
use std::sync::Arc;
use std::time::Duration;

/// An object that takes this many bytes once decoded is huge.
const HUGE_DECODED_BYTES: usize = 4 << 20;
/// The longest protobuf or YAML body that is converted to JSON to estimate its decoded size. A
/// longer one counts as huge.
const MAX_CONVERTED_BYTES: usize = 256 << 10;
const RETRY_AFTER_SECONDS: u32 = 1;

/// The decoding memory that a request holds from before it takes its seat until it responds.
#[derive(Default)]
pub(crate) struct Reserved {
    _reservation: Option<Reservation>,
    is_huge: bool,
}

/// Reserves the memory for decoding. The amount is derived from the size of the JSON that the
/// request will decode. As in upstream's queues, the wait is limited to a quarter of `deadline`, so
/// that the client has time to retry.
pub(crate) async fn reserve(
    limits: &Limits,
    context: &RequestContext,
    holder: &Holder,
    request: &mut Request<Body>,
    deadline: Duration,
) -> Result<Reserved, ApiError> {
    let info = &context.info;
    let Route::Kind(resource_type, subresource) = &info.route else {
        return Ok(Reserved::default());
    };
    let stored_entry = || {
        if info.name.is_empty() {
            return None;
        }
        let key = resource_type.key(&info.namespace, &info.name);
        limits.store.snapshot().entry(&key)
    };
    let mut is_huge = false;
    let (account, json_bytes) = match info.verb.as_str() {
        // A list needs no reservation, because it is encoded one object at a time.
        "list" => return Ok(Reserved::default()),
        // The deleted objects are not known yet, so the largest reservation is made.
        "deletecollection" => (Account::Writes(holder.clone()), MAX_COUNTED_JSON_BYTES),
        // A get may need little or no decoding, depending on its format. A get of a subresource is
        // assumed to decode the whole object.
        "get" => {
            let cost = stored_entry().map_or(0, |entry| match subresource {
                None => encoding_cost(resource_type, context.accepted, &entry),
                Some(_) => entry.json.len(),
            });
            (Account::Reads(holder.clone()), cost)
        }
        // Any other verb is a write, which decodes both its body and the stored object. The body is
        // taken out of the request to measure it, and then put back.
        _ => {
            let request_body = body::read(std::mem::take(request.body_mut())).await?;
            let media_type = context.headers.get(header::CONTENT_TYPE);
            let media_type = media_type.and_then(|value| value.to_str().ok());
            let media_type = media_type.unwrap_or_default();
            let json_size = estimate_json_size(media_type, &request_body);
            // Cluster-scoped objects need no turn, because only administrators write them.
            // ConfigMaps and Secrets need none, because their text does not grow when decoded.
            if !info.namespace.is_empty() && !matches!(&*resource_type.kind, "ConfigMap" | "Secret")
            {
                is_huge = may_be_huge(media_type, &request_body, json_size)
                    || stored_entry().is_some_and(is_stored_huge);
            }
            *request.body_mut() = body::full(request_body);
            (
                Account::Writes(holder.clone()),
                json_size + stored_entry().map_or(0, |entry| entry.json.len()),
            )
        }
    };
    // Small amounts of JSON need no reservation.
    if json_bytes < MIN_RESERVED_JSON_BYTES {
        return Ok(Reserved::default());
    }
    // The request may now have to wait, and no queue limits the number of such requests. So it is
    // charged to `inbox`, the memory pool of incoming requests, while it waits. A full pool refuses
    // the charge or revokes it later, and the request then fails with 429.
    let inbox_charge = limits.inbox.open(holder.clone(), &context.headers);
    let inbox_charge = inbox_charge.map_err(|_| too_many_requests(RETRY_AFTER_SECONDS))?;
    let wait_for_memory = async {
        let pending = limits
            .decoding
            .reserve(account, &info.namespace, json_bytes);
        let pending = tokio::time::timeout(deadline / 4, pending).await;
        let granted = pending.map_err(|_| too_many_requests(RETRY_AFTER_SECONDS))?;
        Ok(Reserved {
            _reservation: granted,
            is_huge,
        })
    };
    super::pools::unless_revoked(Some(&inbox_charge), wait_for_memory).await
}

impl Reserved {
    /// Waits for a turn if the object is huge. Call it after taking the seat, so that a queued
    /// request does not hold a turn.
    pub(crate) async fn wait_for_turn(
        &self,
        context: &RequestContext,
        deadline: Duration,
    ) -> Result<Option<Turn>, ApiError> {
        if !self.is_huge {
            return Ok(None);
        }
        let turn = large_object_turn("requests", &context.info.namespace);
        let turn = tokio::time::timeout(deadline / 4, turn).await;
        turn.map(Some)
            .map_err(|_| too_many_requests(RETRY_AFTER_SECONDS))
    }
}

/// Estimates the size of a body as JSON. With YAML aliases or a JSON Patch `copy`, a short body can
/// expand to any size, so such a body counts as `MAX_COUNTED_JSON_BYTES`.
fn estimate_json_size(media_type: &str, body: &[u8]) -> usize {
    let media_type = media_type.to_ascii_lowercase();
    let has = |text: &str| memchr::memmem::find(body, text.as_bytes()).is_some();
    let is_json = || {
        offload::run_now(body.len(), || {
            serde_json::from_slice::<IgnoredAny>(body).is_ok()
        })
    };
    // The letters of "copy" can also be written as Unicode escapes.
    let may_copy = || [r#""copy""#, r"\u006", r"\u007"].into_iter().any(has);
    let has_aliases = || has("&") && has("*") && !is_json();
    if body.len() >= MAX_COUNTED_JSON_BYTES
        || (media_type.contains("json-patch") && may_copy())
        || (media_type.contains("yaml") && has_aliases())
    {
        MAX_COUNTED_JSON_BYTES
    } else if media_type.contains("protobuf") {
        2 * body.len()
    } else {
        body.len()
    }
}

fn is_stored_huge(entry: Arc<Entry>) -> bool {
    offload::run_now(entry.json.len(), || {
        entry.is_large() && entry.decoded_size() >= HUGE_DECODED_BYTES
    })
}

/// Whether a body may decode to a huge object. `json_size` is the result of [`estimate_json_size`].
/// The decoded size is computed from JSON, so other formats are converted first.
fn may_be_huge(media_type: &str, body: &[u8], json_size: usize) -> bool {
    let is_huge = |json: &[u8]| caravel_store::decoded_size(json) >= HUGE_DECODED_BYTES;
    let estimate = || {
        if media_type.to_ascii_lowercase().contains("protobuf") {
            // A body that cannot be converted within the limits counts as huge.
            body.len() > MAX_CONVERTED_BYTES
                || caravel_protobuf::to_json(body, 4 * MAX_CONVERTED_BYTES)
                    .ok()
                    .is_none_or(|json| is_huge(&json))
        } else if json_size > body.len() {
            // Except for protobuf, `estimate_json_size` exceeds the length only for a body with
            // YAML aliases or a JSON Patch `copy`. Such a body can expand to any size.
            true
        } else if matches!(body.trim_ascii_start(), [b'{' | b'[', ..]) {
            // The body is JSON.
            is_huge(body)
        } else {
            // The body is YAML without aliases. An estimate need not know which fields are strings.
            let is_string_field = false;
            body.len() > MAX_CONVERTED_BYTES
                || caravel_yaml::to_json(body, &|_path| is_string_field)
                    .is_ok_and(|json| is_huge(&json))
        }
    };
    // Decoding multiplies the size of JSON by at most `MAX_DECODING_EXPANSION`, so a smaller body
    // cannot be huge.
    json_size >= HUGE_DECODED_BYTES / MAX_DECODING_EXPANSION
        && offload::run_now(json_size, estimate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_bodies_that_may_decode_into_megabytes_need_a_large_object_permit() {
        let volumes = |count| {
            format!(
                r#"{{"volumes":[{}]}}"#,
                vec![r#"{"name":"v"}"#; count].join(",")
            )
        };
        let protobuf = |spec: String| {
            let pod = format!(r#"{{"apiVersion":"v1","kind":"Pod","spec":{spec}}}"#);
            caravel_protobuf::from_json(pod.as_bytes()).unwrap()
        };
        let long_text = format!(r#"{{"hostname":"{}"}}"#, "{,".repeat(50_000));
        let yaml = |item: &str| "volumes:\n".to_owned() + &item.repeat(2000);
        // A volume takes about 4 KiB once decoded, so 2000 volumes are huge and 100 are not. Text
        // and comments do not grow, even if the text looks like the punctuation of JSON.
        for (number, (media_type, body, expected)) in [
            ("json", volumes(100).into_bytes(), false),
            ("json", volumes(2000).into_bytes(), true),
            ("json", long_text.clone().into_bytes(), false),
            ("yaml", yaml("# a comment\n").into_bytes(), false),
            ("yaml", yaml("- name: v\n").into_bytes(), true),
            ("protobuf", protobuf(long_text), false),
            ("protobuf", protobuf(volumes(2000)), true),
        ]
        .into_iter()
        .enumerate()
        {
            let json_size = estimate_json_size(media_type, &body);
            assert_eq!(
                may_be_huge(media_type, &body, json_size),
                expected,
                "row {number}"
            );
        }
    }

    #[test]
    fn yaml_aliases_and_json_patch_copies_raise_the_size_estimate() {
        for (media_type, body, expands) in [
            ("application/YAML", "a: &a [x]\nb: [*a, *a]", true),
            ("application/apply-patch+yaml", "a: b", false),
            ("application/apply-patch+yaml", r#"{"a":"& * copy"}"#, false),
            ("application/json-patch+json", r#"[{"op":"copy"}]"#, true),
            (
                "application/json-patch+json",
                r#"[{"op":"c\u006fpy"}]"#,
                true,
            ),
            (
                "application/json-patch+json",
                r#"[{"value":"\u0026 copyright"}]"#,
                false,
            ),
        ] {
            let json_size = estimate_json_size(media_type, body.as_bytes());
            assert_eq!(json_size > body.len(), expands, "{body}");
        }
    }
}
