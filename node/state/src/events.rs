//! Events about pods and the node, as `kubectl describe` shows them.
//!
//! Emitting never blocks: the queue is bounded, and drops what does not fit. A repeated event
//! increases the count of the existing one (upstream: client-go/tools/record/events_cache.go).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{generate, time};
use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

use crate::api::{Api, code};

const QUEUE_CAPACITY: usize = 1024;
/// The number of Events that are remembered in order to count their repetitions.
const MAX_REMEMBERED_EVENTS: usize = 4096;
/// The maximum length of a message, in bytes.
const MAX_MESSAGE_BYTES: usize = 1024;
/// The rate limit for Events of one type about one object: a burst of `BURST` Events, and then one
/// in each `PERIOD`.
const BURST: u32 = 25;
const PERIOD: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Normal,
    Warning,
}

/// An Event that waits to be recorded.
#[derive(Clone, Debug)]
pub struct QueuedEvent {
    about: ObjectReference,
    kind: Kind,
    reason: String,
    message: String,
    /// The time of the occurrence. The Event may be written to the API much later.
    at: jiff::Timestamp,
}

#[derive(Clone)]
pub struct Events(mpsc::Sender<QueuedEvent>);

impl Events {
    pub fn new() -> (Self, mpsc::Receiver<QueuedEvent>) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), receiver)
    }

    pub fn pod(&self, pod: &Pod, kind: Kind, reason: &str, message: impl Into<String>) {
        self.emit(reference(pod), kind, reason, message.into());
    }

    /// Emits an Event about one container of a pod.
    pub fn container(
        &self,
        pod: &Pod,
        container: &str,
        kind: Kind,
        reason: &str,
        message: impl Into<String>,
    ) {
        let init = pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().flatten())
            .any(|listed| listed.name == container);
        let mut ephemeral = pod
            .spec
            .iter()
            .flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let list = if init {
            "initContainers"
        } else if ephemeral.any(|listed| listed.name == container) {
            "ephemeralContainers"
        } else {
            "containers"
        };
        let about = ObjectReference {
            field_path: Some(format!("spec.{list}{{{container}}}")),
            ..reference(pod)
        };
        self.emit(about, kind, reason, message.into());
    }

    /// A warning about any object.
    pub fn warn(&self, about: ObjectReference, reason: &str, message: String) {
        self.emit(about, Kind::Warning, reason, message);
    }

    /// A warning about this node, for callers that do not have its object.
    pub fn warn_node(&self, name: &str, reason: &str, message: String) {
        let mut node = Node::default();
        node.metadata.name = Some(name.to_owned());
        self.node(&node, Kind::Warning, reason, message);
    }

    /// Emits an Event about a node. As with the kubelet, the reference has the node's name as its
    /// UID.
    pub fn node(&self, node: &Node, kind: Kind, reason: &str, message: impl Into<String>) {
        let name = node.metadata.name.clone();
        let about = ObjectReference {
            kind: Some("Node".into()),
            uid: name.clone(),
            name,
            ..ObjectReference::default()
        };
        self.emit(about, kind, reason, message.into());
    }

    fn emit(&self, about: ObjectReference, kind: Kind, reason: &str, mut message: String) {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let queued = QueuedEvent {
            about,
            kind,
            reason: reason.to_owned(),
            message,
            at: time::now(),
        };
        if self.0.try_send(queued).is_err() {
            tracing::debug!(reason, "event dropped: too many at once");
        }
    }
}

fn reference(pod: &Pod) -> ObjectReference {
    let meta = &pod.metadata;
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// Writes the queued events to the API.
#[derive(Clone)]
pub struct EventWriter {
    api: Api,
    node: String,
    queue: Arc<Mutex<mpsc::Receiver<QueuedEvent>>>,
}

impl EventWriter {
    pub fn new(api: Api, node: String, queue: mpsc::Receiver<QueuedEvent>) -> Self {
        let queue = Arc::new(Mutex::new(queue));
        Self { api, node, queue }
    }

    pub async fn run(self) {
        let mut queue = self.queue.lock().await;
        let mut recorder = Recorder::default();
        while let Some(event) = queue.recv().await {
            // The supervisor reports a stall if this guard is held for too long.
            let _stall_guard = caravel_supervisor::busy();
            recorder.record(&self.api, &self.node, event).await;
        }
    }
}

/// Events with the same key are repetitions of each other.
#[derive(PartialEq, Eq, Hash)]
struct EventKey {
    uid: String,
    field_path: String,
    reason: String,
    message: String,
}

/// Deduplicates and rate-limits Events.
#[derive(Default)]
struct Recorder {
    /// The name and count of each written Event.
    known: HashMap<EventKey, (String, i32)>,
    /// The rate limiter's state by object UID and Event type: the time at which the full burst is
    /// available again.
    burst_refilled_at: HashMap<(String, Kind), Instant>,
}

impl Recorder {
    /// Applies the rate limit to one Event. Returns true, and counts the Event, if it may be
    /// written.
    ///
    /// Each Event postpones `burst_refilled_at` by one `PERIOD`, and that time may be at most
    /// `BURST` periods ahead. So 25 Events at once move it 125 minutes ahead, and the next Event is
    /// allowed 5 minutes later.
    fn try_acquire(&mut self, uid: &str, kind: Kind, now: Instant) -> bool {
        if self.burst_refilled_at.len() >= MAX_REMEMBERED_EVENTS {
            self.burst_refilled_at.clear();
        }
        let burst_refilled_at = self
            .burst_refilled_at
            .entry((uid.to_owned(), kind))
            .or_insert(now);
        let next = now.max(*burst_refilled_at) + PERIOD;
        let allowed = next <= now + PERIOD * BURST;
        if allowed {
            *burst_refilled_at = next;
        }
        allowed
    }

    /// Writes one Event, unless the rate limit suppresses it. A repetition of a known Event patches
    /// that Event's count. Any other Event is created.
    async fn record(&mut self, api: &Api, node: &str, queued: QueuedEvent) {
        let QueuedEvent {
            about,
            kind,
            reason,
            message,
            at,
        } = queued;
        let namespace = about.namespace.clone().unwrap_or_else(|| "default".into());
        let key = EventKey {
            uid: about.uid.clone().unwrap_or_default(),
            field_path: about.field_path.clone().unwrap_or_default(),
            reason: reason.clone(),
            message: message.clone(),
        };
        if !self.try_acquire(&key.uid, kind, Instant::now()) {
            // A suppressed Event is still counted, so that the next write has the true count.
            self.known
                .entry(key)
                .and_modify(|(_, count)| *count = count.saturating_add(1));
            return;
        }
        let events = api.namespaced::<Event>(&namespace);
        let occurred = time::time(at);
        if let Some((name, count)) = self.known.get(&key).cloned() {
            let patch = serde_json::json!({"count": count + 1, "lastTimestamp": occurred});
            let patched = api
                .request(events.patch(&name, &PatchParams::default(), &Patch::Merge(&patch)))
                .await;
            match patched {
                Ok(_) => {
                    self.known.insert(key, (name, count + 1));
                    return;
                }
                // The Event has expired, so a new one is created below.
                Err(error) if code(&error) == Some(404) => {
                    self.known.remove(&key);
                }
                Err(error) => {
                    tracing::debug!(%error, reason, "event not counted");
                    return;
                }
            }
        }
        let name = generate::event_name(
            about.name.as_deref().unwrap_or_default(),
            time::now_micro().as_nanosecond(),
        );
        let type_name = match kind {
            Kind::Normal => "Normal",
            Kind::Warning => "Warning",
        };
        let event = Event {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(namespace),
                ..ObjectMeta::default()
            },
            involved_object: about,
            type_: Some(type_name.into()),
            reason: Some(reason.clone()),
            message: Some(message),
            count: Some(1),
            first_timestamp: Some(occurred.clone()),
            last_timestamp: Some(occurred),
            source: Some(EventSource {
                component: Some("kubelet".into()),
                host: Some(node.to_owned()),
            }),
            reporting_component: Some("kubelet".into()),
            reporting_instance: Some(node.to_owned()),
            ..Event::default()
        };
        match api
            .request(events.create(&PostParams::default(), &event))
            .await
        {
            Ok(_) => {
                if self.known.len() >= MAX_REMEMBERED_EVENTS {
                    self.known.clear();
                }
                self.known.insert(key, (name, 1));
            }
            // The usual cause is a terminating namespace, where nobody would read the Event.
            Err(error) => tracing::debug!(%error, reason, "event not recorded"),
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::client::Body;

    use super::*;
    use crate::api::{Connector, Transport};

    /// A mock server on which every Event expires at once. It records the requests' methods.
    #[derive(Clone, Default)]
    struct Server(Arc<parking_lot::Mutex<Vec<String>>>);

    impl Server {
        async fn respond(self, method: String) -> http::Result<http::Response<Body>> {
            let (status, body): (u16, &str) = if method == "PATCH" {
                (
                    404,
                    r#"{"status":"Failure","message":"expired","reason":"NotFound","code":404}"#,
                )
            } else {
                (201, r#"{"metadata":{},"involvedObject":{}}"#)
            };
            self.0.lock().push(method);
            http::Response::builder()
                .status(status)
                .body(body.as_bytes().to_vec().into())
        }
    }

    #[async_trait::async_trait]
    impl Connector for Server {
        async fn connect(
            &self,
            _: Transport,
        ) -> Result<kube::Client, caravel_client::ConnectError> {
            let server = self.clone();
            let respond = move |request: http::Request<Body>| {
                server.clone().respond(request.method().to_string())
            };
            Ok(kube::Client::new(tower::service_fn(respond), "default"))
        }

        fn has_several_servers(&self) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn a_repetition_of_an_expired_event_creates_a_new_one() {
        let server = Server::default();
        let api = Api::connect(Arc::new(server.clone()), Transport::Multiplexed).await;
        let (events, mut queue) = Events::new();
        let mut recorder = Recorder::default();
        for _ in 0..2 {
            events.warn_node("n", "Reason", "message".into());
            recorder.record(&api, "n", queue.try_recv().unwrap()).await;
        }
        assert_eq!(server.0.lock().join(" "), "POST PATCH POST");
    }

    #[test]
    fn the_rate_limit_allows_a_burst_and_then_one_event_in_each_period() {
        let (mut recorder, now) = (Recorder::default(), Instant::now());
        let mut written = |uid, at| {
            (0..100)
                .filter(|_| recorder.try_acquire(uid, Kind::Normal, at))
                .count()
        };
        assert_eq!(
            [
                written("a", now),
                written("a", now + PERIOD),
                written("b", now)
            ],
            [25, 1, 25]
        );
        assert!(recorder.try_acquire("a", Kind::Warning, now));
    }
}
