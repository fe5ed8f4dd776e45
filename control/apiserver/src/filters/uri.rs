//! Limits the length of a request's URI.

use crate::connection::body::Body;
use caravel_api::ApiError;
use http::Request;

/// The maximum length of the path and the query together, in bytes.
const MAX_URI: usize = 64 * 1024;

pub(super) fn limit(request: &Request<Body>) -> Result<(), ApiError> {
    let length = request
        .uri()
        .path_and_query()
        .map_or(0, |text| text.as_str().len());
    if length > MAX_URI {
        Err(ApiError::new(
            414,
            "RequestURITooLong",
            "the request URI is too long",
        ))
    } else {
        Ok(())
    }
}
