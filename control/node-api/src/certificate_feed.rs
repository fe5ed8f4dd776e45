//! Streams to a node the certificates, keys and password hashes that its built-in Ingress proxy
//! needs. All Secrets share one connection.
//!
//! A Secret is *wanted* if an Ingress or a Gateway of that proxy refers to it. A stream alternates
//! between two steps:
//!
//! 1. `Stream::wait_for_changes` adds names to `pending`. They come from a watch of Secrets, or
//!    from a periodic *scan*, which compares all wanted Secrets with the revisions that were sent.
//! 2. `Stream::next_batch` sends each pending Secret, or its removal.
//!
//! The caller must be a node, whatever RBAC allows. Monitoring systems often have a role for all
//! non-resource URLs, and such a role must not give access to private keys. The node must also be
//! selected to serve Ingresses, and its stream ends when the node is no longer selected.

mod recipient;
mod wanted;

use bytes::Bytes;
use caravel_api::{ApiError, Key, Kind, ObjectName, Revision, Selector};
use caravel_apiserver::Body;
use caravel_apiserver::extra::{Handler, Mount, Request, offload, stream_response};
use caravel_auth::UserInfo;
use caravel_codec::splice;
use caravel_host::blocking_if_large;
use caravel_ingress_rules::feed::{HEARTBEAT, PATH, Update};
use caravel_ingress_rules::htpasswd::Layout;
use caravel_store::{Event, Store, Watch, WatchFilter, WatchItem};
use futures::future::BoxFuture;
use http::Response;
use k8s_openapi::api::core::v1::Secret;
use recipient::Recipient;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use wanted::WantedSecrets;
pub use wanted::proxy_secrets;

/// Lines are sent together up to this many bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// A stream lasts a random time between this many seconds and twice as many. The node must then
/// reconnect, and is authorized again.
const MIN_LIFETIME_SECONDS: u64 = 1800;
/// A change of the wanted Secrets triggers an early scan. To keep frequent changes from using much
/// CPU, that scan first waits this many times the last scan's duration: 200 ms after 10 ms.
const PAUSE_FACTOR: u32 = 20;
/// The estimated cost of checking one Secret. If the total cost is high, [`offload`] moves the work
/// off the async worker threads.
const COST_PER_SECRET: usize = 32;

struct Stream {
    store: Store,
    /// The node that reads the stream.
    recipient: Recipient,
    secret_watch: Watch,
    /// Delivers each new set of wanted names.
    subscription: wanted::Subscription,
    /// The wanted names as of the last scan. One Secret can have several names in the stream: `web`
    /// stands for the certificate in the Secret `web`, and `web/auth-file` for its password hashes.
    wanted: wanted::Names,
    /// The time of the next scan, normally `HEARTBEAT` (5 s) after the last one.
    scan_at: Instant,
    /// A change of the wanted names triggers an early scan, but not before this time.
    earliest_scan_at: Instant,
    /// The Secrets that may differ from what was sent.
    pending: Vec<ObjectName>,
    /// The revision at which each Secret was last sent.
    sent: HashMap<ObjectName, Revision>,
    /// Resolves when the stream must end, such as when its lifetime is over.
    ended: BoxFuture<'static, ()>,
}

/// The node for which the caller acts.
fn node_of(user: &UserInfo) -> Option<&str> {
    user.as_node_service(caravel_auth::user::INGRESS_PROXY)
        .or(user.as_node())
}

pub struct CertificateFeed {
    store: Store,
    ingress_nodes: Selector,
    wanted_secrets: WantedSecrets,
}

impl CertificateFeed {
    /// Only the nodes that match `ingress_nodes` get the keys of Ingresses.
    pub fn new(store: Store, ingress_nodes: Selector) -> Self {
        Self {
            store,
            ingress_nodes,
            wanted_secrets: WantedSecrets::default(),
        }
    }
}

#[async_trait::async_trait]
impl Handler for CertificateFeed {
    fn mount(&self) -> Mount {
        Mount::Path(PATH)
    }

    async fn serve(&self, request: Request<'_>) -> Result<Response<Body>, ApiError> {
        let Some(node) = node_of(request.user()) else {
            return Err(ApiError::forbidden_path(&request.user().name, "get", PATH));
        };
        let recipient = Recipient::new(node, self.ingress_nodes.clone());
        request.check_response_memory()?;
        let snapshot = request.current_snapshot().await?;
        recipient.check(&snapshot)?;
        let lifetime = Duration::from_secs(
            MIN_LIFETIME_SECONDS + caravel_host::random::range(0..MIN_LIFETIME_SECONDS),
        );
        let filter =
            WatchFilter::default().when("has a certificate or users", has_certificate_or_passwords);
        let range = Secret::resource_type().prefix(None);
        let watch = self.store.watch_where(range, filter, snapshot.revision());
        let expired = |_| ApiError::unavailable("the watch expired; try again");
        let stream = Stream {
            store: self.store.clone(),
            recipient,
            secret_watch: watch.await.map_err(expired)?,
            subscription: self.wanted_secrets.subscribe(&self.store),
            wanted: wanted::Names::default(),
            scan_at: Instant::now(),
            earliest_scan_at: Instant::now(),
            pending: Vec::new(),
            sent: HashMap::new(),
            ended: request.expiry(lifetime),
        };
        let batches = futures::stream::unfold(stream, |mut stream| async move {
            if stream.pending.is_empty() {
                stream.wait_for_changes().await?;
            }
            let cost = stream.pending.len() * COST_PER_SECRET;
            let lines = offload::run(cost, || stream.next_batch()).await?;
            Some((lines, stream))
        });
        Ok(stream_response("application/jsonl", batches))
    }
}

/// In every method, `None` ends the stream.
impl Stream {
    /// Waits for a change of a wanted Secret or for the next scan. A batch follows every scan, even
    /// if nothing has changed, and so serves as the heartbeat.
    async fn wait_for_changes(&mut self) -> Option<()> {
        // Wait until the wanted names have been computed for the first time.
        self.subscription
            .clone()
            .wait_for(Option::is_some)
            .await
            .ok()?;
        loop {
            tokio::select! {
                biased;
                () = &mut self.ended => return None,
                changed = self.subscription.changed() => {
                    changed.ok()?;
                    // The wanted names have changed, so scan as early as the pause allows.
                    self.scan_at = self.scan_at.min(self.earliest_scan_at);
                }
                () = sleep_until(self.scan_at) => {
                    self.wanted = self.subscription.borrow_and_update().clone()?;
                    let cost = (self.wanted.len() + self.sent.len()) * COST_PER_SECRET;
                    offload::run(cost, || self.scan()).await;
                    return Some(());
                }
                item = self.secret_watch.next() => if let WatchItem::Event(event) = item.ok()? {
                    let name = event.entry.key.object();
                    // A Secret can hold password hashes in several layouts, each with its own name.
                    let password_names = Layout::ALL.map(|layout| layout.feed_name(&name));
                    let names = password_names.into_iter().chain([name]);
                    self.pending.extend(names.filter(|name| self.wanted.contains(name)));
                    if !self.pending.is_empty() {
                        return Some(());
                    }
                },
            }
        }
    }

    /// Sets `pending` to the Secrets that have changed since they were sent or are no longer
    /// wanted, and schedules the next scan.
    fn scan(&mut self) {
        let (snapshot, started) = (self.store.snapshot(), Instant::now());
        let is_outdated = |name: &&ObjectName| {
            let entry = snapshot.entry(&key(name));
            entry.map(|entry| entry.revision) != self.sent.get(name).copied()
        };
        let outdated = self.wanted.iter().filter(is_outdated);
        let unwanted = self.sent.keys().filter(|name| !self.wanted.contains(name));
        self.pending = outdated.chain(unwanted).cloned().collect();
        self.scan_at = Instant::now() + HEARTBEAT;
        self.earliest_scan_at = Instant::now() + started.elapsed() * PAUSE_FACTOR;
    }

    /// Encodes the next pending updates as JSON lines. Once none is left, it adds the line
    /// `Synced`, which tells the node that it is up to date.
    fn next_batch(&mut self) -> Option<Bytes> {
        let (snapshot, mut out) = (self.store.snapshot(), Vec::new());
        // Check the node in the same snapshot that the Secrets are read from. A Secret that was
        // written after the node lost the label that selects it is then never sent.
        self.recipient.check(&snapshot).ok()?;
        while out.len() < BATCH_BYTES
            && let Some(name) = self.pending.pop()
        {
            let entry = snapshot.entry(&key(&name));
            let Some(entry) = entry.filter(|_| self.wanted.contains(&name)) else {
                // The Secret was deleted, or is no longer wanted.
                if self.sent.remove(&name).is_some() {
                    write(&mut out, &Update::Removed(name))?;
                }
                continue;
            };
            let last_sent = self.sent.insert(name.clone(), entry.revision);
            if last_sent != Some(entry.revision) {
                let secret = blocking_if_large(entry.json.len(), || entry.decode::<Secret>());
                let secret = secret.unwrap_or_default();
                let update = blocking_if_large(entry.json.len(), || Update::of(name, &secret));
                write(&mut out, &update)?;
            }
        }
        if self.pending.is_empty() {
            write(&mut out, &Update::Synced)?;
        }
        Some(out.into())
    }
}

/// Returns the store key of the Secret behind a wanted name. Both `web` and `web/auth-file` give
/// the key of the Secret `web`.
fn key(name: &ObjectName) -> Key {
    let password_secret = Layout::of_feed_name(name);
    let secret = match &password_secret {
        Some((_layout, secret)) => secret,
        None => name,
    };
    Secret::resource_type().key(&secret.namespace, &secret.name)
}

/// Whether the changed Secret has or had a certificate or password hashes. The watch reports only
/// these events. Any other change of a wanted Secret is found by the next scan.
fn has_certificate_or_passwords(event: &Event) -> bool {
    let mut versions = std::iter::once(&event.entry).chain(&event.previous);
    let has = |json: &[u8], key| splice::find(json, &["data", key]).is_some();
    versions.any(|secret| has(&secret.json, "tls.crt") || has(&secret.json, "auth"))
}

fn write(out: &mut Vec<u8>, update: &Update) -> Option<()> {
    serde_json::to_writer(&mut *out, update).ok()?;
    out.push(b'\n');
    Some(())
}
