//! Watches the ConfigMaps in which the leader publishes the configuration of each Gateway and
//! route. Changes are buffered until the routing table takes them, and only the latest version of
//! each ConfigMap is kept.

use std::collections::{HashMap, HashSet};

use caravel_client::Api;
use caravel_gateway::config::{Config, KEY};
use caravel_ingress_rules::gateways::{self, LABEL, NAMESPACE};
use caravel_ingress_rules::shared_ports::{self, SharedPorts};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::{self, Event};

use crate::source::changes::PAGE_SIZE;

#[derive(Default)]
pub(crate) struct Configs {
    /// The watch. It starts only once Gateways are in use, because API servers of an earlier
    /// release would refuse it.
    events: Option<BoxStream<'static, Event<ConfigMap>>>,
    /// The changed configurations by ConfigMap name. `None` means that the configuration is to be
    /// removed.
    pending: HashMap<String, Option<Config>>,
    /// The names of all ConfigMaps that exist, as far as the watch has shown.
    known: HashSet<String>,
    /// During a relist, the known ConfigMaps that have not been listed again yet.
    unlisted: HashSet<String>,
    has_finished_a_list: bool,
    /// The hosts that Gateways and routes ask for on ports 80 and 443, which Ingresses use too.
    pub shared_ports: SharedPorts,
}

impl Configs {
    pub fn start(&mut self, client: &kube::Client) {
        self.events.get_or_insert_with(|| {
            let selected = watcher::Config::default()
                .labels(LABEL)
                .page_size(PAGE_SIZE);
            caravel_endpoints::events(Api::namespaced(client.clone(), NAMESPACE).watcher(selected))
                .boxed()
        });
    }

    /// Whether the initial list is complete, or no watch is needed.
    pub fn is_listed(&self) -> bool {
        self.has_finished_a_list || self.events.is_none()
    }

    /// Waits for one watch event and records it. Cancel-safe.
    pub async fn changed(&mut self) {
        let Some(events) = &mut self.events else {
            return std::future::pending().await;
        };
        match events.next().await {
            Some(Event::Apply(object) | Event::InitApply(object)) => self.update(object),
            Some(Event::Delete(object)) => self.remove(object.metadata.name.unwrap_or_default()),
            Some(Event::Init) => self.unlisted = self.known.clone(),
            Some(Event::InitDone) => {
                for name in std::mem::take(&mut self.unlisted) {
                    self.remove(name);
                }
                self.has_finished_a_list = true;
            }
            None => std::future::pending().await,
        }
    }

    /// Takes the buffered changes, in the form of `pending`.
    pub fn take(&mut self) -> HashMap<String, Option<Config>> {
        std::mem::take(&mut self.pending)
    }

    fn update(&mut self, object: ConfigMap) {
        let name = object.metadata.name.unwrap_or_default();
        let mut data = object.data.unwrap_or_default();

        // The ConfigMap names its Gateway or route, and the hosts that it wants on shared ports.
        let gateway_or_route = gateways::source(&data);
        let wanted_hosts = data
            .get(shared_ports::KEY)
            .and_then(|json| serde_json::from_str(json).ok());
        match (gateway_or_route, wanted_hosts) {
            (Some(owner), Some(hosts)) => self.shared_ports.set(&name, Some((owner, hosts))),
            _ => self.shared_ports.set(&name, None),
        }

        let json = data.remove(KEY).unwrap_or_default();
        let parsed =
            caravel_host::blocking_if_large(json.len(), || serde_json::from_str::<Config>(&json));
        if let Err(error) = &parsed {
            tracing::warn!(config = name, %error, "it is not served; is this node upgraded?");
        }
        self.unlisted.remove(&name);
        self.known.insert(name.clone());
        self.pending.insert(name, parsed.ok());
    }

    fn remove(&mut self, name: String) {
        self.unlisted.remove(&name);
        self.known.remove(&name);
        self.shared_ports.set(&name, None);
        self.pending.insert(name, None);
    }
}
