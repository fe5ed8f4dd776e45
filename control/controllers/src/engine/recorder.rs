//! The event recorder: correlates each record, then creates an Event or increments its count.
//!
//! Events are best effort: a refused one is dropped, never retried, and never delays a controller.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_store::{Epoch, Store};
use caravel_supervisor::Tasks;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Event;
use tokio::sync::mpsc;

use crate::engine::action::Action;
use crate::engine::events::{Correlator, EventRecord, EventWrite};
use crate::engine::executor::Executor;

/// Records that wait to be written, in the channel and for each namespace; more are dropped.
pub const WAITING: usize = 1024;
/// Namespaces with a write in flight.
const NAMESPACES: usize = 64;

/// Starts a recorder as one of `tasks`.
pub fn start(
    tasks: &mut Tasks,
    store: &Store,
    executor: Arc<dyn Executor>,
    epoch: Epoch,
) -> mpsc::Sender<EventRecord> {
    let (events, records) = mpsc::channel(WAITING);
    let recording = record(store.clone(), executor, epoch, records);
    tasks.spawn("events", async {
        recording.await;
        // The loop that held the sender has ended, and its failure is the one to report.
        std::future::pending::<()>().await;
    });
    events
}

/// Writes records until all senders are gone: one at a time in each namespace, so that a slow webhook delays no other.
async fn record(
    store: Store,
    executor: Arc<dyn Executor>,
    epoch: Epoch,
    mut records: mpsc::Receiver<EventRecord>,
) {
    let mut correlator = Correlator::default();
    let mut write = |record: EventRecord| {
        let nonce =
            u64::try_from(caravel_host::clock::machine_now().as_nanosecond()).unwrap_or_default();
        let action = match correlator.correlate(&record, time::now(), nonce) {
            EventWrite::Spam => None,
            EventWrite::New(event) => Some(Action::create(&*event)),
            EventWrite::Again { name, event } => Some(again(&store, &name, *event)),
        };
        let executor = executor.clone();
        async move {
            if let Some(action) = action {
                let write = executor.apply(epoch, &record.component, action);
                match AssertUnwindSafe(write).catch_unwind().await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => tracing::debug!(%record, %error, "an event was not written"),
                    Err(_) => tracing::error!(%record, "writing an event panicked; this is a bug"),
                }
            }
            record.about.namespace
        }
    };
    let mut writes = FuturesUnordered::new();
    let mut queues = HashMap::<Option<String>, VecDeque<EventRecord>>::new();
    loop {
        tokio::select! {
            Some(record) = records.recv(), if queues.len() < NAMESPACES => {
                if let Some(queue) = queues.get_mut(&record.about.namespace) {
                    queue.extend((queue.len() < WAITING).then_some(record));
                } else {
                    queues.insert(record.about.namespace.clone(), VecDeque::new());
                    writes.push(write(record));
                }
            }
            Some(namespace) = writes.next() => {
                match queues.get_mut(&namespace).and_then(VecDeque::pop_front) {
                    Some(record) => writes.push(write(record)),
                    None => drop(queues.remove(&namespace)),
                }
            }
            else => return,
        }
    }
}

fn again(store: &Store, name: &ObjectName, event: Event) -> Action {
    match store
        .snapshot()
        .entry(&Event::resource_type().key(&name.namespace, &name.name))
        .and_then(|entry| entry.decode::<Event>().ok())
    {
        Some(old) => {
            let mut new = (*old).clone();
            (new.count, new.message, new.last_timestamp) =
                (event.count, event.message, event.last_timestamp);
            Action::update(&new)
        }
        None => Action::create(&event),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::executor::Applied;
    use k8s_openapi::api::core::v1::ObjectReference;

    /// Never finishes a write of the component `stuck`, and reports the others.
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

    #[tokio::test]
    async fn a_stuck_namespace_delays_no_other() {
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
            () = record(store.clone(), Arc::new(Stuck(written)), epoch, records) => unreachable!(),
            both = tokio::time::timeout(std::time::Duration::from_secs(30), both) => assert_eq!(both.unwrap(), ["first", "second"]),
        }
    }
}
