//! Computes the names of the *wanted* Secrets: those that the built-in proxy needs for its
//! Ingresses and Gateways. Each node receives these Secrets on a stream. One task computes the
//! names for all streams, so that no stream has to decode Ingresses.
//!
//! The task starts when the first stream subscribes, and exits when the last stream is closed. The
//! task also exits if one of its watches expires, and all streams are then closed.

use caravel_api::{Kind, ObjectName};
use caravel_host::spawn_blocking;
use caravel_ingress_rules::{Rules, SecretNames, gateways};
use caravel_store::{Entry, Event, Index, Snapshot, Store, View, WatchFilter, WatchItem};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::Ingress;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::watch;

pub(super) type Names = Arc<HashSet<ObjectName>>;
/// `None` until the Ingresses have been read once.
pub(super) type Subscription = watch::Receiver<Option<Names>>;

/// A handle to the task that computes the names. The task owns the sender, so the weak reference
/// can be upgraded only while the task runs.
#[derive(Default)]
pub(crate) struct WantedSecrets(Mutex<Weak<watch::Sender<Option<Names>>>>);

impl WantedSecrets {
    /// Subscribes to the running task, or starts one.
    pub(super) fn subscribe(&self, store: &Store) -> Subscription {
        let mut running = self.0.lock();
        if let Some(sender) = running.upgrade().filter(|sender| !sender.is_closed()) {
            return sender.subscribe();
        }
        let (sender, subscription) = watch::channel(None);
        let (sender, store) = (Arc::new(sender), store.clone());
        *running = Arc::downgrade(&sender);
        caravel_host::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                _ = publish_names(&store, &sender) => {}
            }
        });
        subscription
    }
}

/// Computes the names now and after each change of an Ingress or of a Gateway's ConfigMap, and
/// publishes them if they differ from the last ones. Returns only if a watch fails.
async fn publish_names(store: &Store, sender: &watch::Sender<Option<Names>>) -> Option<()> {
    let start = store.snapshot().revision();
    let ingresses = Ingress::resource_type().prefix(None);
    let ingresses = store.watch_where(ingresses, WatchFilter::default(), start);
    let is_gateway_event = |event: &Event| gateways::is_gateway_config(&event.entry.meta);
    let gateway_filter = WatchFilter::default().when("is a Gateway's config", is_gateway_event);
    let configs = ConfigMap::resource_type().prefix(Some(gateways::NAMESPACE));
    let configs = store.watch_where(configs, gateway_filter, start);
    let (mut ingresses, mut configs) = (ingresses.await.ok()?, configs.await.ok()?);
    loop {
        let snapshot = store.snapshot();
        let revision = snapshot.revision();
        let published = sender.borrow().clone();
        let names_if_changed = spawn_blocking(move || {
            Some(proxy_secrets(&snapshot)).filter(|names| published.as_ref() != Some(names))
        });
        if let Some(names) = names_if_changed.await {
            sender.send_replace(Some(names));
        }
        // Wait for a change that the snapshot did not include.
        loop {
            let item = tokio::select! {
                item = ingresses.next() => item,
                item = configs.next() => item,
            };
            match item.ok()? {
                WatchItem::Event(event) if event.entry.revision > revision => break,
                _ => {}
            }
        }
    }
}

/// Returns the names of the wanted Secrets. It decodes the ConfigMap that holds each Gateway's
/// configuration, so call it off the async worker threads.
pub fn proxy_secrets(snapshot: &Snapshot) -> Names {
    // This index has all Gateways' ConfigMaps under one key, the empty string.
    static GATEWAYS: Index<ConfigMap> =
        Index::of_meta(|meta| Vec::from_iter(gateways::is_gateway_config(meta).then(String::new)));
    // Start with the Secrets of Ingresses, which are cached.
    let view = snapshot.view::<IngressSecrets>();
    let mut names = view
        .used
        .get_or_init(|| view.by_ingress.used().into())
        .clone();
    // Add the Secrets that the Gateways' ConfigMaps list. `used` leaves out any that exceed the
    // limits on what is sent to nodes.
    let mut of_gateways = SecretNames::default();
    for entry in snapshot.lookup(&GATEWAYS, Some(gateways::NAMESPACE), "") {
        let config = entry.decode::<ConfigMap>().unwrap_or_default();
        let listed = config
            .data
            .as_ref()
            .and_then(|data| data.get(gateways::SECRETS));
        let created = entry.meta.created.map_or(0, |time| time.as_second());
        let secrets = listed
            .into_iter()
            .flat_map(|text| gateways::read_secrets(text));
        of_gateways.insert(entry.key.object(), created, secrets.collect());
    }
    for secret in of_gateways.used() {
        Arc::make_mut(&mut names).insert(secret);
    }
    names
}

/// The Secrets that Ingresses refer to. The store updates this view whenever an Ingress changes.
#[derive(Clone, Default)]
struct IngressSecrets {
    by_ingress: SecretNames,
    /// The cached result of `by_ingress.used()`. It is cleared when an Ingress's Secrets change.
    used: OnceLock<Names>,
}

impl IngressSecrets {
    fn set(&mut self, entry: &Entry, rules: Option<&Rules>) {
        let has_changed = self.by_ingress.set(&entry.key.object(), rules);
        if has_changed {
            self.used = OnceLock::new();
        }
    }
}

impl View for IngressSecrets {
    type Kind = Ingress;

    fn add(&mut self, entry: &Arc<Entry>) {
        let rules = entry.decode().ok().and_then(|ingress| Rules::of(&ingress));
        self.set(entry, rules.as_ref());
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.set(entry, None);
    }

    fn replace(&mut self, _: &Arc<Entry>, new: &Arc<Entry>) {
        self.add(new);
    }
}
