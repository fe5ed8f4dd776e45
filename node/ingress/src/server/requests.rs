//! Serves HTTP on a client's connection. The connection is closed if the client sends no first
//! request, stays idle or stops reading, or when the process shuts down.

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

/// The idle timeout between requests. It exceeds the 60 s of common load balancers, so that they
/// close first.
const KEEP_ALIVE: Duration = Duration::from_secs(75);
/// The interval between activity checks. A connection is closed at the first check if no complete
/// request head has arrived by then.
const CHECK: Duration = Duration::from_secs(10);
/// The delay between the start of a shutdown and the graceful close of a connection. In that time,
/// a busy client learns from its next response that the connection will close.
const DRAIN_CHECK: Duration = Duration::from_secs(2);

pub(super) async fn serve(io: Box<dyn Io>, connection: Arc<Connection>) -> Option<()> {
    let first_check = Instant::now() + CHECK;
    let (stream, is_http2) = timeout_at(first_check, ClientStream::detect(io))
        .await
        .ok()??;
    let served = if is_http2 {
        Either::Left(Box::pin(http2::serve(stream, &connection)).map(|_| None))
    } else {
        Either::Right(Box::pin(http1::serve(stream, &connection)))
    };
    let supervised = pin!(supervise(&connection, first_check, is_http2));
    // Poll `supervise` first, so that the protocol notices a close in the same poll.
    let stream = tokio::select! {
        biased;
        () = poll_when_woken(supervised) => None,
        stream = served => stream,
    };
    Box::pin(linger::close(stream?)).await;
    Some(())
}

/// Checks the connection periodically, and returns when it must be dropped.
async fn supervise(connection: &Connection, mut check: Instant, is_http2: bool) {
    let draining = &connection.shared.draining;
    loop {
        if draining
            .run_until_cancelled(sleep_until(check))
            .await
            .is_none()
        {
            sleep(DRAIN_CHECK).await;
        }
        let now = Instant::now();
        check = now + CHECK;
        // Give back the memory that the connection has kept for its next requests.
        connection.account.release_reserve();
        connection.allow_release(true);
        let idle = match connection.activity(now) {
            // HTTP/2 resets only the stalled stream.
            Activity::Stalled if is_http2 => Duration::ZERO,
            Activity::Silent | Activity::Stalled => return,
            Activity::Busy => Duration::ZERO,
            Activity::Idle(time) => time,
        };
        // An idle connection is first closed gracefully below, because the end of its last response
        // may still be buffered. Drop it only when the client has had its full time to read that.
        if idle > connection.account.stall_limit.get() {
            return;
        }
        if idle < KEEP_ALIVE {
            check = check.min(now + (KEEP_ALIVE - idle));
        }
        if idle >= KEEP_ALIVE || draining.is_cancelled() || connection.state().is_none() {
            connection.close();
        }
    }
}
