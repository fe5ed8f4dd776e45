//! Serializes discovery and OpenAPI documents off the async workers.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_schema::openapi::Document;

/// Serializes on a blocking thread, so that other requests are not delayed.
pub(super) async fn write(document: Document) -> Result<Bytes, ApiError> {
    let written = caravel_host::try_spawn_blocking(move || document.body()).await;
    written.map_err(ApiError::internal)
}
