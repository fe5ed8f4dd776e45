//! Lists and watches the objects of a kind into a store, as client-go's reflector does.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::Backoff;
use caravel_supervisor::Component;
use futures::StreamExt;
use kube::runtime::reflector::{Lookup, Store, store::Writer};
use kube::runtime::watcher::{self, Event};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::api::Api;
use crate::changes::Changes;

/// The delay before a watch is resumed. It is short, because resuming costs a server little.
pub const RESUME_DELAY: Duration = Duration::from_millis(500);
/// The back-off between lists. Its maximum is far below client-go's 30 s, because the node routes
/// by stale Services until a list succeeds.
const RELIST: Backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(3)).jittered();
/// A watch that lasted this long resets the back-off.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// The back-off between the lists of a watch that keeps failing.
pub struct Relists {
    backoff: Backoff,
    last_list: Instant,
}

impl Default for Relists {
    fn default() -> Self {
        Self {
            backoff: RELIST,
            last_list: Instant::now(),
        }
    }
}

impl Relists {
    /// Waits until the next list may begin.
    pub async fn wait(&mut self) {
        sleep(self.next_delay(self.last_list.elapsed())).await;
        self.last_list = Instant::now();
    }

    fn next_delay(&mut self, watched_for: Duration) -> Duration {
        if watched_for >= STABLE_AFTER {
            self.backoff.reset();
        }
        self.backoff.next_delay()
    }
}

/// A reflector for the kind `K`. Its clones share one store, which keeps its objects while the
/// reflector restarts.
#[derive(Clone)]
pub struct Reflector<K: Lookup<DynamicType = ()> + Clone + 'static> {
    api: Api,
    config: watcher::Config,
    writer: Arc<Mutex<Writer<K>>>,
    changes: Arc<Changes>,
    subscribers: Arc<Mutex<Vec<Arc<Notify>>>>,
    synced: watch::Sender<bool>,
}

impl<K> Reflector<K>
where
    K: k8s_openapi::Resource + caravel_codec::Codec + Lookup<DynamicType = ()>,
    K: Clone + Send + Sync + 'static,
{
    pub fn new(api: Api) -> Self {
        Self {
            api,
            config: watcher::Config::default(),
            writer: Arc::default(),
            changes: Arc::default(),
            subscribers: Arc::default(),
            synced: watch::Sender::default(),
        }
    }

    /// Watches only the object of this name.
    pub fn named(api: Api, name: &str) -> Self {
        Self {
            config: watcher::Config::default().fields(&format!("metadata.name={name}")),
            ..Self::new(api)
        }
    }

    pub fn store(&self) -> Store<K> {
        self.writer.lock().as_reader()
    }

    /// Returns the collector of the names of changed objects. Reading the names removes them, so
    /// there may be only one consumer.
    pub fn changes(&self) -> Arc<Changes> {
        self.changes.clone()
    }

    /// Becomes true when the first list is complete.
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Wakes `changed` after every later change of the store.
    pub fn notify(&self, changed: &Arc<Notify>) {
        self.subscribers.lock().push(changed.clone());
    }

    /// Returns the reflector as a supervised task of the daemon, which is restarted if it fails.
    pub fn component(&self, name: &'static str) -> Component {
        Component::restarting(name, self.clone(), Self::run)
    }

    pub async fn run(self) -> Infallible {
        let mut relists = Relists::default();
        loop {
            self.list_and_watch().await;
            relists.wait().await;
        }
    }

    /// Lists and then watches. Returns when the watch cannot be resumed.
    async fn list_and_watch(&self) {
        let mut events =
            caravel_client::Api::<K>::all(self.api.client()).watcher(self.config.clone());
        loop {
            let error = match events.next().await {
                Some(Ok(event)) => {
                    self.apply(&event);
                    continue;
                }
                Some(Err(error)) => error,
                None => return,
            };
            tracing::warn!(%error, "watch interrupted");
            // Only a transient error in a cluster with one server resumes the watch. In any other
            // case, `resumes` fails over if the server is down, and a new list is needed.
            if !self.api.resumes(&error).await {
                return;
            }
            sleep(RESUME_DELAY).await;
        }
    }

    pub(crate) fn apply(&self, event: &Event<K>) {
        let write = || {
            self.writer.lock().apply_watcher_event(event);
            self.changes.record(event);
        };
        match event {
            // The store shows a list only once it is complete, so no subscriber is woken yet.
            Event::Init | Event::InitApply(_) => {
                write();
                return;
            }
            Event::Apply(_) | Event::Delete(_) => write(),
            Event::InitDone => {
                // This may take a while, because it frees the objects of the previous list.
                caravel_host::blocking(write);
                self.synced.send_replace(true);
            }
        }
        for subscriber in self.subscribers.lock().iter() {
            subscriber.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relists_back_off_until_a_watch_is_stable() {
        let mut relists = Relists::default();
        // Each step has the seconds that the watch lasted, and the longest delay before the next
        // list.
        for (watched_for, max_millis) in [(0, 800), (0, 1600), (29, 3000), (0, 3000), (30, 800)] {
            let delay = relists.next_delay(Duration::from_secs(watched_for));
            assert!(
                (max_millis / 2..=max_millis).contains(&delay.as_millis()),
                "{delay:?}"
            );
        }
    }
}
