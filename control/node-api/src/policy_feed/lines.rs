//! Encodes the JSON lines of the stream from which nodes learn what they need to enforce
//! NetworkPolicies. Each line is encoded once and shared by the streams of all nodes.

use bytes::Bytes;
use caravel_api::{Key, Kind};
use caravel_apiserver::extra::offload;
use caravel_ingress_rules::{CLASS, TRAEFIK, has_our_controller, stands_in_for};
use caravel_pod::policy_feed::{CLASS_PREFIX, Peer, SERVES_TRAEFIK, Update};
use caravel_store::{Entry, Event, EventKind, Snapshot, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::{IngressClass, NetworkPolicy};
use std::collections::VecDeque;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;

/// A kind that the stream reports.
pub(super) trait Reported: Kind + Clone + Default {
    /// The update that adds or replaces the object. `None` if no policy can match the object, such
    /// as a pod without an IP.
    fn upsert(entry: &Entry) -> Option<Update>;

    /// The update that removes the object.
    fn removal(entry: &Entry) -> Update;
}

fn namespaced_name(entry: &Entry) -> String {
    format!("{}/{}", entry.meta.namespace, entry.meta.name)
}

impl Reported for NetworkPolicy {
    fn upsert(entry: &Entry) -> Option<Update> {
        // Stored objects are valid JSON.
        let json = serde_json::from_slice(&entry.json).ok()?;
        Some(Update::Policy(namespaced_name(entry), Some(json)))
    }

    fn removal(entry: &Entry) -> Update {
        Update::Policy(namespaced_name(entry), None)
    }
}

impl Reported for Namespace {
    fn upsert(entry: &Entry) -> Option<Update> {
        let labels = (*entry.meta.labels).clone();
        Some(Update::Namespace(entry.meta.name.clone(), Some(labels)))
    }

    fn removal(entry: &Entry) -> Update {
        Update::Namespace(entry.meta.name.clone(), None)
    }
}

/// The classes decide whether a policy that admits Traefik's pods admits the built-in proxy.
impl Reported for IngressClass {
    fn upsert(entry: &Entry) -> Option<Update> {
        let class = || caravel_codec::from_slice::<Self>(&entry.json).ok();
        let serves_traefik = match entry.meta.name.as_str() {
            TRAEFIK => class().is_some_and(|class| has_our_controller(&class)),
            CLASS => class().is_some_and(|class| stands_in_for(&class, TRAEFIK)),
            _ => return None,
        };
        let label = serves_traefik.then(|| (SERVES_TRAEFIK.to_owned(), "true".to_owned()));
        let labels = label.into_iter().collect();
        Some(Update::Namespace(class_key(entry), Some(labels)))
    }

    fn removal(entry: &Entry) -> Update {
        Update::Namespace(class_key(entry), None)
    }
}

fn class_key(entry: &Entry) -> String {
    format!("{CLASS_PREFIX}{}", entry.meta.name)
}

impl Reported for Pod {
    /// A pod that cannot be decoded is left out. That is safe: no rule matches it, so policies
    /// allow less traffic and never more.
    fn upsert(entry: &Entry) -> Option<Update> {
        // Bypass the store's cache of decoded objects. Decoding every pod would evict everything
        // else.
        let json = caravel_codec::splice::without_managed_fields(&entry.json);
        let peer = Peer::of(&caravel_codec::from_slice(&json).ok()?)?;
        Some(Update::Pod(namespaced_name(entry), Some(peer)))
    }

    fn removal(entry: &Entry) -> Update {
        Update::Pod(namespaced_name(entry), None)
    }
}

pub(super) fn encode(update: &Update) -> Option<Bytes> {
    let mut line = serde_json::to_vec(update).ok()?;
    line.push(b'\n');
    Some(line.into_boxed_slice().into())
}

fn upsert_line<K: Reported>(entry: &Entry) -> Option<Bytes> {
    // A large object is encoded off the async workers.
    offload::run_now(entry.json.len(), || encode(&K::upsert(entry)?))
}

/// Returns the line for an event, or `None` if the event changes nothing that policies can match.
pub(super) fn of_event<K: Reported>(event: &Event) -> Option<&Bytes> {
    // The event caches its line, so only the first stream runs this closure.
    event.feed_line(|| {
        let line = upsert_line::<K>(&event.entry);
        let (old_line, new_line) = match event.kind {
            // The entry of a deletion is the object's last state.
            EventKind::Deleted => (line, None),
            _ => (event.previous.as_deref().and_then(upsert_line::<K>), line),
        };
        if old_line == new_line {
            return None;
        }
        // An object without a new line was deleted, or no policy can match it any more.
        new_line.or_else(|| encode(&K::removal(&event.entry)))
    })
}

/// The line of every object of a kind. As a [`View`], it is kept up to date by the store.
#[derive(Clone, Default)]
struct Lines<K> {
    by_key: OrdMap<Key, Bytes>,
    kind: PhantomData<fn() -> K>,
}

impl<K: Reported> View for Lines<K> {
    type Kind = K;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Some(line) = upsert_line::<K>(entry) {
            self.by_key.insert(entry.key.clone(), line);
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.by_key.remove(&entry.key);
    }
}

/// The lines of all existing objects, which a new stream sends first.
pub(super) struct Initial {
    /// The lines of each kind that has not been sent completely.
    kinds: VecDeque<OrdMap<Key, Bytes>>,
    /// The position of the next line in the first of `kinds`.
    resume_at: Bound<Key>,
}

impl Initial {
    pub(super) fn of(snapshot: &Snapshot) -> Self {
        let kinds = [
            snapshot.view::<Lines<NetworkPolicy>>().by_key.clone(),
            snapshot.view::<Lines<Namespace>>().by_key.clone(),
            snapshot.view::<Lines<IngressClass>>().by_key.clone(),
            snapshot.view::<Lines<Pod>>().by_key.clone(),
        ];
        Self {
            kinds: kinds.into(),
            resume_at: Bound::Unbounded,
        }
    }

    /// Appends lines until `out` has `batch_bytes` bytes. Returns whether there may be more.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, batch_bytes: usize) -> bool {
        while let Some(lines) = self.kinds.front() {
            for (key, line) in lines.range((self.resume_at.clone(), Bound::Unbounded)) {
                out.extend_from_slice(line);
                if out.len() >= batch_bytes {
                    self.resume_at = Bound::Excluded(key.clone());
                    return true;
                }
            }
            self.kinds.pop_front();
            self.resume_at = Bound::Unbounded;
        }
        false
    }
}
