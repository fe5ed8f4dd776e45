//! A client's connection, and how its requests are doing. It counts as open while a request or a WebSocket holds it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::access_log::AccessLog;
use crate::body::Progress;
use crate::certificates::Loaded;
use crate::gateway::{Frontend, Mirrors};
use crate::headers::{Client, Forwarded};
use crate::pool::Pool;
use crate::shares::Account;

/// Beyond a request's own time-out. An HTTP/2 client that grants no window is noticed by nothing else.
const STALL: Duration = Duration::from_secs(60);

/// What all connections use.
#[derive(Default)]
pub(crate) struct Shared {
    pub pool: Arc<Pool>,
    pub access_log: AccessLog,
    pub challenges: crate::http01::Challenges,
    pub failures: crate::failure_log::FailureLog,
    pub certificates: Loaded,
    pub passwords: Arc<crate::guards::basic::Passwords>,
    pub egress: Arc<crate::guards::egress::Egress>,
    pub mirrors: Mirrors,
    pub held: crate::hold::Queue,
}

/// Where a connection came into a Gateway.
pub(crate) struct Entrance {
    pub frontend: Arc<Frontend>,
    /// With TLS, the one that the server name selected.
    pub listener: Option<String>,
}

pub(crate) struct Connection {
    pub client: Client,
    /// `None` on the ports of Ingresses.
    pub gateway: Option<Entrance>,
    pub shared: Arc<Shared>,
    pub account: Arc<Account>,
    requests: Mutex<Requests>,
    _open: TaskTrackerToken,
}

#[derive(Default)]
struct Requests {
    /// Each with its time-out.
    open: Vec<(Weak<Mutex<Progress>>, Duration)>,
    last_busy: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// No request has arrived yet.
    Silent,
    Busy,
    /// The client does not read a response.
    Stalled,
    Idle(Duration),
}

impl Connection {
    pub fn new(
        client: Client,
        shared: Arc<Shared>,
        account: Arc<Account>,
        open: TaskTrackerToken,
    ) -> Self {
        Self {
            client,
            gateway: None,
            shared,
            account,
            requests: Mutex::default(),
            _open: open,
        }
    }

    /// The client of one request, which may have come through a trusted proxy.
    pub fn client_of(&self, head: &http::request::Parts) -> Client {
        let forwarded = head.extensions.get::<Forwarded>();
        forwarded.map_or(self.client, |it| it.0)
    }

    pub fn note_request(&self) {
        self.account.parsed();
        self.requests.lock().last_busy = Some(Instant::now());
    }

    /// The request is open until the last reference to the result is dropped.
    pub fn track(&self, timeout: Duration) -> Arc<Mutex<Progress>> {
        let progress = Arc::new(Mutex::new(Progress {
            last_frame: Instant::now(),
            cut: None,
        }));
        let open = &mut self.requests.lock().open;
        open.retain(|(other, _)| other.strong_count() > 0);
        open.push((Arc::downgrade(&progress), timeout));
        progress
    }

    pub fn activity(&self, now: Instant) -> Activity {
        let mut requests = self.requests.lock();
        let open = requests.open.iter();
        let deadlines =
            open.filter_map(|(it, timeout)| Some(it.upgrade()?.lock().last_frame + *timeout));
        match (deadlines.min(), requests.last_busy) {
            (Some(first), _) if first + STALL < now => Activity::Stalled,
            (Some(_), _) => {
                requests.last_busy = Some(now);
                Activity::Busy
            }
            (None, Some(last)) => Activity::Idle(now - last),
            (None, None) => Activity::Silent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_response_that_nobody_takes_is_noticed() {
        let client = Client {
            ip: [192, 0, 2, 1].into(),
            is_tls: true,
            port: 443,
        };
        let account = crate::shares::Clients::default().admit(client.ip).unwrap();
        let open = tokio_util::task::TaskTracker::new().token();
        let (connection, start) = (
            Connection::new(client, Arc::default(), account, open),
            Instant::now(),
        );
        let after = |seconds| connection.activity(start + Duration::from_secs(seconds));
        assert_eq!(after(1), Activity::Silent);
        connection.note_request();
        let request = connection.track(Duration::from_secs(10));
        assert_eq!(after(70), Activity::Busy);
        assert_eq!(after(71), Activity::Stalled);
        drop(request);
        assert_eq!(after(75), Activity::Idle(Duration::from_secs(5)));
    }
}
