//! The Secrets that the built-in Ingresses and Gateways use. One task works them out for all streams, so no stream waits for an Ingress to be decoded.
//!
//! The task starts with the first stream. It ends with the last one, or when its watch expires, which ends the streams.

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

#[derive(Default)]
pub(crate) struct WantedSecrets(Mutex<Weak<watch::Sender<Option<Names>>>>);

impl WantedSecrets {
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
                _ = follow(&store, &sender) => {}
            }
        });
        subscription
    }
}

async fn follow(store: &Store, sender: &watch::Sender<Option<Names>>) -> Option<()> {
    let start = store.snapshot().revision();
    let ingresses = Ingress::resource_type().prefix(None);
    let ingresses = store.watch_where(ingresses, WatchFilter::default(), start);
    let of_gateway = |event: &Event| gateways::is_gateway_config(&event.entry.meta);
    let of_gateways = WatchFilter::default().when("is a Gateway's config", of_gateway);
    let configs = ConfigMap::resource_type().prefix(Some(gateways::NAMESPACE));
    let configs = store.watch_where(configs, of_gateways, start);
    let (mut ingresses, mut configs) = (ingresses.await.ok()?, configs.await.ok()?);
    loop {
        let snapshot = store.snapshot();
        let (revision, known) = (snapshot.revision(), sender.borrow().clone());
        let changed = spawn_blocking(move || {
            Some(proxy_secrets(&snapshot)).filter(|names| known.as_ref() != Some(names))
        });
        if let Some(names) = changed.await {
            sender.send_replace(Some(names));
        }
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

/// The Secrets that the proxies get. It decodes every Gateway's configuration, so call it off the async workers.
pub fn proxy_secrets(snapshot: &Snapshot) -> Names {
    static GATEWAYS: Index<ConfigMap> =
        Index::of_meta(|meta| Vec::from_iter(gateways::is_gateway_config(meta).then(String::new)));
    let view = snapshot.view::<Named>();
    let mut names = view.used.get_or_init(|| view.named.used().into()).clone();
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

#[derive(Clone, Default)]
struct Named {
    named: SecretNames,
    /// Kept until an Ingress names other Secrets.
    used: OnceLock<Names>,
}

impl Named {
    fn set(&mut self, entry: &Entry, rules: Option<&Rules>) {
        if self.named.set(&entry.key.object(), rules) {
            self.used.take();
        }
    }
}

impl View for Named {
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
