//! Tells the node's daemon whether to run the Ingress proxy. The proxy is needed if the built-in
//! IngressClass exists and selects the node, and an Ingress or a Gateway uses the proxy.

use std::collections::{BTreeMap, HashSet};

use caravel_api::Selector;
use caravel_client::Api;
use caravel_ingress_rules::{gateways, is_built_in, is_recorded_as_ours, node_selector};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    Needed,
    /// The proxy is not needed, or that is not known yet. A running proxy is left alone, because it
    /// exits by itself after the last Ingress is deleted.
    Unneeded,
    /// The class does not select this node, so a running proxy has to stop.
    Excluded,
}

#[derive(Default)]
struct Observed {
    /// The node selector of the built-in class, if the class exists.
    selector: Option<Selector>,
    /// `None` until the Node has been read.
    labels: Option<BTreeMap<String, String>>,
    /// The UIDs of the class's Ingresses. Nothing more is stored, because every node's daemon keeps
    /// this set, even on a node that runs no proxy.
    ingresses: HashSet<Option<String>>,
    /// Whether a Gateway uses the proxy. This is read from the IngressClass.
    has_gateways: bool,
}

/// Yields the demand after each change.
pub fn demand(client: &kube::Client, node: &str) -> impl Stream<Item = Demand> + use<> {
    let paged = watcher::Config::default().page_size(crate::source::changes::PAGE_SIZE);
    let own_node = watcher::Config::default().fields(&format!("metadata.name={node}"));
    let classes = events(Api::all(client.clone()).watcher(watcher::Config::default()));
    let ingresses = events(Api::all(client.clone()).watcher(paged));
    // The Node watch starts when it is first polled, which happens only if there is a selector.
    let nodes = events::<Node>(Api::all(client.clone()).watcher(own_node));
    let start = (classes, ingresses, nodes, Observed::default());
    stream::unfold(
        start,
        |(mut classes, mut ingresses, mut nodes, mut observed)| async move {
            let has_selector = observed
                .selector
                .as_ref()
                .is_some_and(|selector| !selector.is_empty());
            tokio::select! {
                event = classes.next() => observed.record_class_event(event?),
                event = ingresses.next() => observed.record_ingress_event(event?),
                event = nodes.next(), if has_selector || observed.labels.is_some() => {
                    if let Event::Apply(node) | Event::InitApply(node) = event? {
                        observed.labels = Some(node.metadata.labels.unwrap_or_default());
                    }
                }
            }
            Some((observed.demand(), (classes, ingresses, nodes, observed)))
        },
    )
}

fn events<K: Send + 'static>(
    watcher: BoxStream<'static, watcher::Result<Event<K>>>,
) -> impl Stream<Item = Event<K>> + Send + Unpin {
    let events = watcher.default_backoff().filter_map(|event| {
        let event = event.inspect_err(
            |error| tracing::debug!(%error, "cannot watch what decides on the Ingress proxy"),
        );
        std::future::ready(event.ok())
    });
    events.boxed()
}

impl Observed {
    fn record_class_event(&mut self, event: Event<IngressClass>) {
        match event {
            Event::Init => self.selector = None,
            Event::Delete(class) if is_built_in(&class) => self.selector = None,
            Event::Apply(class) | Event::InitApply(class) if is_built_in(&class) => {
                self.selector = Some(node_selector(&class));
                self.has_gateways = gateways::are_in_use(&class);
            }
            _ => {}
        }
    }

    fn record_ingress_event(&mut self, event: Event<Ingress>) {
        match event {
            Event::Init => self.ingresses.clear(),
            Event::Apply(ingress) | Event::InitApply(ingress) if is_recorded_as_ours(&ingress) => {
                self.ingresses.insert(ingress.metadata.uid);
            }
            Event::Apply(ingress) | Event::Delete(ingress) => {
                _ = self.ingresses.remove(&ingress.metadata.uid)
            }
            Event::InitApply(_) | Event::InitDone => {}
        }
    }

    fn demand(&self) -> Demand {
        match (&self.selector, &self.labels) {
            (None, _) => Demand::Unneeded,
            (Some(selector), None) if !selector.is_empty() => Demand::Unneeded,
            (Some(selector), Some(labels)) if !selector.matches(labels) => Demand::Excluded,
            _ if self.ingresses.is_empty() && !self.has_gateways => Demand::Unneeded,
            _ => Demand::Needed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_stopped_only_when_its_node_is_known_not_to_match() {
        for (selector, label, expected) in [
            (None, Some("other"), Demand::Unneeded),
            (Some(""), None, Demand::Needed),
            (Some("edge"), None, Demand::Unneeded),
            (Some("edge"), Some("edge"), Demand::Needed),
            (Some("edge"), Some("other"), Demand::Excluded),
        ] {
            let observed = Observed {
                selector: selector.map(|text| Selector::parse(text).unwrap()),
                labels: label.map(|key| [(key.to_owned(), String::new())].into()),
                ingresses: [None].into(),
                has_gateways: false,
            };
            assert_eq!(observed.demand(), expected, "{selector:?} {label:?}");
        }
    }
}
