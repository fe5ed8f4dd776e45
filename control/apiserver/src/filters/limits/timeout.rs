//! The deadline of a request that is not long-running. Upstream: apiserver/pkg/endpoints/filters/request_deadline.go.

use crate::request::context::RequestContext;
use caravel_api::ApiError;
use std::time::Duration;

/// The default and the maximum timeout.
const DEADLINE: Duration = Duration::from_secs(60);

/// The request's timeout. A client may shorten it with the query parameter `timeout`.
pub(super) fn deadline(context: &RequestContext) -> Result<Duration, ApiError> {
    let Some(text) = context.query.text("timeout") else {
        return Ok(DEADLINE);
    };
    let Ok(requested) = caravel_api::duration::parse(text) else {
        // Caravel 0.2.0 ignored this parameter, so existing clients may send values that are not Go
        // durations, such as `30` or `1d`. These get a warning instead of an error.
        if text.starts_with(|first: char| first.is_ascii_digit()) {
            context
                .annotations
                .warn("the timeout in the request URL is ignored: use a duration such as 30s");
            return Ok(DEADLINE);
        }
        let text = caravel_api::field::abbreviated(text);
        return Err(ApiError::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {text:?}"
        )));
    };
    let requested = Duration::try_from(requested)
        .ok()
        .filter(|requested| !requested.is_zero());
    Ok(requested.map_or(DEADLINE, |requested| requested.min(DEADLINE)))
}

pub(super) fn timed_out(_: tokio::time::error::Elapsed) -> ApiError {
    ApiError::timeout("request did not complete within the allotted timeout", 0)
}
