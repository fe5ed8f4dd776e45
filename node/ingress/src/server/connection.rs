//! A client's connection and the progress of its requests. The connection counts as open as long as
//! a request or a WebSocket holds a reference to it.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::limits::shares::Account;
use crate::proxy::body::Progress;
use crate::proxy::headers::{self, Client};
use crate::routing::gateway::{Frontend, Mirrors};
use crate::server::timeouts::STALL_GRACE_PERIOD;
use crate::server::worker::Worker;
use crate::source::certificates::LoadedCertificates;
use crate::source::state::{Current, State};
use crate::telemetry::access_log::AccessLog;

/// The state that all connections share.
#[derive(Default)]
pub(crate) struct Shared {
    /// The latest routing state, which is built from the cluster's objects.
    pub current: Current,
    /// Cancelled at shutdown, once the listeners are closed.
    pub draining: CancellationToken,
    /// Whether `draining` is cancelled. This copy can be read without a lock.
    is_draining: AtomicBool,
    pub access_log: AccessLog,
    /// The ACME HTTP-01 challenges to answer.
    pub challenges: crate::proxy::http01::Challenges,
    pub failures: crate::telemetry::failure_log::FailureLog,
    pub certificates: LoadedCertificates,
    pub passwords: Arc<crate::guards::basic::Passwords>,
    pub egress: Arc<crate::guards::egress::Egress>,
    /// The memory pool for mirrored requests.
    pub mirrors: Mirrors,
    /// The requests that wait for a Service that is scaled to zero.
    pub hold_queue: crate::proxy::hold::Queue,
}

impl Shared {
    pub fn new(current: Current, certificates: LoadedCertificates) -> Self {
        Self {
            current,
            certificates,
            ..Self::default()
        }
    }

    pub fn drain(&self) {
        self.is_draining.store(true, Relaxed);
        self.draining.cancel();
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }
}

/// Whose TLS settings a connection's handshake used: those of the Ingresses, or those of a Gateway.
pub(crate) enum Handshake {
    Ingress,
    /// A Gateway's port, with the name of the listener that the SNI selected.
    Gateway(Arc<Frontend>, String),
}

pub(crate) struct Connection {
    pub client: Client,
    /// The client's address, for `X-Forwarded-For`.
    address: HeaderValue,
    /// The node's port on which the connection was accepted.
    pub port: u16,
    pub handshake: Option<Handshake>,
    is_closing: AtomicBool,
    may_release_buffers: AtomicBool,
    pub worker: Arc<Worker>,
    pub shared: Arc<Shared>,
    /// The memory that this connection uses, which counts against its client's limit.
    pub account: Arc<Account>,
    requests: Mutex<Requests>,
    _open: TaskTrackerToken,
}

#[derive(Default)]
struct Requests {
    /// The open requests, each with its timeout.
    open: Vec<(Weak<Mutex<Progress>>, Duration)>,
    last_busy: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    NoRequestYet,
    Busy,
    /// A request has made no progress for its timeout plus `STALL_GRACE_PERIOD`, as when the client
    /// stops reading.
    Stalled,
    Idle(Duration),
}

impl Connection {
    pub fn new(
        client: Client,
        port: u16,
        shared: Arc<Shared>,
        worker: Arc<Worker>,
        account: Arc<Account>,
        open: TaskTrackerToken,
    ) -> Self {
        Self {
            client,
            address: headers::address(client.ip),
            port,
            handshake: None,
            is_closing: false.into(),
            may_release_buffers: true.into(),
            worker,
            shared,
            account,
            requests: Mutex::default(),
            _open: open,
        }
    }

    /// Returns the current routing state, or `None` if the connection's port is no longer served.
    pub fn state(&self) -> Option<Arc<State>> {
        self.shared
            .current
            .borrow()
            .clone()
            .filter(|state| state.serves(self.port))
    }

    pub fn address_header(&self, client: IpAddr) -> HeaderValue {
        if client == self.client.ip {
            self.address.clone()
        } else {
            headers::address(client)
        }
    }

    /// Lets the open requests finish, and accepts no more.
    pub fn close(&self) {
        self.is_closing.store(true, Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Relaxed)
    }

    /// Whether the HTTP/1 buffers may be released when the connection is next idle. A release
    /// clears the flag and a timer sets it again, so that a busy connection rarely reallocates.
    pub fn may_release_buffers(&self) -> bool {
        self.may_release_buffers.load(Relaxed)
    }

    pub fn set_may_release_buffers(&self, is_allowed: bool) {
        self.may_release_buffers.store(is_allowed, Relaxed);
    }

    /// Records that a request has arrived, and returns the current time.
    pub fn note_request(&self) -> Instant {
        // Parsing the request's head has emptied the read buffer.
        self.account.note_parsed();
        let mut requests = self.requests.lock();
        let now = Instant::now();
        requests.last_busy = Some(now);
        now
    }

    /// Starts tracking a request's progress. The request counts as open until the last reference to
    /// the returned value is dropped.
    pub fn track(&self, timeout: Duration) -> Arc<Mutex<Progress>> {
        // Raise the connection's limit on stalls, so that it does not cut this request's timeout
        // short.
        self.account.stall_limit.extend_for(timeout);
        let progress = Arc::new(Mutex::new(Progress {
            last_frame: Instant::now(),
            has_response: false,
            awaits_sender: false,
            abort_reason: None,
        }));
        let open = &mut self.requests.lock().open;
        open.retain(|(other, _)| other.strong_count() > 0);
        open.push((Arc::downgrade(&progress), timeout));
        progress
    }

    pub fn activity(&self, now: Instant) -> Activity {
        let mut requests = self.requests.lock();
        // The end of a request is not timestamped. So if any request was open since the last check,
        // the connection counts as busy until now.
        if !requests.open.is_empty() {
            requests.last_busy = Some(now);
        }
        requests.open.retain(|(other, _)| other.strong_count() > 0);
        let open = requests.open.iter();
        let deadlines = open.filter_map(|(progress, timeout)| {
            Some(progress.upgrade()?.lock().last_frame + *timeout)
        });
        match (deadlines.min(), requests.last_busy) {
            (Some(first), _) if first + STALL_GRACE_PERIOD < now => Activity::Stalled,
            (Some(_), _) => Activity::Busy,
            (None, Some(last)) => Activity::Idle(now - last),
            (None, None) => Activity::NoRequestYet,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_response_that_the_client_does_not_read_stalls_the_connection() {
        let client = Client {
            ip: [192, 0, 2, 1].into(),
            is_tls: true,
            port: 443,
            is_forwarded: false,
        };
        let account = crate::limits::shares::ClientLimits::default()
            .admit(client.ip)
            .unwrap();
        let worker = Worker::start(
            tokio::runtime::Handle::current(),
            Default::default(),
            Default::default(),
        );
        let open = tokio_util::task::TaskTracker::new().token();
        let (connection, start) = (
            Connection::new(client, 443, Arc::default(), worker, account, open),
            Instant::now(),
        );
        let after = |seconds| connection.activity(start + Duration::from_secs(seconds));
        assert_eq!(after(1), Activity::NoRequestYet);
        connection.note_request();
        let request = connection.track(Duration::from_secs(10));
        // The request's timeout of 10 s is followed by a grace period of 60 s.
        assert_eq!(after(70), Activity::Busy);
        assert_eq!(after(71), Activity::Stalled);
        drop(request);
        assert_eq!(after(76), Activity::Idle(Duration::ZERO));
        assert_eq!(after(81), Activity::Idle(Duration::from_secs(5)));
    }
}
