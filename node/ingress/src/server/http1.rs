//! Serves a client's HTTP/1 connection.
//!
//! hyper keeps 16 KiB of buffers for each connection, and cannot release them. So `serve`
//! alternates between two steps:
//!
//! 1. `serve_until_idle` gives the stream to a new hyper instance, which calls `respond` for each
//!    request. When the connection is idle, the stream is taken back and the instance is dropped.
//! 2. `serve` itself waits, without buffers, for the first bytes of the next request.
//!
//! hyper does not tell when it is idle, so a [`StageTracker`] infers that from its I/O.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;

use super::linger::UnreadBody;
use super::phase::{Stage, StageTracker, TrackedBody};
use super::stream::ClientStream;
use crate::limits::shares::{MAX_BUFFER_BYTES, size_of_headers};
use crate::proxy;
use crate::proxy::body;
use crate::proxy::headers;
use crate::server::connection::Connection;
use crate::server::informational::Informational;

/// Why hyper has returned the stream.
enum Ending {
    Closed,
    Idle,
}

/// Serves requests until the connection ends. Returns the stream if its last response was sent, so
/// that the caller can drain what the client is still sending. Closing a socket with unread data
/// would reset the connection, and the client could lose that response.
pub(super) async fn serve(
    mut stream: ClientStream,
    connection: &Arc<Connection>,
) -> Option<ClientStream> {
    loop {
        let ending;
        (stream, ending) = Box::pin(serve_until_idle(stream, connection)).await?;
        if matches!(ending, Ending::Closed) {
            return Some(stream);
        }
        // Wait for the next request. `stream.unread` has bytes that were received but not yet
        // parsed.
        let next_request = poll_fn(|context| {
            if connection.is_closing() {
                Poll::Ready(None)
            } else if stream.unread.is_empty() {
                stream.poll_more(context)
            } else {
                Poll::Ready(Some(()))
            }
        });
        if next_request.await.is_none() {
            stream.shutdown().await.ok()?;
            return Some(stream);
        }
    }
}

/// Runs one hyper instance. Returns `None` if the connection must be dropped at once.
async fn serve_until_idle(
    mut stream: ClientStream,
    connection: &Arc<Connection>,
) -> Option<(ClientStream, Ending)> {
    // This is the queue of informational (1xx) responses, which the stream writes itself.
    let informational = stream.informational.clone();
    let stage_tracker = stream.stage_tracker.get_or_insert_default().clone();
    stage_tracker.reset();
    let service = service_fn(|request: Request<Incoming>| {
        stage_tracker.note_request(!request.body().is_end_stream());
        // The future is boxed, or hyper would reserve its memory even between requests.
        Box::pin(respond(connection, &informational, &stage_tracker, request))
    });
    let mut instance = Builder::new()
        .preserve_header_case(true)
        .title_case_headers(true)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let run_instance = poll_fn(|context| {
        let is_closing = connection.is_closing();
        if is_closing {
            Pin::new(&mut instance).graceful_shutdown();
        }
        let mut polled = Pin::new(&mut instance).poll(context);
        // Releases are rate-limited, or a busy connection would allocate buffers for every request.
        let may_release = connection.may_release_buffers();
        if polled.is_pending() && may_release && stage_tracker.stage() == Stage::Flushed {
            // The response is sent. Let hyper try to read: with no new request, it turns `Idle`.
            polled = Pin::new(&mut instance).poll(context);
        }
        match polled {
            // The connection has failed, so no response can reach the client. Drop it at once.
            Poll::Ready(Err(error)) if !error.is_parse() => Poll::Ready(None),
            // hyper has sent its last response, which after a parse error is its own error
            // response.
            Poll::Ready(_) => Poll::Ready(Some(Ending::Closed)),
            Poll::Pending if may_release && stage_tracker.stage() == Stage::Idle => {
                connection.set_may_release_buffers(false);
                Poll::Ready(Some(Ending::Idle))
            }
            // This hyper instance has not seen a request yet. Its graceful shutdown would wait for
            // the rest of a partial first request, so close the connection here.
            Poll::Pending if is_closing && stage_tracker.stage() == Stage::Fresh => {
                Poll::Ready(None)
            }
            Poll::Pending => Poll::Pending,
        }
    });
    let ending = run_instance.await?;
    // Take the stream back, with any bytes that hyper has read but not parsed.
    let parts = instance.into_parts()?;
    let mut stream = parts.io.into_inner();
    stream.unread = [&parts.read_buf[..], &stream.unread[..]].concat();
    Some((stream, ending))
}

/// Passes one request to the proxy, and prepares the response for HTTP/1.
async fn respond(
    connection: &Arc<Connection>,
    informational: &Informational,
    stage_tracker: &Arc<StageTracker>,
    request: Request<Incoming>,
) -> Result<Response<TrackedBody>, &'static str> {
    let state = connection.state().ok_or("the port is no longer served")?;
    let version = request.version();
    // This receives the rest of the request's body if the proxy does not read all of it.
    let mut leftover_body = None;
    let request = request.map(|incoming| {
        if incoming.is_end_stream() {
            return body::empty();
        }
        let (body, rest) = UnreadBody::watch(incoming.map_err(Into::into).boxed_unsync());
        leftover_body = Some(rest);
        body
    });
    let expects_continue = leftover_body.is_some() && headers::expects_continue(request.headers());
    // An `Err` is a response that the proxy has generated itself.
    let mut response = proxy::handle(connection, &state, informational, request)
        .await
        .unwrap_or_else(|local| *local);
    if !informational.is_empty() {
        // Yield, so that the stream writes the queued informational (1xx) responses first. If the
        // client is not reading, they stay queued, and are then dropped.
        tokio::task::yield_now().await;
        informational.take();
    }
    // An HTTP/1.0 client must not be promised keep-alive if the connection may close after this
    // response. hyper would promise it for an HTTP/1.1 response, so use the request's version.
    if response.body().size_hint().exact().is_none()
        || response.headers().contains_key(header::CONNECTION)
    {
        *response.version_mut() = version;
    }
    let headers = response.headers_mut();
    // If the request had `Expect: 100-continue` and its body was not read, the client may or may
    // not still send that body. The next bytes could then be a body or a request.
    let are_next_bytes_ambiguous = expects_continue
        && leftover_body
            .as_ref()
            .is_some_and(UnreadBody::was_dropped_before_end);
    if connection.shared.is_draining() || are_next_bytes_ambiguous {
        headers
            .entry(header::CONNECTION)
            .or_insert(HeaderValue::from_static("close"));
    }
    // If the connection stays open, the next request can be read only after the rest of this body.
    // So read and discard that rest in the background.
    let stays_open = !headers.contains_key(header::CONNECTION);
    if let Some(rest) = leftover_body.filter(|_| stays_open) {
        rest.discard(&connection.account);
    }
    // Count the headers towards the connection's memory.
    let is_http2 = false;
    connection
        .account
        .note_sent_head(size_of_headers(headers), is_http2);
    // After an upgrade, the connection must never count as idle. So the end of this response is not
    // reported to `stage_tracker`.
    let stage_tracker =
        (response.status() != StatusCode::SWITCHING_PROTOCOLS).then(|| stage_tracker.clone());
    Ok(response.map(|body| TrackedBody {
        body,
        stage_tracker,
    }))
}
