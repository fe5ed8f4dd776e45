//! Caches the serialized OpenAPI documents that depend on CRDs. With the CRDs of several operators
//! installed, serializing a document takes a large part of a second, and every `helm install`
//! requests one.

mod spawn;

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_schema::openapi::Document;
use std::collections::VecDeque;
use tokio::sync::Mutex;

/// The size of the cache. The oldest documents are evicted first. A single document that is larger is still cached.
const MAX_BYTES: usize = 32 << 20;

/// The documents by etag, oldest first. The lock is held while a document is serialized, so that at
/// most one thread is busy with serializing.
#[derive(Default)]
pub(crate) struct Documents(Mutex<VecDeque<(String, Bytes)>>);

impl Documents {
    pub(crate) async fn body(&self, document: &Document) -> Result<Bytes, ApiError> {
        // A document that already holds its serialized form needs no cache.
        if document.is_encoded() {
            return Ok(document.body());
        }
        let mut cache = self.0.lock().await;
        if let Some((_, body)) = cache.iter().find(|(etag, _)| *etag == document.etag) {
            return Ok(body.clone());
        }
        let body = spawn::write(document.clone()).await?;
        let mut size = body.len() + cache.iter().map(|(_, body)| body.len()).sum::<usize>();
        while size > MAX_BYTES
            && let Some((_, oldest)) = cache.pop_front()
        {
            size -= oldest.len();
        }
        cache.push_back((document.etag.clone(), body.clone()));
        Ok(body)
    }
}
