//! The Secrets that the built-in Ingresses use. One task works them out for all streams, so no stream waits for an Ingress to be decoded.
//!
//! The task starts with the first stream. It ends with the last one, or when its watch expires, which ends the streams.

use caravel_api::{Kind, ObjectName};
use caravel_ingress_rules::{Rules, SecretNames};
use caravel_store::{Entry, Store, View, WatchFilter, WatchItem};
use caravel_threads::spawn_blocking;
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
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                _ = follow(&store, &sender) => {}
            }
        });
        subscription
    }
}

async fn follow(store: &Store, sender: &watch::Sender<Option<Names>>) -> Option<()> {
    let (range, filter) = (
        Ingress::resource_type().prefix(None),
        WatchFilter::default(),
    );
    let changes = store.watch_where(range, filter, store.snapshot().revision());
    let mut changes = changes.await.ok()?;
    loop {
        let snapshot = store.snapshot();
        let (revision, known) = (snapshot.revision(), sender.borrow().clone());
        let changed = spawn_blocking(move || {
            let view = snapshot.view::<Named>();
            let names = view.used.get_or_init(|| view.named.used().into());
            Some(names.clone()).filter(|names| known.as_ref() != Some(names))
        });
        if let Some(names) = changed.await {
            sender.send_replace(Some(names));
        }
        loop {
            match changes.next().await.ok()? {
                WatchItem::Event(event) if event.entry.revision > revision => break,
                _ => {}
            }
        }
    }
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
