//! Keeps the DNS server's data current. Three loops write into the `Resolver`:
//!
//! - `follow_zone` watches Services, EndpointSlices and Nodes.
//! - `follow` watches the ConfigMap `kube-system/kube-dns`. `follow_cluster` runs both watches.
//! - `follow_nameservers` rereads the node's `resolv.conf`.
//!
//! Lost connections are retried with growing delays; meanwhile the server answers from the last
//! known data.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_client::Api;
use caravel_endpoints::{Kind, ServiceIndex, Source, Update};
use caravel_host::blocking;
use caravel_net::node;
use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::runtime::watcher::{self, Event};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::forward::Nameservers;
use crate::hosts::Hosts;
use crate::records::Records;
use crate::resolver::Resolver;
use crate::settings::{CONFIG_MAP, Settings};
use crate::zone::Zone;

/// Changes that arrive within this time are applied together.
const DEBOUNCE: Duration = Duration::from_millis(20);
const RESOLV_CONF_PERIOD: Duration = Duration::from_secs(2);
/// How long startup waits for the ConfigMap. The wait is limited because API servers of release
/// 0.3.0 do not let a node read that ConfigMap.
const CONFIG_MAP_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that the server reports to its supervisor.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub is_listening: bool,
    /// The invalid entries of the ConfigMap, which were ignored.
    pub invalid_settings: Vec<String>,
    /// The lines of `resolv.conf` that were ignored.
    pub ignored_nameservers: Vec<String>,
}

/// Which sources have completed their first list.
#[derive(Clone, Copy, Default)]
pub(crate) struct Listed {
    /// Services and EndpointSlices.
    zone: bool,
    nodes: bool,
    /// The ConfigMap.
    settings: bool,
}

/// Waits until the Services and the Nodes have been listed. Then waits up to `CONFIG_MAP_TIMEOUT`
/// for the ConfigMap.
pub(crate) async fn until_listed(listed: &watch::Sender<Listed>) {
    let mut listed = listed.subscribe();
    let _ = listed.wait_for(|listed| listed.zone && listed.nodes).await;
    let settings_listed = listed.wait_for(|listed| listed.settings);
    let _ = timeout(CONFIG_MAP_TIMEOUT, settings_listed).await;
}

/// Watches the cluster's objects, and updates the resolver's local names and settings. Never
/// returns.
pub(crate) async fn follow_cluster(
    source: &Source,
    domain: &str,
    resolver: &Resolver,
    listed: &watch::Sender<Listed>,
    status: &watch::Sender<Status>,
) {
    let zone = follow_zone(source, domain, resolver, listed);
    let (namespace, name) = CONFIG_MAP;
    let by_name = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let maps = Api::<ConfigMap>::namespaced(source.client.clone(), namespace).watcher(by_name);
    let parse = |map: &ConfigMap| Settings::parse(&map.data.clone().unwrap_or_default());
    // The closure runs after each change. Without the ConfigMap, the default settings apply.
    let settings = follow(maps, parse, |all| {
        let settings = all.get(name).cloned().unwrap_or_default();
        for problem in &settings.problems {
            tracing::warn!("ConfigMap {namespace}/{name}: {problem}");
        }
        status.send_modify(|status| status.invalid_settings.clone_from(&settings.problems));
        resolver.view.write().settings = Arc::new(settings);
        // The cached answers may be from nameservers that are no longer configured.
        resolver.flush();
        listed.send_modify(|listed| listed.settings = true);
    });
    tokio::join!(zone, settings);
}

/// A watch cache that stores only what `reduce` extracts from each object, by name.
struct Reduced<K, T> {
    reduce: fn(&K) -> T,
    current: BTreeMap<String, T>,
    /// The objects of a list that is still in progress.
    listing: BTreeMap<String, T>,
}

impl<K: kube::Resource, T: PartialEq> Reduced<K, T> {
    fn new(reduce: fn(&K) -> T) -> Self {
        Self {
            reduce,
            current: BTreeMap::new(),
            listing: BTreeMap::new(),
        }
    }

    /// Applies a watch event. Returns true if `current` has changed, or a list has completed.
    fn apply(&mut self, event: Event<K>) -> bool {
        let name = |object: &K| object.meta().name().to_owned();
        match event {
            Event::Init => {
                self.listing.clear();
                false
            }
            Event::InitApply(object) => {
                self.listing.insert(name(&object), (self.reduce)(&object));
                false
            }
            Event::InitDone => {
                self.current = std::mem::take(&mut self.listing);
                true
            }
            Event::Apply(object) => {
                let old = self.current.insert(name(&object), (self.reduce)(&object));
                old.as_ref() != self.current.get(&name(&object))
            }
            Event::Delete(object) => self.current.remove(&name(&object)).is_some(),
        }
    }
}

/// Applies `events` to a [`Reduced`] cache, and calls `publish` with the whole cache after each
/// change.
async fn follow<K: kube::Resource + k8s_openapi::Resource + Send + 'static, T: PartialEq>(
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    reduce: fn(&K) -> T,
    publish: impl Fn(&BTreeMap<String, T>),
) {
    let mut events = caravel_endpoints::events(events);
    let mut objects = Reduced::new(reduce);
    while let Some(event) = events.next().await {
        if objects.apply(event) {
            blocking(|| publish(&objects.current));
        }
    }
}

fn node_hosts(nodes: &BTreeMap<String, Vec<IpAddr>>) -> Hosts {
    let mut hosts = Hosts::default();
    for (name, addresses) in nodes {
        addresses.iter().for_each(|ip| hosts.add(name, *ip));
    }
    hosts
}

/// Builds the DNS zone once Services and EndpointSlices are listed, and from then on replaces the
/// records of the Services that change. Also keeps the records for node names up to date.
async fn follow_zone(
    source: &Source,
    domain: &str,
    resolver: &Resolver,
    listed: &watch::Sender<Listed>,
) {
    let mut updates = source.updates(&Kind::ALL);
    let mut index = ServiceIndex::default();
    let mut nodes = Reduced::new(|node: &Node| node::addresses(node, "InternalIP"));
    while let Some(first) = updates.next().await {
        let mut nodes_changed = false;
        // Apply this update and all that arrive within `DEBOUNCE`, and then publish the result.
        let more = updates.by_ref().take_until(sleep(DEBOUNCE));
        let mut gathered = std::pin::pin!(futures::stream::iter([first]).chain(more));
        while let Some(update) = gathered.next().await {
            match update {
                Update::Node(event) => nodes_changed |= nodes.apply(*event),
                update => index.apply(update),
            }
        }
        if nodes_changed {
            let hosts = blocking(|| node_hosts(&nodes.current));
            resolver.view.write().nodes = Arc::new(hosts);
            listed.send_modify(|listed| listed.nodes = true);
        }
        // A zone from an incomplete list would answer NXDOMAIN for Services that exist.
        if !index.is_listed() {
            continue;
        }
        blocking(|| {
            let changed = Records::changed(&mut index);
            let mut view = resolver.view.write();
            // Queries borrow the zone under the lock and never clone its `Arc`, so `make_mut`
            // copies nothing.
            let zone = Arc::make_mut(view.zone.get_or_insert_with(|| Zone::new(domain).into()));
            for (service, records) in changed {
                zone.set(service, records);
            }
        });
        listed.send_modify(|listed| listed.zone = true);
    }
}

/// Rereads the node's nameservers periodically. `own` are this server's addresses. Never returns.
pub(crate) async fn follow_nameservers(
    source: &Nameservers,
    own: &[IpAddr],
    resolver: &Resolver,
    status: &watch::Sender<Status>,
) {
    let mut last = None;
    loop {
        let found = blocking(|| source.read(own));
        if last.as_ref() != Some(&found) {
            let (addresses, ignored) = &found;
            tracing::info!(?addresses, "forwarding external names");
            for line in ignored {
                tracing::warn!("resolv.conf: {line:?} is not a usable nameserver");
            }
            status.send_modify(|status| status.ignored_nameservers.clone_from(ignored));
            resolver.set_nameservers(addresses.clone());
            last = Some(found);
        }
        sleep(RESOLV_CONF_PERIOD).await;
    }
}
