//! Decodes and checks the AdmissionReview that a webhook returns. It does no I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use caravel_api::ApiError;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{StatusCause, StatusDetails};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The maximum number of characters of a webhook's message that the client receives.
const MAX_MESSAGE: usize = 32 << 10;
/// The maximum number of a webhook's status causes that the client receives.
const MAX_CAUSES: usize = 100;
/// The standard `Status` reasons. A webhook's reason is passed on only if it is one of these.
const REASONS: &[&str] = &[
    "AlreadyExists",
    "BadRequest",
    "Conflict",
    "Expired",
    "Forbidden",
    "Gone",
    "InternalError",
    "Invalid",
    "MethodNotAllowed",
    "NotAcceptable",
    "NotFound",
    "RequestEntityTooLarge",
    "ServerTimeout",
    "ServiceUnavailable",
    "Timeout",
    "TooManyRequests",
    "Unauthorized",
    "UnsupportedMediaType",
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<Response>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Response {
    pub allowed: Option<bool>,
    pub warnings: Option<Vec<String>>,
    pub audit_annotations: Option<BTreeMap<String, String>>,
    uid: Option<String>,
    status: Option<Status>,
    patch: Option<String>,
    patch_type: Option<String>,
}

#[derive(Clone, Default, Deserialize)]
struct Status {
    code: Option<i64>,
    message: Option<String>,
    reason: Option<String>,
    details: Option<Details>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Details {
    group: Option<String>,
    kind: Option<String>,
    name: Option<String>,
    retry_after_seconds: Option<i32>,
    causes: Option<Vec<Cause>>,
}

#[derive(Clone, Deserialize)]
struct Cause {
    field: Option<String>,
    message: Option<String>,
    reason: Option<String>,
}

/// Truncates text from a webhook for use in an error message.
pub(super) fn truncate(text: &str) -> String {
    text.chars().take(1024).collect()
}

/// Returns the response in an AdmissionReview, and the review's `apiVersion` and `kind`.
fn parse_review(body: &[u8]) -> Result<(Response, Option<String>, Option<String>), String> {
    let review: Review = serde_json::from_slice(body)
        .map_err(|error| format!("not an AdmissionReview: {}", truncate(&error.to_string())))?;
    Ok((
        review.response.ok_or("webhook response was absent")?,
        review.api_version,
        review.kind,
    ))
}

/// Decodes a body that has already passed `verify`.
pub(super) fn decode(body: &[u8]) -> Result<Response, String> {
    parse_review(body).map(|(response, ..)| response)
}

/// Decodes a response and checks it against the request. A `v1beta1` response is not checked,
/// because it may omit the uid, the API version and the patch type.
pub(super) fn verify(
    body: &[u8],
    version: &str,
    uid: &str,
    mutating: bool,
) -> Result<Response, String> {
    let (response, api_version, kind) = parse_review(body)?;
    if version != "v1" {
        return Ok(response);
    }
    let got = response.uid.as_deref().unwrap_or_default();
    if got != uid {
        return Err(format!(
            "expected response.uid={uid:?}, got {:?}",
            truncate(got)
        ));
    }
    let got = format!(
        "{}, Kind={}",
        api_version.unwrap_or_default(),
        kind.unwrap_or_default()
    );
    let wanted = "admission.k8s.io/v1, Kind=AdmissionReview";
    if got != wanted {
        return Err(format!(
            "expected webhook response of {wanted}, got {}",
            truncate(&got)
        ));
    }
    let has_patch = response
        .patch
        .as_ref()
        .is_some_and(|patch| !patch.is_empty());
    match (mutating, has_patch, response.patch_type.as_deref()) {
        (_, false, None) | (true, true, Some("JSONPatch")) => Ok(response),
        (false, true, _) => Err("validating webhook may not return response.patch".into()),
        (false, false, _) => Err("validating webhook may not return response.patchType".into()),
        (true, true, None) => {
            Err("webhook returned response.patch but not response.patchType".into())
        }
        (true, false, _) => {
            Err("webhook returned response.patchType but not response.patch".into())
        }
        (true, true, Some(other)) => Err(format!("unsupported patch type {:?}", truncate(other))),
    }
}

impl Response {
    /// The decoded JSON patch, or `None` if it has no operations.
    pub(super) fn patch(&self) -> Result<Option<Vec<u8>>, String> {
        let text = self
            .patch
            .as_deref()
            .unwrap_or_default()
            .replace(['\r', '\n'], "");
        let patch = STANDARD
            .decode(text)
            .map_err(|error| format!("received undecodable patch in webhook response: {error}"))?;
        Ok(Some(patch).filter(|patch| !matches!(patch.trim_ascii(), b"" | b"[]" | b"null")))
    }

    /// Builds the error that the client gets when the webhook denies its request.
    pub(super) fn denial(self, webhook: &str) -> ApiError {
        let status = self.status.unwrap_or_default();
        let denied = format!("admission webhook {webhook:?} denied the request");
        let texts = [&status.message, &status.reason];
        let explanation = texts.into_iter().flatten().find(|text| !text.is_empty());
        let message = match explanation {
            Some(why) => format!(
                "{denied}: {}",
                why.chars().take(MAX_MESSAGE).collect::<String>()
            ),
            None => format!("{denied} without explanation"),
        };
        let code = status
            .code
            .and_then(|code| u16::try_from(code).ok())
            .filter(|code| (400..600).contains(code));
        let reason = REASONS
            .iter()
            .find(|known| status.reason.as_deref() == Some(**known));
        let mut error = ApiError::new(code.unwrap_or(400), reason.unwrap_or(&""), message);
        error.details = status.details.map(|details| {
            let cause = |cause: Cause| StatusCause {
                field: cause.field,
                message: cause.message,
                reason: cause.reason,
            };
            Box::new(StatusDetails {
                causes: details
                    .causes
                    .map(|causes| causes.into_iter().take(MAX_CAUSES).map(cause).collect()),
                group: details.group,
                kind: details.kind,
                name: details.name,
                retry_after_seconds: details.retry_after_seconds,
                uid: None,
            })
        });
        error
    }
}
