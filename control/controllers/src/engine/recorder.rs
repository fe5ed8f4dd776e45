//! The event recorder. Controllers send it *records*, which are events that have not been written
//! yet. The recorder deduplicates, aggregates and rate-limits the records as client-go's correlator
//! does, and then creates an Event or increments the count of an existing one.
//!
//! Events are best effort: a failed write is never retried, and never delays a controller.

use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use caravel_api::{ObjectName, time};
use caravel_store::{Epoch, Store};
use caravel_supervisor::Tasks;
use futures::FutureExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Event;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::engine::events::{Correlator, EventRecord, EventWrite};
use crate::engine::writes::action::{Action, name_of};
use crate::engine::writes::executor::Executor;

/// The number of records that may wait in the channel, and in each namespace's queue. Further records are dropped.
pub const WAITING: usize = 1024;
/// The maximum number of namespaces with a write in flight.
const MAX_NAMESPACES: usize = 64;
/// The maximum number of a namespace's records that are written concurrently, so that they can
/// share a Raft entry.
const BATCH: usize = 16;

/// Starts a recorder as one of `tasks`. `epoch` is the leader's term, after which the recorder's
/// writes are refused.
pub fn start(
    tasks: &mut Tasks,
    store: &Store,
    executor: Arc<dyn Executor>,
    epoch: Epoch,
) -> mpsc::Sender<EventRecord> {
    let (sender, records) = mpsc::channel(WAITING);
    let recording = write_records(store.clone(), executor, epoch, records);
    tasks.spawn("events", async {
        recording.await;
        // The sender is dropped only if the task that held it has failed. The first of `tasks` to
        // end is reported as the cause of the failure, so the recorder's task must not end first.
        std::future::pending::<()>().await;
    });
    sender
}

/// Writes records until all senders are dropped. Each namespace has its own queue and writes one batch at a time, so
/// that a slow webhook delays no other namespace.
async fn write_records(
    store: Store,
    executor: Arc<dyn Executor>,
    epoch: Epoch,
    mut records: mpsc::Receiver<EventRecord>,
) {
    let mut batcher = Batcher::default();
    let mut writes = JoinSet::new();
    // A namespace has a queue, possibly an empty one, exactly while it has a batch in flight.
    let mut queues = HashMap::<Option<String>, VecDeque<EventRecord>>::new();
    loop {
        // Wait for a namespace that can start a batch: one that was idle and gets a record, or one
        // whose previous batch has finished.
        let namespace = tokio::select! {
            Some(record) = records.recv(), if queues.len() < MAX_NAMESPACES => {
                if let Some(queue) = queues.get_mut(&record.about.namespace) {
                    // The record waits for the batch in flight, or is dropped if the queue is full.
                    if queue.len() < WAITING {
                        queue.push_back(record);
                    }
                    continue;
                }
                let namespace = record.about.namespace.clone();
                queues.insert(namespace.clone(), VecDeque::from([record]));
                namespace
            }
            Some(Ok(namespace)) = writes.join_next() => namespace,
            else => return,
        };
        let Some(queue) = queues.get_mut(&namespace).filter(|queue| !queue.is_empty()) else {
            // No record waits, so the namespace becomes idle.
            queues.remove(&namespace);
            continue;
        };
        let batch = batcher.correlate(queue.drain(..queue.len().min(BATCH)));
        let (store, executor) = (store.clone(), executor.clone());
        writes.spawn(async move {
            join_all(
                batch
                    .into_iter()
                    .map(|event| write(&store, &*executor, epoch, event)),
            )
            .await;
            namespace
        });
    }
}

#[derive(Default)]
struct Batcher {
    correlator: Correlator,
    /// The suffix for the name of a new Event. It increases with each record, even if the clock does not.
    nonce: u64,
}

impl Batcher {
    /// Returns the Events to write. An Event that occurs several times is written once, with its last count.
    fn correlate(&mut self, records: impl Iterator<Item = EventRecord>) -> Vec<Event> {
        let mut events: Vec<Event> = Vec::new();
        let nanoseconds = caravel_host::clock::machine_now().as_nanosecond();
        let now = time::now();
        for record in records {
            self.nonce = u64::try_from(nanoseconds)
                .unwrap_or_default()
                .max(self.nonce + 1);
            let correlate = || self.correlator.correlate(&record, now, self.nonce);
            let Ok(write) = catch_unwind(AssertUnwindSafe(correlate)) else {
                tracing::error!(
                    name = record.about.name,
                    "recording an event panicked; this is a bug"
                );
                continue;
            };
            match write {
                EventWrite::Spam => {}
                EventWrite::New(event) => events.push(*event),
                EventWrite::Again { name, event } => {
                    events.retain(|earlier| earlier.metadata.name.as_ref() != Some(&name.name));
                    events.push(*event);
                }
            }
        }
        events
    }
}

async fn write(store: &Store, executor: &dyn Executor, epoch: Epoch, event: Event) {
    let name = name_of(&event);
    let component = event.reporting_component.clone().unwrap_or_default();
    let writing = async {
        executor
            .apply(epoch, &component, action(store, &name, event))
            .await
    };
    match AssertUnwindSafe(writing).catch_unwind().await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::debug!(%name, %error, "an event was not written"),
        Err(_) => tracing::error!(%name, "writing an event panicked; this is a bug"),
    }
}

/// Returns an update if the event is a repeat of a stored Event, and otherwise a create.
fn action(store: &Store, name: &ObjectName, event: Event) -> Action {
    let is_repeat = event.count.is_some_and(|count| count > 1);
    if is_repeat && let Ok(Some(old)) = store.snapshot().get::<Event>(name) {
        return Action::update(&Event {
            count: event.count,
            message: event.message,
            last_timestamp: event.last_timestamp,
            ..Arc::unwrap_or_clone(old)
        });
    }
    Action::create(&event)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::writes::executor::Applied;
    use k8s_openapi::api::core::v1::ObjectReference;

    /// An executor that never finishes a write of the component `stuck`. For every other write, it
    /// sends the component's name to the channel.
    struct Stuck(mpsc::UnboundedSender<String>);

    #[async_trait::async_trait]
    impl Executor for Stuck {
        async fn apply(
            &self,
            _: Epoch,
            identity: &str,
            _: Action,
        ) -> Result<Applied, caravel_api::ApiError> {
            if identity == "stuck" {
                std::future::pending::<()>().await;
            }
            self.0.send(identity.to_owned()).unwrap();
            Err(caravel_api::ApiError::unavailable("not stored"))
        }
    }

    #[test]
    fn a_batch_writes_each_event_once_under_its_own_name() {
        let records = ["a", "b", "a", "a"]
            .map(|message| EventRecord::normal(ObjectReference::default(), "c", "Reason", message));
        let events = Batcher::default().correlate(records.into_iter());
        let counts = events
            .iter()
            .map(|event| (event.message.as_deref(), event.count));
        assert_eq!(
            Vec::from_iter(counts),
            [(Some("b"), Some(1)), (Some("a"), Some(3))]
        );
        assert_ne!(events[0].metadata.name, events[1].metadata.name);
    }

    #[tokio::test]
    async fn stalled_event_writes_in_one_namespace_do_not_delay_other_namespaces() {
        let store = Store::memory().await.unwrap();
        let epoch = store
            .leadership()
            .wait_for(Option::is_some)
            .await
            .unwrap()
            .unwrap();
        let ((events, records), (written, mut seen)) =
            (mpsc::channel(8), mpsc::unbounded_channel());
        for (namespace, component) in [
            ("a", "stuck"),
            ("a", "behind"),
            ("b", "first"),
            ("b", "second"),
        ] {
            let about = ObjectReference {
                namespace: Some(namespace.into()),
                ..ObjectReference::default()
            };
            events
                .try_send(EventRecord::normal(about, component, "Reason", "message"))
                .unwrap();
        }
        let both = async { [seen.recv().await.unwrap(), seen.recv().await.unwrap()] };
        tokio::select! {
            () = write_records(store.clone(), Arc::new(Stuck(written)), epoch, records) => unreachable!(),
            both = tokio::time::timeout(std::time::Duration::from_secs(30), both) => assert_eq!(both.unwrap(), ["first", "second"]),
        }
    }
}
