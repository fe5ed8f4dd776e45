//! Watches the ConfigMaps and Secrets that this node's pods mount: one watch for each, open while a pod uses it.
//!
//! A watch carries only metadata. It wakes the task that runs the pod (the pod's *actor*), which
//! then reads the object again. Follows pkg/kubelet/util/manager (WatchChangeDetectionStrategy).
//!
//! A pod is stale while the watch has seen a newer revision than its volumes were written from:
//!
//! ```text
//! volumes written from revision 7   seen 7, used 7
//! the watch delivers revision 9     seen 9, used 7   stale: the actor is woken
//! the volumes are written again     seen 9, used 9
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::Backoff;
use caravel_node_state::api::Api;
use caravel_supervisor::restart_on_panic;
use futures::StreamExt;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{WatchEvent, WatchParams};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The timeout of one watch request. A random jitter is added, as in upstream's reflectors.
const WATCH_TIMEOUT_SECONDS: u32 = 300;
const WATCH_JITTER_SECONDS: u32 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    ConfigMap,
    Secret,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
}

/// The watches of the objects that this node's pods use. They stop when the manager is dropped.
#[derive(Default)]
pub(crate) struct WatchManager {
    tracker: Arc<Mutex<Tracker>>,
    watches: Mutex<Watches>,
}

#[derive(Default)]
struct Watches {
    open: BTreeMap<Key, AbortHandle>,
    running: JoinSet<()>,
}

/// Tracks which pods mount (*hold*) each object, and at which revision. It does no I/O.
#[derive(Default)]
struct Tracker {
    objects: BTreeMap<Key, Object>,
    /// The notification that wakes each pod's actor, by pod UID.
    pods: BTreeMap<String, Arc<Notify>>,
}

#[derive(Default)]
struct Object {
    /// The newest revision that the watch has delivered. A deletion has a revision too.
    seen: u64,
    /// The revision from which each pod's volumes were written, by pod UID.
    used: BTreeMap<String, u64>,
}

impl Tracker {
    fn hold(&mut self, pod: &str, wanted: &BTreeSet<Key>) {
        for (key, object) in &mut self.objects {
            if !wanted.contains(key) {
                object.used.remove(pod);
            }
        }
        for key in wanted {
            let object = self.objects.entry(key.clone()).or_default();
            object.used.entry(pod.to_owned()).or_default();
        }
        self.objects.retain(|_, object| !object.used.is_empty());
    }

    fn record_seen(&mut self, key: &Key, revision: u64) {
        let Some(object) = self.objects.get_mut(key) else {
            return;
        };
        object.seen = object.seen.max(revision);
        for (pod, used) in &object.used {
            if *used < object.seen
                && let Some(wake) = self.pods.get(pod)
            {
                wake.notify_one();
            }
        }
    }

    fn record_used(&mut self, pod: &str, key: &Key, revision: u64) {
        if let Some(used) = self
            .objects
            .get_mut(key)
            .and_then(|object| object.used.get_mut(pod))
        {
            *used = (*used).max(revision);
        }
    }

    fn stale(&self, pod: &str) -> bool {
        self.objects
            .values()
            .any(|object| object.used.get(pod).is_some_and(|used| *used < object.seen))
    }
}

impl WatchManager {
    /// The notification that wakes the pod's actor when an object that it holds has changed.
    pub fn waker(&self, pod: &str) -> Arc<Notify> {
        let mut tracker = self.tracker.lock();
        tracker.pods.entry(pod.to_owned()).or_default().clone()
    }

    /// Replaces the set of objects that the pod holds, and starts and stops watches accordingly.
    pub fn hold(&self, api: &Api, pod: &str, wanted: &BTreeSet<Key>) {
        let mut watches = self.watches.lock();
        let held: BTreeSet<Key> = {
            let mut tracker = self.tracker.lock();
            tracker.hold(pod, wanted);
            tracker.objects.keys().cloned().collect()
        };
        let Watches { open, running } = &mut *watches;
        open.retain(|key, watch| {
            let kept = held.contains(key);
            if !kept {
                watch.abort();
            }
            kept
        });
        while running.try_join_next().is_some() {}
        for key in held {
            open.entry(key.clone()).or_insert_with(|| {
                let inputs = (api.clone(), self.tracker.clone(), key);
                running.spawn(restart_on_panic(inputs, |(api, tracker, key)| async move {
                    match key.kind {
                        Kind::ConfigMap => follow::<ConfigMap>(&api, &tracker, &key).await,
                        Kind::Secret => follow::<Secret>(&api, &tracker, &key).await,
                    }
                }))
            });
        }
    }

    /// Releases all objects of a pod that has terminated.
    pub fn release(&self, api: &Api, pod: &str) {
        self.hold(api, pod, &BTreeSet::new());
        self.tracker.lock().pods.remove(pod);
    }

    /// The newest revision that the object's watch has delivered, or 0.
    pub fn newest(&self, key: &Key) -> u64 {
        self.tracker
            .lock()
            .objects
            .get(key)
            .map_or(0, |object| object.seen)
    }

    /// Records that the pod's volumes reflect this revision of the object, or a later one.
    pub fn record_used(&self, pod: &str, key: &Key, revision: u64) {
        self.tracker.lock().record_used(pod, key, revision);
    }

    /// Whether an object that the pod holds is newer than the pod's volumes.
    pub fn stale(&self, pod: &str) -> bool {
        self.tracker.lock().stale(pod)
    }
}

/// Watches one object, until the task is aborted because no pod holds it any more.
async fn follow<K>(api: &Api, tracker: &Mutex<Tracker>, key: &Key)
where
    K: k8s_openapi::Resource<Scope = NamespaceResourceScope> + caravel_codec::Codec,
{
    let mut version = String::new();
    let mut backoff = WATCH_BACKOFF;
    loop {
        match watch_once::<K>(api, tracker, key, &mut version).await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                // Start over without a version. The next watch begins with the object's current state, which covers what was missed.
                version.clear();
                tracing::debug!(?key, %error, "watch of one object interrupted");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Runs one watch request. If `version` is empty, the first event is the object's current state, provided that it exists.
async fn watch_once<K>(
    api: &Api,
    tracker: &Mutex<Tracker>,
    key: &Key,
    version: &mut String,
) -> kube::Result<()>
where
    K: k8s_openapi::Resource<Scope = NamespaceResourceScope> + caravel_codec::Codec,
{
    let objects = api.namespaced::<K>(&key.namespace);
    let params = WatchParams::default()
        .fields(&format!("metadata.name={}", key.name))
        .timeout(WATCH_TIMEOUT_SECONDS + caravel_host::random::range(0..WATCH_JITTER_SECONDS));
    let from = if version.is_empty() {
        "0"
    } else {
        version.as_str()
    };
    let mut events = api.request(objects.watch_metadata(&params, from)).await?;
    while let Some(event) = events.next().await {
        let (revision, gone) = match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (revision(&object), false),
            WatchEvent::Deleted(object) => (revision(&object), true),
            WatchEvent::Bookmark(bookmark) => {
                *version = bookmark.metadata.resource_version;
                continue;
            }
            WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
        };
        tracing::debug!(
            ?key,
            revision,
            gone,
            "an object of this node's pods changed"
        );
        *version = revision.to_string();
        tracker.lock().record_seen(key, revision);
    }
    Ok(())
}

fn revision(object: &caravel_client::Raw) -> u64 {
    parse_revision(object.metadata.resource_version.as_deref())
}

/// Parses a resource version, which upstream lets clients compare as a number. Returns 0 if there is none.
pub(crate) fn parse_revision(version: Option<&str>) -> u64 {
    version.and_then(|text| text.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn key(name: &str) -> Key {
        Key {
            kind: Kind::ConfigMap,
            namespace: "n".into(),
            name: name.into(),
        }
    }

    fn keys(names: &[&str]) -> BTreeSet<Key> {
        names.iter().map(|name| key(name)).collect()
    }

    #[test]
    fn a_pod_is_stale_until_it_uses_the_newest_seen_revision() {
        let mut tracker = Tracker::default();
        tracker.hold("p", &keys(&["a"]));
        tracker.hold("q", &keys(&["a", "b"]));
        tracker.record_used("p", &key("a"), 5);
        tracker.record_used("q", &key("a"), 5);
        tracker.record_seen(&key("a"), 5);
        assert!(
            !tracker.stale("p"),
            "the volumes were written from this revision"
        );
        tracker.record_seen(&key("a"), 7);
        assert!(tracker.stale("p") && tracker.stale("q"));
        tracker.record_used("p", &key("a"), 9);
        assert!(
            !tracker.stale("p") && tracker.stale("q"),
            "each pod is tracked separately"
        );
        tracker.record_seen(&key("a"), 8);
        assert!(
            !tracker.stale("p"),
            "an older revision from a lagging watch is ignored"
        );
        tracker.record_seen(&key("b"), 3);
        tracker.record_used("q", &key("a"), 8);
        assert!(
            tracker.stale("q"),
            "the pod has not used any revision of b yet"
        );
    }

    #[test]
    fn an_object_is_tracked_while_a_pod_holds_it() {
        let mut tracker = Tracker::default();
        tracker.hold("p", &keys(&["a", "b"]));
        tracker.hold("q", &keys(&["a"]));
        tracker.hold("p", &keys(&["b"]));
        assert_eq!(
            tracker.objects.keys().cloned().collect::<BTreeSet<_>>(),
            keys(&["a", "b"])
        );
        tracker.hold("q", &BTreeSet::new());
        tracker.record_seen(&key("a"), 4);
        assert_eq!(
            tracker.objects.keys().cloned().collect::<BTreeSet<_>>(),
            keys(&["b"])
        );
    }

    #[test]
    fn a_change_wakes_only_the_pods_that_hold_the_object() {
        let mut tracker = Tracker::default();
        let wake = Arc::<Notify>::default();
        tracker.pods.insert("p".into(), wake.clone());
        tracker.hold("p", &keys(&["a"]));
        tracker.hold("q", &keys(&["b"]));
        tracker.record_seen(&key("b"), 1);
        assert!(wake.notified().now_or_never().is_none());
        tracker.record_seen(&key("a"), 2);
        assert!(wake.notified().now_or_never().is_some());
    }
}
