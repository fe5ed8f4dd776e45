//! Serves a client's HTTP/2 connection. It uses h2 directly rather than hyper, in order to reset a
//! single stalled stream, to send informational responses, and to widen the flow control windows
//! only after memory has been reserved for them.
//!
//! `serve` accepts the client's streams, and starts one task for each. In that task, `respond`
//! passes the request to the proxy and sends the response's head, and `send_body` sends its body.
//!
//! A connection's `account` tracks the memory that is charged to the connection.
//!
//! The functions that return `Option<()>` return `None` when their connection or stream has failed
//! or closed. The cause is not needed.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tokio::time::{sleep, timeout};

use super::http2_upload::Upload;
use super::linger::UnreadBody;
use super::stream::ClientStream;
use crate::limits::shares::{
    Charge, MAX_BUFFER_BYTES, MAX_STREAMS, STREAM_WINDOW, size_of_headers,
};
use crate::proxy::body::{self, Body};
use crate::server::connection::Connection;
use crate::server::informational::Informational;
use crate::server::timeouts::{STALL_GRACE_PERIOD, StallLimit};
use crate::{proxy, spawn};

const PING_PERIOD: Duration = Duration::from_secs(75);
/// The most streams that a client may open and reset before the proxy has accepted them. A normal
/// client may cancel all its streams, and then their replacements too. Any more resets count as a
/// rapid reset attack (CVE-2023-44487), and the connection is closed.
const MAX_CANCELLED: usize = 2 * MAX_STREAMS;
const CONNECTION_WINDOW: u32 = 1 << 20;
/// The windows of a connection with a large upload. A stream then carries 80 MB/s at a round-trip
/// time of 50 ms.
const WIDE_STREAM_WINDOW: u32 = 4 << 20;
const WIDE_CONNECTION_WINDOW: u32 = 5 << 20;

pub(super) async fn serve(stream: ClientStream, connection: &Arc<Connection>) -> Option<()> {
    let handshake = Builder::new()
        .max_concurrent_streams(MAX_STREAMS as u32)
        .max_pending_accept_reset_streams(MAX_CANCELLED)
        .initial_window_size(STREAM_WINDOW as u32)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(MAX_BUFFER_BYTES)
        .max_header_list_size(MAX_BUFFER_BYTES as u32)
        .handshake::<_, Bytes>(stream);
    let mut session = handshake.await.ok()?;
    // The size so far of the largest request body that is still arriving. The bodies raise this
    // value as data arrives, and `widen_windows` reads and resets it.
    let uploaded = Arc::new(AtomicUsize::new(0));
    // The memory that is reserved for the wide windows. A window that was granted cannot be taken
    // back, so the reservation lasts as long as the connection.
    let mut wide_windows = None;
    let mut pings = pin!(keep_alive(
        session.ping_pong()?,
        &connection.account.stall_limit
    ));
    loop {
        let accept = poll_fn(|context| {
            // `keep_alive` completes only if the client has not answered a ping.
            if pings.as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            if connection.is_closing() {
                session.graceful_shutdown();
            }
            if wide_windows.is_none() {
                wide_windows = widen_windows(&mut session, connection, &uploaded);
            }
            session.poll_accept(context)
        });
        let Some(Ok((request, reply))) = accept.await else {
            return None;
        };
        let (connection, uploaded) = (connection.clone(), uploaded.clone());
        spawn::connection(async move { _ = respond(&connection, request, reply, uploaded).await });
    }
}

/// Widens the flow control windows if an upload is large and the proxy has memory to spare. Returns
/// the memory that was reserved for them, or `None` if they stay as they are.
fn widen_windows(
    session: &mut h2::server::Connection<ClientStream, Bytes>,
    connection: &Connection,
    uploaded: &AtomicUsize,
) -> Option<Charge> {
    let largest_upload = uploaded.swap(0, Relaxed);
    // An upload counts as large once it has reached half of a stream's normal window.
    if largest_upload < STREAM_WINDOW / 2 {
        return None;
    }
    let charge = connection
        .account
        .charge_spare(WIDE_CONNECTION_WINDOW as usize)?;
    session.set_initial_window_size(WIDE_STREAM_WINDOW).ok()?;
    session.set_target_window_size(WIDE_CONNECTION_WINDOW);
    Some(charge)
}

/// Pings the client, and returns when the client does not answer. TCP keepalive is not enough: a
/// load balancer in front of the proxy answers it in the client's place, and it does not detect a
/// frozen client process.
async fn keep_alive(mut pings: PingPong, limit: &StallLimit) -> Option<()> {
    loop {
        sleep(PING_PERIOD).await;
        // A client that has paused reading does not see the ping either. So wait for as long as the
        // client is allowed to pause.
        let pong = timeout(limit.get(), pings.ping(Ping::opaque())).await;
        if !matches!(pong, Ok(Ok(_))) {
            return None;
        }
    }
}

/// Returns the error code with which a backend has reset its stream. gRPC clients map that code to
/// a status.
fn reset_reason(error: &(dyn std::error::Error + 'static)) -> Reason {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason())
        .unwrap_or(Reason::INTERNAL_ERROR)
}

/// Serves one stream. The function returns early if the client resets the stream or the connection
/// closes. A stream that is dropped unfinished is reset.
async fn respond(
    connection: &Arc<Connection>,
    request: Request<RecvStream>,
    mut reply: SendResponse<Bytes>,
    uploaded: Arc<AtomicUsize>,
) -> Option<()> {
    let is_http2 = true;
    let is_head = request.method() == Method::HEAD;
    let (head, stream) = request.into_parts();
    let (body, unread) = if stream.is_end_stream() {
        (body::empty(), None)
    } else {
        // `unread` gets the request's body back if the body is dropped before its end.
        let (body, unread) =
            UnreadBody::watch(Upload::new(stream, &head.headers, uploaded).boxed_unsync());
        (body, Some(unread))
    };
    // Wait for the response's head, and give up if the client resets the stream meanwhile.
    let response = {
        let (state, informational) = (connection.state()?, Informational::default());
        let mut handled = Box::pin(proxy::handle(
            connection,
            &state,
            &informational,
            Request::from_parts(head, body),
        ));
        let response_or_reset = poll_fn(|context| {
            if reply.poll_reset(context).is_ready() {
                return Poll::Ready(None);
            }
            let progress = handled.as_mut().poll(context);
            // Send the 1xx responses that this poll has queued.
            for interim in informational.take() {
                connection
                    .account
                    .note_sent_head(size_of_headers(interim.headers()), is_http2);
                _ = reply.send_informational(interim);
            }
            progress.map(Some)
        });
        // An `Err` is a response that the proxy has generated itself.
        response_or_reset.await?.unwrap_or_else(|local| *local)
    };
    // Read and discard the rest of the request's body in the background.
    if let Some(unread) = unread {
        unread.discard(&connection.account);
    }
    let (mut head, body) = response.into_parts();
    // The client may stop reading for the route's timeout plus `STALL_GRACE_PERIOD`.
    let stall_timeout = STALL_GRACE_PERIOD
        + head
            .extensions
            .get()
            .map_or(Duration::ZERO, |proxy::Timeout(time)| *time);
    adjust_headers(&mut head, &body)?;
    // The size of each sent head counts toward the memory of the connection.
    connection
        .account
        .note_sent_head(size_of_headers(&head.headers), is_http2);
    let is_complete = is_head || body.is_end_stream();
    let mut stream = reply
        .send_response(Response::from_parts(head, ()), is_complete)
        .ok()?;
    if !is_complete && send_body(body, &mut stream, stall_timeout).await.is_none() {
        stream.send_reset(Reason::INTERNAL_ERROR);
    }
    Some(())
}

/// Removes the hop-by-hop headers, and sets `Date` and `Content-Length`. h2 does none of that.
fn adjust_headers(head: &mut http::response::Parts, body: &Body) -> Option<()> {
    let headers = &mut head.headers;
    crate::proxy::headers::remove_hop_by_hop(headers);
    if !headers.contains_key(header::DATE) {
        let date = httpdate::fmt_http_date(caravel_host::clock::machine());
        headers.insert(header::DATE, HeaderValue::try_from(date).ok()?);
    }
    if let Some(length @ 1..) = body.size_hint().exact() {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
    if head.status == StatusCode::NO_CONTENT {
        headers.remove(header::CONTENT_LENGTH);
    }
    Some(())
}

/// Sends a response body. Fails if the client grants no flow control window within `stall_timeout`.
async fn send_body(
    mut body: Body,
    stream: &mut SendStream<Bytes>,
    stall_timeout: Duration,
) -> Option<()> {
    loop {
        // Wait for the backend's next frame, and give up if the client resets the stream.
        let next = poll_fn(|context| match stream.poll_reset(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(context).map(Some),
        });
        let Some(frame) = next.await? else {
            // The body has ended, so end the stream with an empty frame.
            return stream.send_data(Bytes::new(), true).ok();
        };
        // If the body fails, pass the backend's error code on to the client.
        let frame = frame.inspect_err(|error| stream.send_reset(reset_reason(&**error)));
        let data = match frame.ok()?.into_data() {
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
        };
        // h2 queues a whole frame regardless of the window, so wait for capacity before each frame.
        if !data.is_empty() {
            stream.reserve_capacity(1);
            let has_capacity = poll_fn(|context| {
                while stream.capacity() == 0 {
                    if !matches!(ready!(stream.poll_capacity(context)), Some(Ok(_))) {
                        return Poll::Ready(false);
                    }
                }
                Poll::Ready(true)
            });
            if timeout(stall_timeout, has_capacity).await != Ok(true) {
                return None;
            }
        }
        let is_last = body.is_end_stream();
        if is_last || !data.is_empty() {
            stream.send_data(data, is_last).ok()?;
        }
        if is_last {
            return Some(());
        }
    }
}
