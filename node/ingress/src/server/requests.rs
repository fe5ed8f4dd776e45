//! Serves HTTP on a client's connection. The connection is closed if the client sends no first
//! request, stays idle or stops reading, or when the process shuts down.
//!
//! `serve` runs the HTTP server beside `supervise`, which checks the connection every 10 s. With
//! the default request timeout, `supervise` acts at these times:
//!
//! ```text
//! 10 s without a first request   it drops the connection
//! 75 s idle                      it asks the HTTP server to close gracefully
//! over 120 s idle                it drops the connection, if that is still open
//! ```

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::Either;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::stream::ClientStream;
use super::{http1, http2, linger};
use crate::server::connection::{Activity, Connection};
use crate::server::socket::Io;
use crate::server::wakes::poll_when_woken;

/// The idle timeout between requests. It exceeds the 60 s of common load balancers, so that a load
/// balancer closes the connection before this proxy does.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(75);
/// A connection is closed at the first activity check if no complete request head has arrived by
/// then.
const ACTIVITY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between the start of a shutdown and the graceful close of a connection. In that time,
/// a busy client learns from its next response that the connection will close.
const DRAIN_CLOSE_DELAY: Duration = Duration::from_secs(2);

/// Serves the connection until it is closed. Returns `Some` if the HTTP/1 server gave the stream
/// back for `linger::close`, and `None` if the stream was simply dropped.
pub(super) async fn serve(io: Box<dyn Io>, connection: Arc<Connection>) -> Option<()> {
    let first_check = Instant::now() + ACTIVITY_CHECK_INTERVAL;
    let Ok(Some((stream, is_http2))) = timeout_at(first_check, ClientStream::detect(io)).await
    else {
        return None;
    };
    // Only the HTTP/1 server gives the stream back when it is done.
    let served = if is_http2 {
        Either::Left(Box::pin(http2::serve(stream, &connection)).map(|_| None))
    } else {
        Either::Right(Box::pin(http1::serve(stream, &connection)))
    };
    let supervised = pin!(supervise(&connection, first_check, is_http2));
    // Poll `supervise` first. If it starts a graceful close, the HTTP server then notices that in
    // the same poll.
    let stream = tokio::select! {
        biased;
        () = poll_when_woken(supervised) => None,
        stream = served => stream,
    };
    // HTTP/1 returns the stream after its last response. Discard what the client still sends,
    // because a TCP reset could destroy that response.
    Box::pin(linger::close(stream?)).await;
    Some(())
}

/// Checks the connection periodically, and returns when it must be dropped.
async fn supervise(connection: &Connection, mut next_check: Instant, is_http2: bool) {
    let draining = &connection.shared.draining;
    loop {
        let is_shutting_down = draining
            .run_until_cancelled(sleep_until(next_check))
            .await
            .is_none();
        if is_shutting_down {
            sleep(DRAIN_CLOSE_DELAY).await;
        }
        let now = Instant::now();
        next_check = now + ACTIVITY_CHECK_INTERVAL;
        // Give back the memory that the connection has reserved for its next requests, and let it
        // free its buffers when it is next idle.
        connection.account.release_reserve();
        connection.set_may_release_buffers(true);
        // `Stalled` means that a request makes no progress, as when the client stops reading.
        let idle = match connection.activity(now) {
            // With HTTP/2, only the stalled stream is reset, and the connection stays open.
            Activity::Stalled if is_http2 => Duration::ZERO,
            Activity::NoRequestYet | Activity::Stalled => return,
            Activity::Busy => Duration::ZERO,
            Activity::Idle(time) => time,
        };
        // Dropping the connection could lose the buffered end of its last response. So drop it only
        // after `stall_limit` (at least 120 s), the time for which a client may stop reading.
        if idle > connection.account.stall_limit.get() {
            return;
        }
        // Check again early if the idle timeout expires before the next regular check.
        if idle < KEEP_ALIVE_TIMEOUT {
            next_check = next_check.min(now + (KEEP_ALIVE_TIMEOUT - idle));
        }
        let is_port_removed = || connection.state().is_none();
        if idle >= KEEP_ALIVE_TIMEOUT || draining.is_cancelled() || is_port_removed() {
            connection.close();
        }
    }
}
