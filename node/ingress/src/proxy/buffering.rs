//! Implements `proxy-request-buffering`: buffers a chunked upload to give it a `Content-Length`,
//! which PHP-FPM and WSGI servers need.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};

use crate::limits::backlog::Charged;
use crate::limits::shares::Account;
use crate::proxy::body::{self, Body, BoxError};

const MAX_BUFFERED: usize = 16 << 20;

/// Reads the whole body and sets its length. A body that exceeds `MAX_BUFFERED` or its client's
/// share of the memory is streamed instead, and stays chunked. The buffer's memory is charged to
/// the client's `account` until the buffer has been sent.
pub(crate) async fn collect(
    mut body: Body,
    account: &Arc<Account>,
    headers: &mut HeaderMap,
) -> Result<Body, BoxError> {
    let (mut buffer, mut charges) = (Vec::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        let capacity = (buffer.len() + data.len()).next_power_of_two();
        if capacity > buffer.capacity() {
            let charge = if capacity <= MAX_BUFFERED {
                account.charge(capacity - buffer.capacity()).ok()
            } else {
                None
            };
            let Some(charge) = charge else {
                // The buffer may not grow, so send what was read and stream the rest. `Charged`
                // holds the charges until the buffered bytes are dropped.
                let buffered = Bytes::from_owner(Charged(buffer.into(), charges));
                let already_read = stream::iter([buffered, data].map(Frame::data)).map(Ok);
                let frames = already_read.chain(BodyStream::new(body));
                return Ok(StreamBody::new(frames).boxed_unsync());
            };
            charges.push(charge);
            buffer.reserve_exact(capacity - buffer.len());
        }
        buffer.extend_from_slice(&data);
    }
    headers.insert(header::CONTENT_LENGTH, buffer.len().into());
    let buffered = Bytes::from_owner(Charged(buffer.into(), charges));
    Ok(body::full(buffered))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::shares::ClientLimits;

    #[tokio::test]
    async fn an_upload_too_large_to_buffer_is_streamed_intact_without_content_length() {
        // The columns are the upload's size in MiB, the memory for all clients in MiB, and whether
        // the upload gets a `Content-Length`.
        for (mib, pool, has_length) in [(16, 160, true), (17, 160, false), (3, 2, false)] {
            let account = ClientLimits::new(1, pool << 20)
                .admit([192, 0, 2, 1].into())
                .unwrap();
            let parts = Vec::from_iter((0..mib).map(|byte| vec![byte; 1 << 20]));
            let frames = stream::iter(parts.clone()).map(|part| Ok(Frame::data(Bytes::from(part))));
            let mut headers = HeaderMap::new();
            let body = collect(
                StreamBody::new(frames).boxed_unsync(),
                &account,
                &mut headers,
            )
            .await
            .unwrap();
            assert_eq!(
                headers.contains_key("content-length"),
                has_length,
                "{mib} of {pool} MiB"
            );
            assert!(body.collect().await.unwrap().to_bytes() == parts.concat());
        }
    }
}
