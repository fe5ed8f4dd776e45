//! Runs the ACME controller while this server is the leader. The controller reconciles each
//! namespace in which an annotated Ingress or Gateway requests certificates. Its tasks stop when
//! the leadership is lost.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind as _, ObjectName, time};
use caravel_controllers::Executor;
use caravel_controllers::engine::queue::Queue;
use caravel_controllers::engine::recorder;
use caravel_controllers::network::acme::{may_request, ranges};
use caravel_store::{Epoch, Event, Snapshot, Store, Watch, WatchFilter, WatchItem};
use caravel_supervisor::{TaskEnded, Tasks, monitored};
use futures::FutureExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::config::Config;
use crate::context::{Ca, Context};
use crate::reconcile::{SentEvents, reconcile};
use crate::records;
use crate::transport::Network;

/// The number of concurrent reconciles. The queue adds spare workers when all of these are busy.
const WORKERS: usize = 16;
/// Changes within this time are batched into one reconcile.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Runs during one leadership, and returns only if one of its loops has failed. Without a `config`,
/// it only records a warning on each annotated object, which says that ACME is not configured.
pub async fn run(
    store: Store,
    executor: Arc<dyn Executor>,
    config: Option<Config>,
    epoch: Epoch,
) -> TaskEnded {
    let ca = config.map(|config| {
        let client = caravel_host::blocking(|| config.client());
        Ca::new(
            config,
            Arc::new(Network(client.map_err(|error| error.to_string()))),
        )
    });
    let mut tasks = Tasks::default();
    let context = Context {
        events: recorder::start(&mut tasks, &store, executor.clone(), epoch),
        store,
        executor,
        epoch,
        clock: Box::new(time::now),
        ca,
    };
    tasks.spawn("orders", control(context.into()));
    tasks.first_end().await
}

/// The result of reconciling a namespace.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    /// No further reconcile is needed.
    Done,
    AgainAt(Timestamp),
    Failed,
}

impl Outcome {
    /// Converts the wall-clock time of `AgainAt` to the monotonic clock, which the queue uses.
    fn next_reconcile(self, context: &Context, now: Instant) -> Option<Instant> {
        let Self::AgainAt(at) = self else {
            return None;
        };
        let wait = Duration::try_from(at.duration_since(context.now())).unwrap_or_default();
        Some(now + wait)
    }
}

/// The queue's key for a namespace.
fn queue_key(namespace: &str) -> ObjectName {
    ObjectName::new(namespace, "")
}

/// The controller's loop: watches for changes, and hands namespaces to workers. It never returns.
///
/// The outer loop starts the watches, and queues every namespace that may have work. It repeats
/// only when a watch fails. The inner loop starts a worker for each namespace that is due. It then
/// waits for a changed object, for the queue's next timer, or for a worker to finish.
pub(crate) async fn control(context: Arc<Context>) {
    let (mut queue, mut workers) = (Queue::default(), JoinSet::new());
    // The namespaces that request certificates or have stored ACME state, each with the Events that
    // were already recorded in it. A change to a Secret triggers a reconcile only in these
    // namespaces.
    let mut active = HashMap::<String, SentEvents>::new();
    loop {
        let snapshot = context.store.snapshot();
        let Some([mut ingresses, mut gateways, mut secrets]) =
            watch(&context.store, &snapshot).await
        else {
            sleep(BATCH_DELAY).await;
            continue;
        };
        caravel_host::blocking(|| {
            // `ranges` returns the key ranges of Ingresses and of Gateways.
            let requesters = ranges()
                .map(|range| snapshot.list(&range))
                .into_iter()
                .flatten();
            let requesting = requesters
                .filter(|entry| may_request(entry))
                .map(|entry| &entry.meta.namespace);
            let all = requesting.chain(records::namespaces(&snapshot));
            all.chain(active.keys())
                .for_each(|namespace| queue.add(queue_key(namespace)));
        });
        drop(snapshot);
        loop {
            // Queue the delayed namespaces that are due.
            queue.wake(Instant::now());
            while let Some(key) = queue.take(WORKERS) {
                // The worker takes the sent Events along, and returns them with its outcome.
                let sent_events = std::mem::take(active.entry(key.namespace.clone()).or_default());
                workers.spawn(monitored(reconcile_catching_panics(
                    context.clone(),
                    key,
                    sent_events,
                )));
            }
            let due = queue.next_due();
            let (item, is_secret) = tokio::select! {
                item = ingresses.next() => (item, false),
                item = gateways.next() => (item, false),
                item = secrets.next() => (item, true),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => continue,
                Some(Ok((key, sent_events, outcome))) = workers.join_next() => {
                    let now = Instant::now();
                    let has_succeeded = outcome != Outcome::Failed;
                    queue.done(&key, has_succeeded, outcome.next_reconcile(&context, now), now);
                    // A namespace that needs no further reconcile is no longer active.
                    if outcome == Outcome::Done {
                        active.remove(&key.namespace);
                    } else {
                        active.insert(key.namespace, sent_events);
                    }
                    continue;
                }
            };
            match item {
                Ok(WatchItem::Event(event)) => {
                    let namespace = &event.entry.meta.namespace;
                    if !is_secret || active.contains_key(namespace) {
                        queue.later(&queue_key(namespace), Instant::now() + BATCH_DELAY);
                    }
                }
                Ok(_) => {}
                // A watch has failed, so list everything again.
                Err(_) => break,
            }
        }
    }
}

/// Starts the watches of annotated Ingresses, annotated Gateways, and Secrets.
async fn watch(store: &Store, snapshot: &Snapshot) -> Option<[Watch; 3]> {
    // The supervisor reports this task as stalled if the guard is held for too long.
    let _busy = caravel_supervisor::busy();
    let is_annotated = |event: &Event| {
        may_request(&event.entry) || event.previous.as_deref().is_some_and(may_request)
    };
    let annotated = |range| {
        let filter = WatchFilter::default().when("may request certificates", is_annotated);
        store.watch_where(range, filter, snapshot.revision())
    };
    let [ingresses, gateways] = ranges();
    let secrets = Secret::resource_type().prefix(None);
    Some([
        annotated(ingresses).await.ok()?,
        annotated(gateways).await.ok()?,
        store.watch(secrets, snapshot.revision()).await.ok()?,
    ])
}

async fn reconcile_catching_panics(
    context: Arc<Context>,
    key: ObjectName,
    mut sent_events: SentEvents,
) -> (ObjectName, SentEvents, Outcome) {
    let namespace = &key.namespace;
    let step = Box::pin(reconcile(&context, namespace, &mut sent_events));
    let outcome = match AssertUnwindSafe(step).catch_unwind().await {
        Ok(Ok(None)) => Outcome::Done,
        Ok(Ok(Some(at))) => Outcome::AgainAt(at),
        Ok(Err(error)) => {
            tracing::warn!(namespace, %error, "cannot write an ACME record");
            Outcome::Failed
        }
        Err(_panic) => {
            tracing::error!(namespace, "the ACME controller panicked; this is a bug");
            Outcome::Failed
        }
    };
    (key, sent_events, outcome)
}
