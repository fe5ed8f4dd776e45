//! Runs one scrape task for each node, started and stopped as nodes are added and deleted.
//!
//! A *round* scrapes each metrics endpoint of one node, such as `/metrics/resource`, and passes the
//! response to that endpoint's [`EndpointHandler`].
//!
//! Regular rounds follow a schedule. An *extra round* runs in between, when a query needs new
//! series or a node reports a change in load. The [`Listener`] long-polls for those reports.
//!
//! ```text
//! gather              keeps one task for each node
//!   run_node          is that task: it runs `run_rounds` and the long poll concurrently
//!     run_rounds      waits until the next regular or extra round is due
//!       run_round     calls `scrape_endpoint` for each endpoint, under one deadline
//! ```

use crate::connection::Connection;
use crate::listener::{self, AfterRound, Listener, Transport};
use crate::{
    EndpointHandler, Gatherer, MAX_CONCURRENT_READS, NODE_LIST_PERIOD, Node, ROUND_TIMEOUT,
    schedule,
};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// The minimum time between the extra rounds that nodes request: for one node, and across all
/// nodes.
const EXTRA_INTERVAL_PER_NODE: Duration = Duration::from_millis(500);
const EXTRA_INTERVAL_OVERALL: Duration = Duration::from_millis(10);
/// How many requests for an extra round may be queued for one node.
const MAX_QUEUED_EXTRA_ROUNDS: usize = 4;

/// The state that all nodes' tasks share.
struct Shared {
    gatherer: Gatherer,
    /// Limits how many responses are read and processed at once.
    permits: Semaphore,
    /// When this leader began to scrape.
    began: Instant,
    node_count: AtomicUsize,
    /// Whether the nodes should be long-polled for changes in load.
    is_listening: watch::Sender<bool>,
    /// A lock that a task holds while it pauses before an extra round, so that the extra rounds of
    /// different nodes are spaced out.
    extra_round_spacing: Mutex<()>,
    /// The nodes whose metrics the handlers may have stored.
    scraped: parking_lot::Mutex<BTreeSet<String>>,
}

impl Shared {
    /// Starts or stops the long polls, depending on whether the listener needs them.
    fn update_is_listening(&self) {
        let listener = self.gatherer.listener.as_ref();
        let is_needed = listener.is_some_and(|listener| listener.is_needed());
        self.is_listening.send_if_modified(|is_listening| {
            let has_changed = *is_listening != is_needed;
            *is_listening = is_needed;
            has_changed
        });
    }

    fn forget(&self, node: &str) {
        for handler in &self.gatherer.handlers {
            handler.forget(node);
        }
    }
}

/// Tells the handlers to delete the metrics of all nodes when the gatherer's future is dropped. The
/// nodes' tasks cannot do that themselves: an aborted task may be dropped only after the next
/// gatherer has started, and would then erase that gatherer's data.
struct ForgetNodesOnDrop<'a>(&'a Shared);

impl Drop for ForgetNodesOnDrop<'_> {
    fn drop(&mut self) {
        self.0.gatherer.progress.end();
        for node in self.0.scraped.lock().iter() {
            self.0.forget(node);
        }
    }
}

type Task = AbortOnDropHandle<()>;

pub(crate) async fn gather(
    gatherer: Gatherer,
    mut list_nodes: impl FnMut() -> Vec<Node> + Send,
) -> Infallible {
    let shared = Arc::new(Shared {
        gatherer,
        permits: Semaphore::new(MAX_CONCURRENT_READS),
        began: Instant::now(),
        node_count: AtomicUsize::new(0),
        is_listening: watch::Sender::new(false),
        extra_round_spacing: Mutex::new(()),
        scraped: Default::default(),
    });
    // Declare the guard before `tasks`, so that the tasks are aborted before the guard is dropped.
    let _guard = ForgetNodesOnDrop(&shared);
    let mut tasks: BTreeMap<String, (Node, Task)> = BTreeMap::new();
    let mut current = list_nodes();
    let names = current.iter().map(|node| node.name.clone());
    // `progress` tracks the nodes whose first scrapes are still awaited. Metrics are served only
    // once no such node is left.
    shared.gatherer.progress.begin(names);
    loop {
        shared.node_count.store(current.len(), Ordering::Relaxed);
        shared.update_is_listening();
        let listed: BTreeMap<String, Node> = current
            .into_iter()
            .map(|node| (node.name.clone(), node))
            .collect();
        let deleted = tasks.extract_if(.., |name, _| !listed.contains_key(name));
        for (name, (_, task)) in deleted.collect::<Vec<_>>() {
            stop_node(&shared, &name, task).await;
        }
        start_nodes(&shared, listed, &mut tasks);
        sleep(NODE_LIST_PERIOD).await;
        current = list_nodes();
    }
}

/// Starts a task for each listed node that is new, whose address has changed, or whose task has
/// panicked.
fn start_nodes(
    shared: &Arc<Shared>,
    listed: BTreeMap<String, Node>,
    tasks: &mut BTreeMap<String, (Node, Task)>,
) {
    for (name, node) in listed {
        if let Some((known, task)) = tasks.get(&name) {
            if task.is_finished() {
                tracing::error!(node = name, "scraping a node panicked; this is a bug");
                // The other nodes' metrics must not wait for this node.
                shared.gatherer.progress.stop_waiting_for(&name);
            } else if *known == node {
                continue;
            }
        }
        shared.scraped.lock().insert(name.clone());
        let task = caravel_host::spawn(run_node(shared.clone(), node.clone()));
        tasks.insert(name, (node, AbortOnDropHandle::new(task)));
    }
}

/// Stops a node's task and forgets the node. It waits for the task first, so that no response is
/// delivered afterwards.
async fn stop_node(shared: &Shared, name: &str, task: Task) {
    task.abort();
    let _ = task.await;
    shared.scraped.lock().remove(name);
    shared.forget(name);
    shared.gatherer.progress.stop_waiting_for(name);
}

/// Runs one node's rounds, and concurrently its long poll.
async fn run_node(shared: Arc<Shared>, node: Node) {
    // The long poll requests extra rounds through this channel.
    let (request_sender, round_requests) = mpsc::channel(MAX_QUEUED_EXTRA_ROUNDS);
    let listening = async {
        if let Some(listener) = &shared.gatherer.listener {
            let polls = PollTransport {
                shared: &shared,
                node: &node,
                listener: &**listener,
                connection: None,
            };
            let is_needed = shared.is_listening.subscribe();
            let (name, permits) = (&node.name, &shared.permits);
            listener::listen(listener, name, polls, permits, is_needed, request_sender).await;
        }
    };
    tokio::join!(run_rounds(&shared, &node, round_requests), listening);
}

/// Runs the regular and extra rounds of one node. `round_requests` delivers the node's requests for
/// an extra round, each as a callback to run after that round.
async fn run_rounds(shared: &Shared, node: &Node, mut round_requests: mpsc::Receiver<AfterRound>) {
    // The callbacks of the requests that the next round will satisfy.
    let mut pending_callbacks = Vec::new();
    let mut next_extra_allowed_at = Instant::now();
    let mut regular_rounds_done = 0_u32;
    // This time is relative to `shared.began`.
    let mut last_regular_start = Duration::ZERO;
    let mut connection = None;
    // This time is computed once after each regular round, so that extra rounds do not move it.
    let mut next_regular_start = None;
    let mut failing_endpoints = vec![false; shared.gatherer.handlers.len()];
    loop {
        // The phase is this node's offset within the scrape period.
        let phase = schedule::phase(&node.name, shared.node_count.load(Ordering::Relaxed));
        let compute_next_start = || {
            shared.began
                + schedule::next(
                    phase,
                    regular_rounds_done,
                    last_regular_start,
                    shared.began.elapsed(),
                )
        };
        let due = *next_regular_start.get_or_insert_with(compute_next_start);
        // This completes when the node has requested an extra round, and both rate limits allow it.
        // It stores the callback first, because another round may begin during the wait and cancel
        // this future. That round then satisfies the request.
        let requested_by_node = async {
            pending_callbacks.push(round_requests.recv().await?);
            // Wait for this node's limit, and then for the limit across all nodes.
            sleep_until(next_extra_allowed_at).await;
            let _guard = shared.extra_round_spacing.lock().await;
            sleep(EXTRA_INTERVAL_OVERALL).await;
            next_extra_allowed_at = Instant::now() + EXTRA_INTERVAL_PER_NODE;
            Some(())
        };
        let is_extra = tokio::select! {
            biased;
            () = sleep_until(due) => false,
            // A query needs new series from all nodes.
            () = shared.gatherer.extra_round.notified() => true,
            Some(()) = requested_by_node => true,
        };
        // This round also satisfies the other requests that are queued by now.
        pending_callbacks.extend(
            std::iter::from_fn(|| round_requests.try_recv().ok()).take(MAX_QUEUED_EXTRA_ROUNDS),
        );
        let round_began = Instant::now();
        // The first round must be over when the second is due. A new leader serves no metrics until
        // every node has responded or failed, so a dead node must fail soon.
        let time_limit = if regular_rounds_done == 0 {
            schedule::SECOND_ROUND_DELAY
        } else {
            ROUND_TIMEOUT
        };
        run_round(
            shared,
            node,
            &mut connection,
            &mut failing_endpoints,
            is_extra,
            time_limit,
        )
        .await;
        pending_callbacks.drain(..).for_each(|callback| callback());
        if is_extra {
            continue;
        }
        last_regular_start = round_began - shared.began;
        next_regular_start = None;
        regular_rounds_done = regular_rounds_done.saturating_add(1);
        // A rate needs two samples, so metrics are not served until each node has been scraped
        // twice, or has failed.
        let has_first_endpoint_failed = failing_endpoints.first() == Some(&true);
        if regular_rounds_done >= 2 || has_first_endpoint_failed {
            shared.gatherer.progress.stop_waiting_for(&node.name);
        }
    }
}

/// Scrapes all endpoints of a node. An extra round scrapes only those for which
/// [`EndpointHandler::is_in_extra_rounds`] is true. `failing_endpoints` records for each endpoint
/// whether its last scrape failed.
async fn run_round(
    shared: &Shared,
    node: &Node,
    connection: &mut Option<Connection>,
    failing_endpoints: &mut [bool],
    is_extra: bool,
    time_limit: Duration,
) {
    let deadline = Instant::now() + time_limit;
    for (handler, is_failing) in shared.gatherer.handlers.iter().zip(failing_endpoints) {
        if is_extra && !handler.is_in_extra_rounds() {
            continue;
        }
        let response = scrape_endpoint(shared, node, connection, &**handler);
        let outcome = timeout_at(deadline, response).await.unwrap_or_else(|_| {
            // The request was interrupted, so the connection cannot be reused.
            *connection = None;
            Err(format!("no response within {time_limit:?}"))
        });
        log_transition(&node.name, handler.path(), &outcome, is_failing);
        if outcome.is_err() {
            handler.missed(&node.name);
        }
    }
}

/// Logs once when a node's scrapes start to fail, and once when they recover.
fn log_transition(node: &str, path: &str, outcome: &Result<(), String>, is_failing: &mut bool) {
    match outcome {
        Err(why) if !*is_failing => {
            tracing::info!(node, path, why, "cannot scrape a node's metrics")
        }
        Ok(()) if *is_failing => {
            tracing::info!(node, path, "a node's metrics can be scraped again")
        }
        _ => {}
    }
    *is_failing = outcome.is_err();
}

/// Scrapes one endpoint, and passes the response to its handler. One of [`Shared::permits`] is held
/// until the handler has processed the response.
async fn scrape_endpoint(
    shared: &Shared,
    node: &Node,
    connection: &mut Option<Connection>,
    handler: &dyn EndpointHandler,
) -> Result<(), String> {
    let mut idle = connection.take().filter(Connection::is_open);
    let body = handler.request_body(&node.name);
    loop {
        let is_reused_connection = idle.is_some();
        let mut open = match idle.take() {
            Some(open) => open,
            None => Connection::open(node, &shared.gatherer.dialer)
                .await
                .map_err(|error| error.to_string())?,
        };
        let response = open.send(
            handler.path(),
            body.clone(),
            handler.max_response_bytes(),
            &shared.permits,
        );
        match response.await {
            Ok((answer, _permit)) => {
                *connection = Some(open);
                return caravel_host::blocking_if_large(answer.body.len(), || {
                    handler.consume_response(&node.name, answer)
                })
                .map_err(|error| error.to_string());
            }
            // The connection was closed while it was idle. Retry on a new one.
            Err(error) if is_reused_connection && error.is_broken() => {}
            Err(error) => {
                *connection = Some(open);
                return Err(error.to_string());
            }
        }
    }
}

/// Sends one node's long polls, over a connection that the rounds do not use.
struct PollTransport<'a> {
    shared: &'a Shared,
    node: &'a Node,
    listener: &'a dyn Listener,
    connection: Option<Connection>,
}

impl Transport for PollTransport<'_> {
    async fn post(&mut self, body: Vec<u8>, permits: &Semaphore) -> Result<bytes::Bytes, String> {
        let connection = match self.connection.take().filter(Connection::is_open) {
            Some(open) => open,
            None => Box::pin(Connection::open(self.node, &self.shared.gatherer.dialer))
                .await
                .map_err(|error| error.to_string())?,
        };
        let path = self.listener.path();
        let (max_bytes, _timeout) = self.listener.limits();
        let connection = self.connection.insert(connection);
        let response = connection.send(path, body.into(), max_bytes, permits);
        let (answer, _) = response.await.map_err(|error| error.to_string())?;
        Ok(answer.body)
    }

    fn close(&mut self) {
        self.connection = None;
    }
}
