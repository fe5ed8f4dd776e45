//! The API server's cleanup, which runs every second. It aborts the responses that clients have
//! stopped reading, and the open requests of machines whose credentials were revoked. It also
//! expires cached state.

use crate::authentication::revocation::OpenRequests;
use crate::connection::outbox::Outbox;
use crate::connection::wrong_clocks::WrongClocks;
use crate::endpoints::pages::PaginationSnapshots;
use caravel_store::Store;
use caravel_tunnel::Dialer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

const PERIOD: Duration = Duration::from_secs(1);

pub(crate) struct Housekeeping {
    pub store: Store,
    pub pagination_snapshots: Arc<PaginationSnapshots>,
    /// Connects to nodes, and caches the results of its probes.
    pub dialer: Dialer,
    /// The open requests of each machine.
    pub machine_requests: Arc<OpenRequests>,
    /// Accounts for the memory of responses that clients have not read yet.
    pub outbox: Arc<Outbox>,
    /// The clients that recently rejected this server's certificate as expired.
    pub wrong_clocks: Arc<WrongClocks>,
}

impl Housekeeping {
    /// Never returns.
    pub(crate) async fn run(&self) {
        let mut ticks = tokio::time::interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.wrong_clocks.expire(std::time::Instant::now());
            let aborted = self.sweep();
            if aborted > 0 {
                tracing::warn!(
                    answers = aborted,
                    "aborted responses that clients stopped reading"
                );
            }
        }
    }

    /// Runs the cleanup once, and returns the number of aborted responses.
    fn sweep(&self) -> usize {
        self.pagination_snapshots.expire();
        self.dialer.sweep();
        self.machine_requests.sweep(&self.store.snapshot());
        // Old revisions of objects (`superseded`) count towards the memory limit of unread
        // responses. Paginated lists keep such revisions alive, so drop their snapshots before
        // aborting responses.
        while self.outbox.exceeds_limit(self.store.superseded())
            && self.pagination_snapshots.forget_oldest()
        {}
        self.outbox.sweep(self.store.superseded())
    }
}
