//! API Priority and Fairness (APF): limits how many requests run at once, and queues the others fairly.
//!
//! A FlowSchema assigns each request a priority level and a *flow*, such as its user. The request
//! needs a *seat* of that level to run. If none is free, the request waits in a bounded queue of
//! its flow. It gets 429 with Retry-After if that queue is full or the wait times out.
//!
//! Follows `apiserver/pkg/util/flowcontrol`. [`config`] reads the cluster's FlowSchemas and
//! priority levels, and [`fair`] decides which request runs next. Long-running requests (watches,
//! logs, exec) take no seat, whereas upstream gives them one while they start. Administrators
//! (`system:masters`) are exempt.

mod accounts;
mod config;
mod fair;
mod metrics;
mod relists;
pub(crate) mod schema;

use crate::connection::retry_after::{RetryAfter, too_many_requests};
use crate::request::info::RequestInfo;
use accounts::{AccountFlows, OwnFlow};
use caravel_api::{ApiError, Revision};
use caravel_auth::UserInfo;
use caravel_exporter::{MetricsError, Registry};
use caravel_store::Snapshot;
use config::{Config, Version};
use fair::{Arrival, SeatPool, Ticket};
use metrics::{Labels, Metrics, labels};
use parking_lot::{Mutex, RwLock};
use relists::{Relists, TimedOut};
use schema::Schema;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The server's total number of seats. It is the sum of upstream's defaults for
/// `--max-requests-inflight` and `--max-mutating-requests-inflight`.
const SEATS: usize = 600;
/// The longest wait in a queue: a quarter of a request's deadline, as upstream.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// The server's flow control: its configuration, seats, queues and
/// metrics.
pub(crate) struct FlowControl {
    capacity: Arc<Capacity>,
    /// The store revision at which the configuration was read, a [`Version`] that changes whenever
    /// a FlowSchema or a priority level changes, and the configuration itself.
    config: RwLock<(Revision, Version, Config)>,
    /// The newest revision at which `config` is known to be current.
    checked: AtomicU64,
    metrics: Metrics,
    hasher: RandomState,
    /// Limits how many service accounts of one namespace get separate flows.
    accounts: AccountFlows,
    /// A queue in which the list requests of nodes wait before they request a seat. It absorbs the
    /// burst when many nodes list again at once.
    relists: Relists,
    /// The `Retry-After` of each priority level.
    retry_after: Mutex<HashMap<String, RetryAfter>>,
}

struct Capacity {
    pool: Mutex<SeatPool<Waiter>>,
}

/// A queued request, with the channel on which it receives its seat.
struct Waiter {
    /// Identifies the request within its queue.
    number: u64,
    sender: oneshot::Sender<Seat>,
}

/// An occupied seat. Dropping it dispatches the next queued request.
struct Seat {
    capacity: Arc<Capacity>,
    /// The indexes of the request's priority level and queue.
    ticket: Ticket,
    /// False if the seat was already freed, so that dropping it must do nothing.
    taken: bool,
}

/// The permission to run a request, until it is dropped.
pub(crate) struct Permit {
    _seat: Option<Seat>,
    /// Counts the service account among those of its namespace that have a flow of their own.
    _own_flow: Option<OwnFlow>,
    _running: metrics::GaugeGuard,
}

impl FlowControl {
    pub(crate) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        Self::with(registry, SEATS)
    }

    fn with(registry: &Registry, seats: usize) -> Result<Self, MetricsError> {
        let config = Config::new(Vec::new(), Vec::new());
        let flow = Self {
            capacity: Arc::new(Capacity {
                pool: Mutex::new(SeatPool::new(&config.levels, seats)),
            }),
            config: RwLock::new((Revision(0), (0, Revision(0)), config)),
            checked: AtomicU64::new(0),
            metrics: Metrics::new(registry)?,
            hasher: RandomState::new(),
            accounts: AccountFlows::default(),
            relists: Relists::default(),
            retry_after: Mutex::default(),
        };
        flow.apply(&flow.config.read().2);
        Ok(flow)
    }

    /// Finds the request's FlowSchema, in the configuration of `snapshot` or in a newer one.
    pub(crate) fn classify(
        &self,
        snapshot: &Snapshot,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Arc<Schema> {
        let revision = snapshot.revision();
        if revision.0 > self.checked.load(Ordering::Acquire) {
            self.refresh(snapshot);
            self.checked.fetch_max(revision.0, Ordering::Release);
        }
        self.config.read().2.classify(user, info).clone()
    }

    fn refresh(&self, snapshot: &Snapshot) {
        let version = config::version(snapshot);
        let is_stale = |(read_at, known, _): &(Revision, Version, Config)| {
            *known != version && *read_at < snapshot.revision()
        };
        if !is_stale(&self.config.read()) {
            return;
        }
        let mut current = self.config.write();
        if !is_stale(&current) {
            return;
        }
        let config = Config::of(snapshot);
        for old in &current.2.schemas {
            if config.schemas.iter().all(|new| labels(new) != labels(old)) {
                self.metrics.remove_schema(labels(old));
            }
        }
        self.apply(&config);
        *current = (snapshot.revision(), version, config);
    }

    fn apply(&self, config: &Config) {
        let mut pool = self.capacity.pool.lock();
        pool.configure(&config.levels);
        self.metrics.remove_levels();
        self.retry_after.lock().clear();
        for level in &config.levels {
            let seats = pool.position(&level.name).map_or(0, |at| pool.nominal(at));
            self.metrics.nominal(&level.name, seats);
        }
        drop(pool);
        Capacity::dispatch(&self.capacity);
    }

    /// Takes a seat, waiting in the flow's queue if necessary. `continues` is true for a list with
    /// a continue token.
    pub(crate) async fn enter(
        &self,
        schema: &Schema,
        user: &UserInfo,
        info: &RequestInfo,
        continues: bool,
    ) -> Result<Permit, ApiError> {
        let labels = labels(schema);
        let mut own_flow = None;
        let seat = if schema.exempt {
            None
        } else {
            // The second part is empty, except in the shared flow of a namespace.
            let mut flow = (schema.flow(user, info), "");
            if let Some((namespace, account)) = user.as_service_account()
                && flow.0 == user.name
            {
                own_flow = self.accounts.enter(namespace, account);
                // Too many of the namespace's accounts are active, so this one uses a shared flow.
                if own_flow.is_none() {
                    flow = ("", namespace);
                }
            }
            let flow = self.hasher.hash_one((&schema.name, flow));
            let _relist_permit = if continues {
                None
            } else {
                self.relists.enter(user, info).await.map_err(|TimedOut| {
                    self.metrics.rejected(labels, "time-out");
                    too_many_requests(1)
                })?
            };
            Some(self.seat(&schema.level, flow, continues, labels).await?)
        };
        Ok(Permit {
            _seat: seat,
            _own_flow: own_flow,
            _running: self.metrics.running(labels),
        })
    }

    async fn seat(
        &self,
        level: &str,
        flow: u64,
        continues: bool,
        labels: Labels<'_>,
    ) -> Result<Seat, ApiError> {
        let arrival = Capacity::arrive(&self.capacity, level, flow, continues);
        let mut waiting = match arrival {
            Ok(Entry::Seated(seat)) => {
                self.metrics.waited(labels, true, Duration::ZERO);
                return Ok(seat);
            }
            Ok(Entry::Waiting(waiting)) => waiting,
            Err(why) => {
                self.metrics.rejected(labels, why.reason());
                return Err(self.reject(level));
            }
        };
        let since = Instant::now();
        let queued = self.metrics.queued(labels);
        let seat = waiting.seat().await;
        drop(queued);
        self.metrics.waited(labels, seat.is_some(), since.elapsed());
        seat.ok_or_else(|| {
            self.metrics.rejected(labels, "time-out");
            self.reject(level)
        })
    }

    fn reject(&self, level: &str) -> ApiError {
        let mut by_level = self.retry_after.lock();
        by_level.entry(level.to_owned()).or_default().reject()
    }
}

enum Entry {
    Seated(Seat),
    Waiting(Waiting),
}

impl Capacity {
    fn arrive(
        this: &Arc<Self>,
        level: &str,
        flow: u64,
        continues: bool,
    ) -> Result<Entry, fair::Refused> {
        let mut pool = this.pool.lock();
        // The level may have been removed since the request was classified.
        let level = pool
            .position(level)
            .ok_or(fair::Refused::ConcurrencyLimit)?;
        match pool.arrive(level, flow, continues) {
            Arrival::Runs(ticket) => Ok(Entry::Seated(Seat::new(this, ticket))),
            Arrival::Refused(why) => Err(why),
            Arrival::Waits(ticket) => {
                let (sender, seat) = oneshot::channel();
                let number = pool.number();
                pool.wait(ticket, Waiter { number, sender });
                Ok(Entry::Waiting(Waiting {
                    capacity: this.clone(),
                    ticket,
                    number,
                    seat,
                }))
            }
        }
    }

    /// Gives each free seat to the next queued request.
    fn dispatch(this: &Arc<Self>) {
        loop {
            let next = this.pool.lock().next();
            let Some((ticket, waiter)) = next else { return };
            if let Err(mut seat) = waiter.sender.send(Seat::new(this, ticket)) {
                // The request was just cancelled. Free its seat here, because `Seat::drop` would recurse into this function.
                seat.taken = false;
                this.pool.lock().leave(ticket);
            }
        }
    }
}

impl Seat {
    fn new(capacity: &Arc<Capacity>, ticket: Ticket) -> Self {
        Self {
            capacity: capacity.clone(),
            ticket,
            taken: true,
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if self.taken {
            self.capacity.pool.lock().leave(self.ticket);
            Capacity::dispatch(&self.capacity);
        }
    }
}

/// A request's position in a queue. Dropping it removes the request from the queue.
struct Waiting {
    capacity: Arc<Capacity>,
    ticket: Ticket,
    number: u64,
    seat: oneshot::Receiver<Seat>,
}

impl Waiting {
    async fn seat(&mut self) -> Option<Seat> {
        match tokio::time::timeout(QUEUE_TIMEOUT, &mut self.seat).await {
            Ok(seat) => seat.ok(),
            Err(_) if self.give_up() => None,
            // The request got its seat just as the wait timed out.
            Err(_) => self.seat.try_recv().ok(),
        }
    }

    fn give_up(&self) -> bool {
        let mut pool = self.capacity.pool.lock();
        pool.give_up(self.ticket, |waiter| waiter.number == self.number)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.give_up();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::query::Query;
    use caravel_api::Catalog;
    use futures::FutureExt;
    use futures::future::join_all;

    fn pods(namespace: &str) -> RequestInfo {
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        RequestInfo::parse(
            &http::Method::GET,
            &path,
            &Query::default(),
            &Catalog::built_in(),
        )
    }

    fn user(name: &str) -> UserInfo {
        UserInfo::new(name, &["system:authenticated"])
    }

    /// Builds APF with 24 seats. The level `global-default` then has two nominal seats, and
    /// lends at most one of them. It may also borrow the seats that other levels lend.
    fn flow() -> (FlowControl, Registry) {
        let registry = Registry::new();
        (FlowControl::with(&registry, 24).unwrap(), registry)
    }

    async fn enter(
        flow: &FlowControl,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Result<Permit, ApiError> {
        let schema = flow.config.read().2.classify(user, info).clone();
        flow.enter(&schema, user, info, false).await
    }

    fn has_metric(registry: &Registry, line: &str) -> bool {
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        text.lines().any(|found| found == line)
    }

    #[tokio::test(start_paused = true)]
    async fn one_users_flood_is_refused_while_other_users_are_served() {
        let (flow, registry) = flow();
        let (joe, ann, info) = (user("joe"), user("ann"), pods("a"));
        let mut running = Vec::new();
        while let Some(Ok(permit)) = enter(&flow, &joe, &info).now_or_never() {
            running.push(permit);
        }
        assert!(running.len() > 2 && running.len() < 24, "{}", running.len());
        // An administrator and a node still run.
        let masters = UserInfo::new("admin", &["system:masters"]);
        assert!(enter(&flow, &masters, &info).now_or_never().is_some());
        assert!(
            enter(&flow, &UserInfo::node("n"), &info)
                .now_or_never()
                .is_some()
        );
        // Joe's flow has 6 queues of 50 requests. Once they are full, he is refused without
        // waiting.
        let mut waiting: Vec<_> = (0..400)
            .map(|_| enter(&flow, &joe, &info).boxed())
            .collect();
        let finished = join_all(
            waiting
                .iter_mut()
                .map(|entry| async { entry.now_or_never() }),
        )
        .await;
        let refused: Vec<_> = finished.into_iter().flatten().collect();
        assert_eq!(refused.len(), 400 - 6 * 50);
        for refused in refused {
            let error = refused.err().unwrap();
            assert_eq!((error.code, error.retry_after_seconds()), (429, Some(1)));
        }
        // Ann gets the next free seat, ahead of all of Joe's queued requests.
        let mut ann_waits = enter(&flow, &ann, &info).boxed();
        assert!(ann_waits.as_mut().now_or_never().is_none());
        running.pop();
        assert!(
            ann_waits
                .as_mut()
                .now_or_never()
                .is_some_and(|entry| entry.is_ok())
        );
        assert!(has_metric(
            &registry,
            "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"global-default\",priority_level=\"global-default\",reason=\"queue-full\"} 100"
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn the_lists_of_many_nodes_wait_and_only_a_flood_is_rejected() {
        // Each case has the number of nodes, the number of lists that each node sends, the duration
        // of one list in milliseconds, and whether any list is rejected.
        for (nodes, lists, time, is_rejected) in [
            (1000, 5, 20, false),
            (1, 1000, 20, true),
            (1000, 5, 1000, true),
        ] {
            let flow = Arc::new(flow().0);
            let mut requests = tokio::task::JoinSet::new();
            for index in 0..nodes * lists {
                let (flow, node) = (flow.clone(), UserInfo::node(&format!("n{}", index % nodes)));
                requests.spawn(async move {
                    let permit = enter(&flow, &node, &pods("a")).await;
                    tokio::time::sleep(Duration::from_millis(time)).await;
                    permit.is_err()
                });
            }
            let rejected = requests.join_all().await;
            assert_eq!(
                rejected.contains(&true),
                is_rejected,
                "{nodes} {lists} {time}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn service_accounts_of_one_namespace_cannot_fill_all_flow_control_queues() {
        let (flow, _) = flow();
        let account = |namespace, name: usize| {
            let mut user = UserInfo::service_account(namespace, &name.to_string(), "uid");
            user.groups.push("system:authenticated".into());
            user
        };
        let accounts = Vec::from_iter((0..200).map(|name| account("greedy", name)));
        let (other, info) = (account("other", 0), pods("a"));
        let users = accounts.iter().cycle().take(10_000);
        let mut flood = Vec::from_iter(users.map(|user| enter(&flow, user, &info).boxed()));
        let finished = Vec::from_iter(flood.iter_mut().filter_map(FutureExt::now_or_never));
        // The namespace gets at most 5 flows, each with 6 queues of 50 requests.
        assert!(flood.len() - finished.len() <= 5 * 6 * 50);
        let queued = enter(&flow, &other, &info).now_or_never();
        assert!(queued.is_none(), "another namespace is queued, not refused");
    }

    #[tokio::test(start_paused = true)]
    async fn a_queued_request_times_out_and_a_cancelled_one_leaks_no_seat() {
        let (flow, registry) = flow();
        let (joe, info) = (user("joe"), pods("a"));
        let mut running = Vec::new();
        while let Some(Ok(permit)) = enter(&flow, &joe, &info).now_or_never() {
            running.push(permit);
        }
        let seat_count = running.len();
        // The clock is paused, so it jumps to the queue's timeout.
        let error = enter(&flow, &joe, &info).await.err().unwrap();
        assert_eq!(error.code, 429);
        let mut cancelled = enter(&flow, &joe, &info).boxed();
        assert!(cancelled.as_mut().now_or_never().is_none());
        drop(cancelled);
        // This request gets a seat, but is dropped before it is polled again.
        let mut late = enter(&flow, &joe, &info).boxed();
        assert!(late.as_mut().now_or_never().is_none());
        running.pop();
        drop(late);
        running.clear();
        while let Some(Ok(permit)) = enter(&flow, &joe, &info).now_or_never() {
            running.push(permit);
        }
        assert_eq!(running.len(), seat_count, "no seat was lost");
        for (line, is_present) in [
            (
                "apiserver_flowcontrol_current_inqueue_requests{flow_schema=\"global-default\",priority_level=\"global-default\"} 0",
                true,
            ),
            (
                "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"global-default\",priority_level=\"global-default\",reason=\"time-out\"} 1",
                true,
            ),
        ] {
            assert_eq!(has_metric(&registry, line), is_present, "{line}");
        }
    }
}
