//! Queues informational (1xx) responses on their way to the client. The producer and the consumer
//! both run in the request's task, so no waker is needed.

use std::sync::Arc;

use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::shares::size_of_headers;
use crate::proxy::body::Progress;
use crate::proxy::headers;

/// The size limit of one request's informational responses. Further ones are dropped.
const MAX_BYTES: usize = 16 << 10;
/// The bytes that each response counts towards that limit, in addition to its headers.
const RESPONSE_COST: usize = 128;

#[derive(Clone, Default)]
pub(crate) struct Informational(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    responses: Vec<Response<()>>,
    bytes_left: usize,
}

impl Informational {
    /// Enables informational responses for a request that has passed its access checks.
    pub fn begin(&self, head: &Parts) {
        let mut queue = self.0.lock();
        queue.bytes_left = if head.version == Version::HTTP_10 {
            0
        } else {
            MAX_BYTES
        };
        // Over HTTP/1.1, hyper itself sends `100 Continue` when the body is first read.
        if head.version == Version::HTTP_2 && headers::expects_continue(&head.headers) {
            queue.responses.push(response(StatusCode::CONTINUE));
        }
    }

    /// Queues the informational responses that a backend sends for `request`. Each response
    /// resets the request's idle timeout. A backend's `100 Continue` is not forwarded.
    pub fn collect<B>(&self, request: &mut Request<B>, progress: &Arc<Mutex<Progress>>) {
        let (queue, progress) = (self.0.clone(), Arc::downgrade(progress));
        hyper::ext::on_informational(request, move |sent| {
            if let Some(progress) = progress.upgrade() {
                progress.lock().last_frame = Instant::now();
            }
            if sent.status() == StatusCode::CONTINUE {
                return;
            }
            let mut queue = queue.lock();
            let left = queue
                .bytes_left
                .checked_sub(RESPONSE_COST + size_of_headers(sent.headers()));
            if let Some(left) = left {
                let mut response = response(sent.status());
                *response.headers_mut() = sent.headers().clone();
                response.headers_mut().remove(http::header::CONTENT_LENGTH);
                headers::remove_hop_by_hop(response.headers_mut());
                queue.responses.push(response);
                queue.bytes_left = left;
            }
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().responses.is_empty()
    }

    pub fn take(&self) -> Vec<Response<()>> {
        std::mem::take(&mut self.0.lock().responses)
    }
}

fn response(status: StatusCode) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = status;
    response
}
