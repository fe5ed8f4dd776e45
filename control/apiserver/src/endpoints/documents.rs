//! The bytes of OpenAPI documents that depend on definitions. With operators installed, writing one takes a large part of a second,
//! and every `helm install` asks for it.

mod spawn;

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_schema::openapi::Document;
use std::collections::VecDeque;
use tokio::sync::Mutex;

/// The oldest go first. One that is larger by itself is still kept, alone.
const MOST_BYTES: usize = 32 << 20;

/// By their etags. The lock is held while one is written, so that one thread at most does it.
#[derive(Default)]
pub(crate) struct Documents(Mutex<VecDeque<(String, Bytes)>>);

impl Documents {
    pub(crate) async fn body(&self, document: &Document) -> Result<Bytes, ApiError> {
        if document.is_written() {
            return Ok(document.body());
        }
        let mut kept = self.0.lock().await;
        if let Some((_, body)) = kept.iter().find(|(etag, _)| *etag == document.etag) {
            return Ok(body.clone());
        }
        let body = spawn::write(document.clone()).await?;
        let mut size = body.len() + kept.iter().map(|(_, body)| body.len()).sum::<usize>();
        while size > MOST_BYTES
            && let Some((_, oldest)) = kept.pop_front()
        {
            size -= oldest.len();
        }
        kept.push_back((document.etag.clone(), body.clone()));
        Ok(body)
    }
}
