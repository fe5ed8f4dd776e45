//! Pooled HTTP/1.1 connections to pods. A connection has no task of its own. It is polled by the
//! task of the request that uses it (ADR 77).
//!
//! `Idle::send` takes an idle connection or opens one, and polls it until the response's head
//! arrives. The connection then moves into a `Lease`, through which the response's body polls it.
//! Dropping the lease returns the connection to `Idle`.
//!
//! An [`Account`] tracks the memory of one connection. Its `close_token` is cancelled when the
//! connection must close, for example to free memory for another namespace.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::dial::{HTTP1, Key, Peer};
use super::failure::Failure;
use super::{is_repeatable, take_request};
use crate::limits::shares::{Account, Full, MAX_BUFFER_BYTES, size_of_headers, size_of_target};
use crate::proxy::body::{self, Body};
use crate::server::wakes::{TrackingWaker, poll_when_woken};
use crate::spawn;

const MAX_IDLE_PER_POD: usize = 256;
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
/// A pod may be about to close a connection that has been idle for longer than this. A request that
/// cannot be retried, such as a POST, would then fail, so it uses a new connection.
const MAX_IDLE_FOR_UNSAFE_REQUEST: Duration = Duration::from_millis(900);
/// The most headers in a response.
const MAX_HEADERS: usize = 400;
/// How many times in a row a connection is polled before the polling task yields.
const MAX_POLLS: usize = 4;

/// The idle connections to each pod, oldest first, each with the time at which it became idle.
#[derive(Default)]
pub(super) struct Idle(Mutex<BTreeMap<Key, VecDeque<(Connection, Instant)>>>);

struct Connection {
    sender: SendRequest<Body>,
    /// hyper's connection future, which reads and writes. It is dropped as soon as it completes,
    /// because hyper fails a pending request, or gives it back unsent, only when this future is
    /// dropped.
    io: Option<BoxFuture<'static, ()>>,
    /// The waker with which `io` is polled. It records whether `io` needs to be polled again.
    tracking_waker: TrackingWaker,
    account: Arc<Account>,
}

/// A connection whose response is being read. When the lease is dropped, the connection returns to
/// the pool if that response is complete.
pub(super) struct Lease {
    connection: Option<Connection>,
    idle: Arc<Idle>,
    key: Key,
    /// Closes the connection on drop, if the pod has rejected an upload that is still being sent.
    _refused_upload: Option<DropGuard>,
}

/// Marks a body of unknown length as chunked. hyper would otherwise send such a GET without its
/// body.
pub(super) fn set_framing(request: &mut Request<Body>) {
    if request.body().size_hint().exact().is_none()
        && !request.headers().contains_key(header::CONTENT_LENGTH)
    {
        request.headers_mut().insert(
            header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        );
    }
}

/// Makes the request's body hold a clone of the returned marker, so that the reference count shows
/// whether the upload is still running. Returns `None` if there is nothing to upload.
fn mark_upload(request: &mut Request<Body>) -> Option<Arc<()>> {
    if request.body().is_end_stream() {
        return None;
    }
    let mark = Arc::new(());
    *request.body_mut() = body::with_guard(std::mem::take(request.body_mut()), mark.clone());
    Some(mark)
}

impl Idle {
    /// Sends the request on an idle or a new connection. `admit` opens the account of a new
    /// connection. After a failure, `request` still holds the request if it may be sent again.
    pub async fn send(
        self: &Arc<Self>,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
        request: &mut Option<Request<Body>>,
    ) -> Result<(Response<Incoming>, Arc<Account>, Lease), Failure> {
        let upload = request.as_mut().and_then(mark_upload);
        // The loop repeats only if an idle connection turns out to be closed.
        loop {
            let (mut connection, is_reused) =
                match self.take(pod.key(), request.as_ref().is_some_and(is_repeatable)) {
                    Some(connection) => (connection, true),
                    None => (Box::pin(Connection::open(pod, admit()?)).await?, false),
                };
            // A request with a long timeout allows the connection to be silent for longer.
            connection.account.stall_limit.extend_for(pod.timeout);
            let response = {
                let request = take_request(request)?;
                // Charge the request's head to the account. `false` means that this is not HTTP/2.
                connection.account.note_sent_head(
                    size_of_target(request.uri()) + size_of_headers(request.headers()),
                    false,
                );
                connection.sender.try_send_request(request)
            };
            let mut response = pin!(response);
            let sent =
                poll_fn(|task| connection.drive(task, |context| response.as_mut().poll(context)));
            let mut error = match sent.await {
                Ok(response) => {
                    let is_uploading = upload.is_some_and(|mark| Arc::strong_count(&mark) > 1);
                    let (account, status) = (connection.account.clone(), response.status());
                    return Ok((
                        response,
                        account,
                        self.lease(pod.key(), connection, status, is_uploading),
                    ));
                }
                Err(error) => error,
            };
            // hyper gives the request back if it has written none of it.
            if let Some(unsent) = error.take_message() {
                *request = Some(unsent);
                // The pod closed the connection while it was idle, which does not count as a failed
                // attempt.
                if is_reused {
                    continue;
                }
            }
            return Err(Failure::http(pod.address, error.into_error()));
        }
    }

    /// Takes the most recently used idle connection, unless it is too old for this request.
    fn take(&self, key: Key, is_repeatable: bool) -> Option<Connection> {
        let mut pods = self.0.lock();
        let idle = pods.get_mut(&key)?;
        let (_, since) = idle.back()?;
        if !is_repeatable && since.elapsed() >= MAX_IDLE_FOR_UNSAFE_REQUEST {
            return None;
        }
        idle.pop_back().map(|(connection, _)| connection)
    }

    fn lease(
        self: &Arc<Self>,
        key: Key,
        mut connection: Connection,
        status: StatusCode,
        is_uploading: bool,
    ) -> Lease {
        // Uploads and upgrades need their own task, because they continue while nothing reads the
        // response's body.
        if let Some(io) = connection
            .io
            .take_if(|_| is_uploading || status == StatusCode::SWITCHING_PROTOCOLS)
        {
            spawn::connection(io);
        }
        // A status of 300 or more during an upload means that the pod has rejected the upload.
        let is_refused = is_uploading && status.as_u16() >= 300;
        Lease {
            _refused_upload: is_refused
                .then(|| connection.account.close_token.clone().drop_guard()),
            connection: Some(connection),
            idle: self.clone(),
            key,
        }
    }

    pub fn sweep(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, idle| {
            idle.retain_mut(|(connection, since)| {
                now < *since + MAX_IDLE_TIME && connection.becomes_ready()
            });
            !idle.is_empty()
        });
    }
}

impl Connection {
    async fn open(pod: Peer<'_>, account: Arc<Account>) -> Result<Self, Failure> {
        let socket = TokioIo::new(pod.connect(Some(HTTP1), &account).await?);
        let mut builder = Builder::new();
        builder
            .preserve_header_case(true)
            .title_case_headers(true)
            .max_headers(MAX_HEADERS)
            .max_buf_size(MAX_BUFFER_BYTES)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true);
        let (sender, connection) = builder
            .handshake(socket)
            .await
            .map_err(|error| Failure::http(pod.address, error))?;
        let close_token = account.close_token.clone();
        let io = async move {
            // Serve the connection until it ends or its account is told to close.
            let closing = pin!(close_token.cancelled());
            tokio::select! {
                biased;
                () = poll_when_woken(closing) => {}
                _ = connection.with_upgrades() => {}
            }
        };
        Ok(Self {
            sender,
            io: Some(Box::pin(io)),
            tracking_waker: TrackingWaker::default(),
            account,
        })
    }

    /// Polls a response or its next frame with `poll`, and also the connection that produces it.
    ///
    /// The connection and the response wake each other, but both run in this task. To avoid
    /// rescheduling the task, `tracking_waker` catches those wake-ups, and the loop polls again.
    fn drive<T>(
        &mut self,
        task: &Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        for _ in 0..MAX_POLLS {
            let result = poll(&mut self.tracking_waker.context());
            // If there was no wake-up, `take_wake` registers `task` for the next one.
            if result.is_ready() || !self.tracking_waker.take_wake(task.waker()) {
                return result;
            }
            self.poll_io();
        }
        // There is more to do, but other tasks get their turn first.
        task.waker().wake_by_ref();
        Poll::Pending
    }

    /// Polls `io` once, and drops it if it has completed.
    fn poll_io(&mut self) {
        let Some(io) = &mut self.io else { return };
        let polled = io.as_mut().poll(&mut self.tracking_waker.context());
        if polled.is_ready() {
            self.io = None;
        }
    }

    /// Polls the connection once, and returns whether it can take a request.
    fn becomes_ready(&mut self) -> bool {
        self.poll_io();
        self.io.is_some() && self.sender.is_ready()
    }
}

impl Lease {
    pub fn drive<T>(
        &mut self,
        task: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        match &mut self.connection {
            Some(connection) => connection.drive(task, poll),
            None => poll(task),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Reuse a connection only if it is open and its response was read to the end. `has_spare`
        // requires plenty of free memory, so that idle connections never crowd out active ones.
        if let Some(mut connection) = self.connection.take()
            && connection.io.is_some()
            && (connection.sender.is_ready() || connection.becomes_ready())
            && connection.account.has_spare()
        {
            let mut pods = self.idle.0.lock();
            let idle = pods.entry(self.key).or_default();
            if idle.len() == MAX_IDLE_PER_POD {
                idle.pop_front();
            }
            idle.push_back((connection, Instant::now()));
        }
    }
}
