//! Tests of the conversion from an HTTP error to a gRPC status. The status keeps the error's
//! details, and its metadata fits into a client's limit of 8 KiB.

use super::*;
use serde_json::json;

/// Decodes the status's detail of the protobuf type `name`.
fn detail<T: Message + Default>(status: &Status, name: &str) -> T {
    let sent = details::Status::decode(status.details()).unwrap();
    assert_eq!(sent.message, status.message());
    assert_eq!(sent.code, i32::from(status.code()));
    let mut details = sent.details.iter();
    let found = details.find(|any| any.type_url.ends_with(&format!(".{name}")));
    T::decode(&found.unwrap().value[..]).unwrap()
}

/// The metadata's size as Python's gRPC client counts it, plus 256 bytes for the content type and
/// the date.
fn size(metadata: &HeaderMap) -> usize {
    const OVERHEAD_PER_ENTRY: usize = 32;
    let entries = metadata.iter();
    let sizes = entries.map(|(name, value)| name.as_str().len() + value.len() + OVERHEAD_PER_ENTRY);
    256 + sizes.sum::<usize>()
}

fn headers_with_warnings(warnings: &[String]) -> HeaderMap {
    let mut response = respond::text(http::StatusCode::OK, "");
    respond::warn(&mut response, warnings);
    let mut headers = response.into_parts().0.headers;
    headers.insert("audit-id", "a".repeat(64).parse().unwrap());
    headers
}

#[test]
fn a_status_keeps_the_details_of_the_http_error() {
    let body = json!({
        "kind": "Status", "apiVersion": "v1", "reason": "Expired", "message": "too old",
        "metadata": {"continue": "token"},
        "details": {"group": "apps", "kind": "deployments", "name": "web", "retryAfterSeconds": 7,
                    "causes": [{"reason": "FieldValueRequired", "field": "spec", "message": "Required value"}]},
    });
    let headers = headers_with_warnings(&["one".into(), "twö".into()]);
    let status = Failure::of_response(410, headers, body.to_string().as_bytes()).into_status();
    assert_eq!(status.code(), Code::OutOfRange);
    assert_eq!(status.message(), "too old");
    let info: ErrorInfo = detail(&status, "ErrorInfo");
    assert_eq!(info.reason, "Expired");
    assert_eq!(
        json!(info.metadata),
        json!({"httpStatus": "410", "continue": "token", "warnings": "one\ntwö"})
    );
    let causes = detail::<BadRequest>(&status, "BadRequest").field_violations;
    assert_eq!(causes[0].field, "spec");
    assert_eq!(causes[0].reason, "FieldValueRequired");
    let retry: RetryInfo = detail(&status, "RetryInfo");
    assert_eq!(retry.retry_delay.unwrap().seconds, 7);
    let resource: ResourceInfo = detail(&status, "ResourceInfo");
    assert_eq!(resource.resource_type, "deployments.apps");
    let request: RequestInfo = detail(&status, "RequestInfo");
    assert_eq!(request.request_id.len(), 64);
}

#[test]
fn metadata_of_any_length_fits_into_8_kib() {
    for piece in ["a", " ", "%", "\"", "ü", "🦀", "a{ü"] {
        // Each text repeats `piece` `length` times, and there are `count` causes and warnings.
        for (length, count) in [(0, 500), (1, 500), (300, 40), (1024, 32), (20_000, 3)] {
            let text = format!("start{}end", piece.repeat(length));
            let cause = json!({"reason": text, "field": text, "message": text});
            let body = json!({
                "reason": text, "message": text, "metadata": {"continue": "t".repeat(length)},
                "details": {"group": text, "kind": text, "name": text, "retryAfterSeconds": 1,
                            "causes": vec![cause; count]},
            });
            let headers = headers_with_warnings(&vec![text.clone(); count]);
            assert!(size(&success_metadata(&headers)) < 8192);
            let failure = Failure::of_response(422, headers, body.to_string().as_bytes());
            let detailed = failure.into_status();
            let info: ErrorInfo = detail(&detailed, "ErrorInfo");
            assert!(info.metadata.contains_key("omittedCauses"));
            for status in [detailed, Status::invalid_argument(text)] {
                let mut metadata = HeaderMap::new();
                status.add_header(&mut metadata).unwrap();
                limit_message(&mut metadata);
                assert!(size(&metadata) < 8192, "{piece} {length}");
                let received = Status::from_header_map(&metadata).unwrap();
                assert_eq!(received.code(), Code::InvalidArgument);
                assert!(received.message().starts_with("start"));
                assert!(received.message().ends_with("end"));
            }
        }
    }
}
