//! Turns a failed HTTP request into a gRPC status with the standard error details, and keeps
//! metadata small (ADR 108).
//!
//! Python's client, grpcio, accepts 8 KiB of metadata. Beyond that it reports `RESOURCE_EXHAUSTED`,
//! and the real code is lost. The limits here add up to less than that after encoding.
//!
//! Three types are named `Status`. `meta::Status` is the Kubernetes error, and `tonic::Status` is
//! the gRPC result. `details::Status` is the protobuf message that carries the result's details.

use crate::encoding::respond;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use caravel_api::ApiError;
use caravel_rpc::details::bad_request::FieldViolation;
use caravel_rpc::details::{
    self, Any, BadRequest, ErrorInfo, RequestInfo, ResourceInfo, RetryInfo,
};
use http::{HeaderMap, HeaderValue, header};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, StatusCause};
use prost::Message;
use std::collections::HashMap;
use tonic::{Code, Status};

/// The limit for `grpc-message`, after percent-encoding.
const MAX_MESSAGE: usize = 1536;
/// The limit for `grpc-status-details-bin`. Base64 adds a third to it.
const MAX_DETAILS: usize = 4400;
/// The limit for all warnings of a successful call, as a client counts them.
const MAX_WARNING_METADATA: usize = 6 << 10;
/// The bytes that a client counts for each metadata entry, in addition to its value.
const ENTRY_OVERHEAD: usize = 48;
/// The most causes of an error that are considered. More would never fit into `MAX_DETAILS`.
const MAX_CAUSES: usize = 128;
/// The limit for a warning or a continue token, in bytes.
const MAX_TEXT: usize = 1024;
/// The limit for the description of a cause.
const MAX_DESCRIPTION: usize = 512;
/// The limit for a name, a field path or a reason.
const MAX_NAME: usize = 320;
const ELLIPSIS: &str = " ... ";

/// Everything that HTTP tells a caller about a failure.
#[derive(Default)]
pub(super) struct Failure {
    pub status: meta::Status,
    headers: HeaderMap,
}

impl Failure {
    /// Reads a response. A body that is not a Kubernetes Status becomes the message.
    pub(super) fn of_response(code: u16, headers: HeaderMap, body: &[u8]) -> Self {
        let mut status = serde_json::from_slice(body).unwrap_or_else(|_| meta::Status::default());
        status.code = Some(code.into());
        if status.message.is_none() {
            status.message = Some(String::from_utf8_lossy(body).trim().to_owned());
        }
        Self { status, headers }
    }

    /// Reads the Kubernetes Status that ends a watch or a command.
    pub(super) fn of_event(status: meta::Status) -> Self {
        Self {
            status,
            ..Self::default()
        }
    }

    pub(super) fn code(&self) -> Code {
        match self.status.code.unwrap_or_default() {
            400 | 406 | 414 | 415 | 422 => Code::InvalidArgument,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            405 | 501 => Code::Unimplemented,
            409 if self.status.reason.as_deref() == Some("AlreadyExists") => Code::AlreadyExists,
            409 => Code::Aborted,
            410 => Code::OutOfRange,
            413 | 429 => Code::ResourceExhausted,
            503 => Code::Unavailable,
            408 | 504 => Code::DeadlineExceeded,
            _ => Code::Internal,
        }
    }

    /// Builds the gRPC status. As long as its details are too large, the last cause or the last
    /// warning is dropped, from whichever list takes more bytes.
    pub(super) fn into_status(self) -> Status {
        let message = short_message(self.status.message.as_deref().unwrap_or_default());
        let causes = self.causes().iter().take(MAX_CAUSES);
        let mut causes = Vec::from_iter(causes.map(violation));
        let all_warnings = respond::warnings(&self.headers);
        let warnings = all_warnings.iter().map(|text| shortened(text, MAX_TEXT));
        let mut warnings = Vec::from_iter(warnings);
        let never_dropped = self.fixed_details();
        loop {
            let info = self.error_info(&warnings, all_warnings.len(), causes.len());
            let mut details = vec![any("ErrorInfo", &info)];
            if !causes.is_empty() {
                let field_violations = causes.clone();
                details.push(any("BadRequest", &BadRequest { field_violations }));
            }
            details.extend_from_slice(&never_dropped);
            let encoded = details::Status {
                code: self.code().into(),
                message: message.clone(),
                details,
            }
            .encode_to_vec();
            if encoded.len() <= MAX_DETAILS || (causes.is_empty() && warnings.is_empty()) {
                return Status::with_details(self.code(), message, encoded.into());
            }
            let cause_bytes: usize = causes.iter().map(Message::encoded_len).sum();
            let warning_bytes: usize = warnings.iter().map(String::len).sum();
            if warnings.is_empty() || cause_bytes > warning_bytes {
                causes.pop();
            } else {
                warnings.pop();
            }
        }
    }

    fn causes(&self) -> &[StatusCause] {
        let details = self.status.details.as_ref();
        details
            .and_then(|details| details.causes.as_deref())
            .unwrap_or_default()
    }

    /// Builds the `ErrorInfo` detail from the `warnings` that are kept. It also counts the omitted
    /// warnings and causes.
    fn error_info(
        &self,
        warnings: &[String],
        total_warnings: usize,
        kept_causes: usize,
    ) -> ErrorInfo {
        let code = self.status.code.unwrap_or(500);
        let mut metadata = HashMap::from([("httpStatus".to_owned(), code.to_string())]);
        let token = self.status.metadata.continue_.as_ref();
        if let Some(token) = token.filter(|token| (1..=MAX_TEXT).contains(&token.len())) {
            metadata.insert("continue".to_owned(), token.clone());
        }
        if !warnings.is_empty() {
            metadata.insert("warnings".to_owned(), warnings.join("\n"));
        }
        for (name, omitted) in [
            ("omittedCauses", self.causes().len() - kept_causes),
            ("omittedWarnings", total_warnings - warnings.len()),
        ] {
            if omitted > 0 {
                metadata.insert(name.to_owned(), omitted.to_string());
            }
        }
        // The reason is missing if the error was plain text, as for an unknown path, or if a
        // webhook denied the request without giving a reason.
        let default_reason = if code == 404 { "NotFound" } else { "Unknown" };
        ErrorInfo {
            reason: short_name(self.status.reason.as_deref().unwrap_or(default_reason)),
            domain: "caravel.io".to_owned(),
            metadata,
        }
    }

    /// The details that are never dropped.
    fn fixed_details(&self) -> Vec<Any> {
        let header_text = |name: &str| self.headers.get(name)?.to_str().ok();
        let status_details = self.status.details.as_ref();
        let mut details = Vec::new();
        let delay = header_text(header::RETRY_AFTER.as_str())
            .and_then(|seconds| seconds.parse::<i32>().ok())
            .or(status_details.and_then(|status_details| status_details.retry_after_seconds));
        if let Some(seconds) = delay.filter(|seconds| *seconds > 0) {
            let retry_delay = Some(details::Duration {
                seconds: seconds.into(),
                nanos: 0,
            });
            details.push(any("RetryInfo", &RetryInfo { retry_delay }));
        }
        if let Some(status_details) = status_details
            && let Some(kind) = &status_details.kind
        {
            let group = status_details.group.as_deref().unwrap_or_default();
            let resource = ResourceInfo {
                resource_type: short_name(format!("{kind}.{group}").trim_end_matches('.')),
                resource_name: short_name(status_details.name.as_deref().unwrap_or_default()),
            };
            details.push(any("ResourceInfo", &resource));
        }
        if let Some(id) = header_text("audit-id") {
            let request_id = short_name(id);
            details.push(any("RequestInfo", &RequestInfo { request_id }));
        }
        details
    }
}

pub(super) fn of(error: &ApiError) -> Status {
    Failure::of_event(error.to_status()).into_status()
}

/// The status for a request field that cannot become part of an HTTP request.
pub(super) fn invalid(field: &str, problem: impl std::fmt::Display) -> Status {
    let mut error = ApiError::bad_request(format!("{field}: {problem}"));
    error.details.get_or_insert_default().causes = Some(vec![StatusCause {
        field: Some(field.to_owned()),
        message: Some(problem.to_string()),
        reason: Some("FieldValueInvalid".to_owned()),
    }]);
    of(&error)
}

/// The metadata of a successful call, given the headers of its HTTP response.
pub(super) fn success_metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    if let Some(id) = headers.get("audit-id") {
        metadata.insert("audit-id", id.clone());
    }
    let mut size = 0;
    for warning in respond::warnings(headers) {
        let encoded = STANDARD_NO_PAD.encode(warning);
        if size + ENTRY_OVERHEAD + encoded.len() <= MAX_WARNING_METADATA
            && let Ok(value) = HeaderValue::from_str(&encoded)
        {
            size += ENTRY_OVERHEAD + encoded.len();
            metadata.append("warning-bin", value);
        }
    }
    metadata
}

/// Shortens `grpc-message` in the headers or trailers of any gRPC service. Many errors quote the
/// caller's input, and can therefore be long.
pub(super) fn limit_message(metadata: &mut HeaderMap) {
    let sent = metadata.get(Status::GRPC_MESSAGE);
    if sent.is_some_and(|sent| sent.len() > MAX_MESSAGE)
        && let Some(long) = Status::from_header_map(metadata)
    {
        let short = Status::new(long.code(), short_message(long.message()));
        // A percent-encoded message is always a valid header.
        let _ = short.add_header(metadata);
    }
}

/// The failure in the headers of a gRPC response, with the corresponding HTTP status.
pub(super) fn failure_in(headers: &HeaderMap) -> Option<ApiError> {
    let status = Status::from_header_map(headers)?;
    let (code, reason) = match status.code() {
        Code::Ok => return None,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => (400, "BadRequest"),
        Code::Unauthenticated => (401, "Unauthorized"),
        Code::PermissionDenied => (403, "Forbidden"),
        Code::NotFound | Code::Unimplemented => (404, "NotFound"),
        Code::AlreadyExists | Code::Aborted => (409, "Conflict"),
        Code::ResourceExhausted => (429, "TooManyRequests"),
        Code::Unavailable => (503, "ServiceUnavailable"),
        Code::DeadlineExceeded | Code::Cancelled => (504, "Timeout"),
        Code::Unknown | Code::Internal | Code::DataLoss => (500, "InternalError"),
    };
    Some(ApiError::new(code, reason, status.message()))
}

fn any(name: &str, detail: &impl Message) -> Any {
    Any {
        type_url: format!("type.googleapis.com/google.rpc.{name}"),
        value: detail.encode_to_vec(),
    }
}

fn violation(cause: &StatusCause) -> FieldViolation {
    let description = cause.message.as_deref().unwrap_or_default();
    FieldViolation {
        field: short_name(cause.field.as_deref().unwrap_or_default()),
        description: shortened(description, MAX_DESCRIPTION),
        reason: short_name(cause.reason.as_deref().unwrap_or_default()),
    }
}

/// Shortens a name, a field path or a reason to `MAX_NAME`.
fn short_name(text: &str) -> String {
    shortened(text, MAX_NAME)
}

fn shortened(text: &str, limit: usize) -> String {
    without_middle(text, limit, char::len_utf8)
}

/// Shortens a message so that it fits into `MAX_MESSAGE` after percent-encoding.
fn short_message(text: &str) -> String {
    without_middle(text, MAX_MESSAGE, |character| {
        if character.is_ascii_alphanumeric() || "-._,:/=()[]".contains(character) {
            1
        } else {
            // Each byte becomes `%XX`.
            3 * character.len_utf8()
        }
    })
}

/// Shortens a text to `limit` bytes, where `cost` gives the bytes of a character. It keeps both
/// ends, because a validation error names the field first and the rule last.
fn without_middle(text: &str, limit: usize, cost: fn(char) -> usize) -> String {
    if fitting_bytes(text.chars(), limit, cost) == text.len() {
        return text.to_owned();
    }
    let half = (limit - ELLIPSIS.chars().map(cost).sum::<usize>()) / 2;
    let start = fitting_bytes(text.chars(), half, cost);
    let end = text.len() - fitting_bytes(text.chars().rev(), half, cost);
    [&text[..start], ELLIPSIS, &text[end..]].concat()
}

/// Takes `characters` while their total cost is within `limit`, and returns their UTF-8 length.
fn fitting_bytes(
    characters: impl Iterator<Item = char>,
    limit: usize,
    cost: fn(char) -> usize,
) -> usize {
    let (mut spent, mut bytes) = (0, 0);
    for character in characters {
        spent += cost(character);
        if spent > limit {
            break;
        }
        bytes += character.len_utf8();
    }
    bytes
}

#[cfg(test)]
mod tests;
