//! API Priority and Fairness (APF): limits how many requests run at once, and queues the others fairly.
//!
//! A FlowSchema assigns each request a priority level and a *flow*, such as its user. The request
//! needs a *seat* of that level to run. If none is free, the request waits in a bounded queue of
//! its flow. It gets 429 with Retry-After if that queue is full or the wait times out.
//!
//! Follows `apiserver/pkg/util/flowcontrol`. [`config`] reads the cluster's FlowSchemas and
//! priority levels, and [`fair`] decides which request runs next. A watch holds its seat until it
//! has sent its initial objects, and other long-running requests (logs, exec) take none.
//! Administrators (`system:masters`) are exempt.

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

/// The server's flow control: its configuration, seats, queues and metrics. A request passes
/// through these steps:
///
/// 1. `classify` finds its FlowSchema.
/// 2. `enter` determines its flow, and calls `take_seat`.
/// 3. `take_seat` takes a free seat, or queues the request (`Capacity::arrive`) and waits.
/// 4. The request runs while it holds its [`Permit`]. Dropping the permit frees the seat, which
///    `Capacity::dispatch` then sends to a queued request.
pub(crate) struct FlowControl {
    capacity: Arc<Capacity>,
    loaded: RwLock<LoadedConfig>,
    /// The newest store revision that was checked for a changed configuration. A request at this
    /// revision or an older one skips the check.
    current_at: AtomicU64,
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

/// The configuration in effect.
struct LoadedConfig {
    /// The store revision at which the configuration was read.
    read_at: Revision,
    /// A value that changes whenever a FlowSchema or a priority level changes.
    version: Version,
    config: Config,
}

/// The seats and queues. Each `Seat` and `QueuePosition` holds a reference to this, so that
/// dropping one can free its seat or its place in the queue.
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
    is_freed: bool,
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
        let control = Self {
            capacity: Arc::new(Capacity {
                pool: Mutex::new(SeatPool::new(&config.levels, seats)),
            }),
            loaded: RwLock::new(LoadedConfig {
                read_at: Revision(0),
                version: (0, Revision(0)),
                config,
            }),
            current_at: AtomicU64::new(0),
            metrics: Metrics::new(registry)?,
            hasher: RandomState::new(),
            accounts: AccountFlows::default(),
            relists: Relists::default(),
            retry_after: Mutex::default(),
        };
        control.apply(&control.loaded.read().config);
        Ok(control)
    }

    /// Finds the request's FlowSchema, in the configuration of `snapshot` or in a newer one.
    pub(crate) fn classify(
        &self,
        snapshot: &Snapshot,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Arc<Schema> {
        let revision = snapshot.revision();
        if revision.0 > self.current_at.load(Ordering::Acquire) {
            self.refresh(snapshot);
            self.current_at.fetch_max(revision.0, Ordering::Release);
        }
        self.loaded.read().config.classify(user, info).clone()
    }

    /// Loads the configuration of `snapshot`, if it differs from the current one and is newer.
    fn refresh(&self, snapshot: &Snapshot) {
        let version = config::version(snapshot);
        let is_stale = |loaded: &LoadedConfig| {
            loaded.version != version && loaded.read_at < snapshot.revision()
        };
        if !is_stale(&self.loaded.read()) {
            return;
        }
        let mut current = self.loaded.write();
        // Another request may have loaded it between the two locks.
        if !is_stale(&current) {
            return;
        }
        let config = Config::of(snapshot);
        for old in &current.config.schemas {
            if config.schemas.iter().all(|new| labels(new) != labels(old)) {
                self.metrics.remove_schema(labels(old));
            }
        }
        self.apply(&config);
        *current = LoadedConfig {
            read_at: snapshot.revision(),
            version,
            config,
        };
    }

    /// Divides the seats among the levels of `config`, which may let queued requests run.
    fn apply(&self, config: &Config) {
        let mut pool = self.capacity.pool.lock();
        pool.configure(&config.levels);
        self.metrics.remove_levels();
        self.retry_after.lock().clear();
        for level in &config.levels {
            let seats = pool.position(&level.name).map_or(0, |at| pool.nominal(at));
            self.metrics.set_nominal_seats(&level.name, seats);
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
        if schema.exempt {
            return Ok(Permit {
                _seat: None,
                _own_flow: None,
                _running: self.metrics.running(labels),
            });
        }
        let (flow, own_flow) = self.assign_flow(schema, user, info);
        // The first page of a node's list waits in `relists` first. Others pass at once.
        let relist_permit = if continues {
            None
        } else {
            self.relists.enter(user, info).await.map_err(|TimedOut| {
                self.metrics.rejected(labels, "time-out");
                too_many_requests(1)
            })?
        };
        let seat = self
            .take_seat(&schema.level, flow, continues, labels)
            .await?;
        drop(relist_permit);
        Ok(Permit {
            _seat: Some(seat),
            _own_flow: own_flow,
            _running: self.metrics.running(labels),
        })
    }

    /// Returns the hash that identifies the request's flow. The [`OwnFlow`] is set for a service
    /// account that gets a flow of its own.
    fn assign_flow(
        &self,
        schema: &Schema,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> (u64, Option<OwnFlow>) {
        // The second argument is set only for the flow that a namespace's service accounts share.
        let hash = |distinguisher: &str, shared_by_namespace: &str| {
            self.hasher
                .hash_one((&schema.name, (distinguisher, shared_by_namespace)))
        };
        // The distinguisher is the user's name, the request's namespace, or empty.
        let distinguisher = schema.flow(user, info);
        if let Some((namespace, account)) = user.as_service_account()
            && distinguisher == user.name
        {
            return match self.accounts.enter(namespace, account) {
                Some(own_flow) => (hash(distinguisher, ""), Some(own_flow)),
                // Too many of the namespace's accounts are active, so this one uses a shared flow.
                None => (hash("", namespace), None),
            };
        }
        (hash(distinguisher, ""), None)
    }

    async fn take_seat(
        &self,
        level: &str,
        flow: u64,
        continues: bool,
        labels: Labels<'_>,
    ) -> Result<Seat, ApiError> {
        let arrival = Capacity::arrive(&self.capacity, level, flow, continues);
        let mut position = match arrival {
            Ok(Admission::Seated(seat)) => {
                self.metrics.waited(labels, true, Duration::ZERO);
                return Ok(seat);
            }
            Ok(Admission::Queued(position)) => position,
            Err(why) => {
                self.metrics.rejected(labels, why.reason());
                return Err(self.reject(level));
            }
        };
        let since = Instant::now();
        let queued = self.metrics.queued(labels);
        let seat = position.wait_for_seat().await;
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

enum Admission {
    Seated(Seat),
    Queued(QueuePosition),
}

impl Capacity {
    fn arrive(
        this: &Arc<Self>,
        level: &str,
        flow: u64,
        continues: bool,
    ) -> Result<Admission, fair::Refused> {
        let mut pool = this.pool.lock();
        // The level may have been removed since the request was classified.
        let level = pool
            .position(level)
            .ok_or(fair::Refused::ConcurrencyLimit)?;
        match pool.arrive(level, flow, continues) {
            Arrival::Runs(ticket) => Ok(Admission::Seated(Seat::new(this, ticket))),
            Arrival::Refused(why) => Err(why),
            Arrival::Waits(ticket) => {
                let (sender, receiver) = oneshot::channel();
                let number = pool.number();
                pool.wait(ticket, Waiter { number, sender });
                Ok(Admission::Queued(QueuePosition {
                    capacity: this.clone(),
                    ticket,
                    number,
                    receiver,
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
                seat.is_freed = true;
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
            is_freed: false,
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if !self.is_freed {
            self.capacity.pool.lock().leave(self.ticket);
            Capacity::dispatch(&self.capacity);
        }
    }
}

/// A request's position in a queue. Dropping it removes the request from the queue.
struct QueuePosition {
    capacity: Arc<Capacity>,
    ticket: Ticket,
    number: u64,
    receiver: oneshot::Receiver<Seat>,
}

impl QueuePosition {
    async fn wait_for_seat(&mut self) -> Option<Seat> {
        match tokio::time::timeout(QUEUE_TIMEOUT, &mut self.receiver).await {
            Ok(seat) => seat.ok(),
            Err(_timed_out) => {
                let was_queued = self.give_up();
                if was_queued {
                    return None;
                }
                // The request got its seat just as the wait timed out.
                self.receiver.try_recv().ok()
            }
        }
    }

    /// Leaves the queue, and returns whether the request was still in it.
    fn give_up(&self) -> bool {
        let mut pool = self.capacity.pool.lock();
        pool.give_up(self.ticket, |waiter| waiter.number == self.number)
    }
}

impl Drop for QueuePosition {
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
    fn flow_control() -> (FlowControl, Registry) {
        let registry = Registry::new();
        (FlowControl::with(&registry, 24).unwrap(), registry)
    }

    async fn enter(
        control: &FlowControl,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Result<Permit, ApiError> {
        let schema = control.loaded.read().config.classify(user, info).clone();
        control.enter(&schema, user, info, false).await
    }

    fn has_metric(registry: &Registry, line: &str) -> bool {
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        text.lines().any(|found| found == line)
    }

    #[tokio::test(start_paused = true)]
    async fn one_users_flood_is_refused_while_other_users_are_served() {
        let (control, registry) = flow_control();
        let (joe, ann, info) = (user("joe"), user("ann"), pods("a"));
        let mut running = Vec::new();
        while let Some(Ok(permit)) = enter(&control, &joe, &info).now_or_never() {
            running.push(permit);
        }
        assert!(running.len() > 2 && running.len() < 24, "{}", running.len());
        // An administrator and a node still run.
        let masters = UserInfo::new("admin", &["system:masters"]);
        assert!(enter(&control, &masters, &info).now_or_never().is_some());
        assert!(
            enter(&control, &UserInfo::node("n"), &info)
                .now_or_never()
                .is_some()
        );
        // Joe's flow has 6 queues of 50 requests. Once they are full, he is refused without
        // waiting.
        let mut waiting: Vec<_> = (0..400)
            .map(|_| enter(&control, &joe, &info).boxed())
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
        let mut ann_waits = enter(&control, &ann, &info).boxed();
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
            // Only 16 lists of one node may wait in `relists`. The rest overflow the flow's queues.
            (1, 1000, 20, true),
            // These lists are so slow that the wait times out.
            (1000, 5, 1000, true),
        ] {
            let control = Arc::new(flow_control().0);
            let mut requests = tokio::task::JoinSet::new();
            for index in 0..nodes * lists {
                let (control, node) = (
                    control.clone(),
                    UserInfo::node(&format!("n{}", index % nodes)),
                );
                requests.spawn(async move {
                    let permit = enter(&control, &node, &pods("a")).await;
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
        let (control, _) = flow_control();
        let account = |namespace, name: usize| {
            let mut user = UserInfo::service_account(namespace, &name.to_string(), "uid");
            user.groups.push("system:authenticated".into());
            user
        };
        let accounts = Vec::from_iter((0..200).map(|name| account("greedy", name)));
        let (other, info) = (account("other", 0), pods("a"));
        let users = accounts.iter().cycle().take(10_000);
        let mut flood = Vec::from_iter(users.map(|user| enter(&control, user, &info).boxed()));
        let finished = Vec::from_iter(flood.iter_mut().filter_map(FutureExt::now_or_never));
        // Four accounts get their own flow, and the rest share one. A flow has 6 queues of 50.
        assert!(flood.len() - finished.len() <= 5 * 6 * 50);
        let queued = enter(&control, &other, &info).now_or_never();
        assert!(queued.is_none(), "another namespace is queued, not refused");
    }

    #[tokio::test(start_paused = true)]
    async fn a_queued_request_times_out_and_a_cancelled_one_leaks_no_seat() {
        let (control, registry) = flow_control();
        let (joe, info) = (user("joe"), pods("a"));
        let mut running = Vec::new();
        while let Some(Ok(permit)) = enter(&control, &joe, &info).now_or_never() {
            running.push(permit);
        }
        let seat_count = running.len();
        // The clock is paused, so it jumps to the queue's timeout.
        let error = enter(&control, &joe, &info).await.err().unwrap();
        assert_eq!(error.code, 429);
        let mut cancelled = enter(&control, &joe, &info).boxed();
        assert!(cancelled.as_mut().now_or_never().is_none());
        drop(cancelled);
        // This request gets a seat, but is dropped before it is polled again.
        let mut late = enter(&control, &joe, &info).boxed();
        assert!(late.as_mut().now_or_never().is_none());
        running.pop();
        drop(late);
        running.clear();
        while let Some(Ok(permit)) = enter(&control, &joe, &info).now_or_never() {
            running.push(permit);
        }
        assert_eq!(running.len(), seat_count, "no seat was lost");
        for line in [
            "apiserver_flowcontrol_current_inqueue_requests{flow_schema=\"global-default\",priority_level=\"global-default\"} 0",
            "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"global-default\",priority_level=\"global-default\",reason=\"time-out\"} 1",
        ] {
            assert!(has_metric(&registry, line), "{line}");
        }
    }
}
