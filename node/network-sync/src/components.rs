//! Creates the node's network components, and gives each its inputs. Creating them never touches
//! the kernel.
//!
//! A *component* is a named loop that the daemon supervises and restarts. Its options are:
//!
//! - `auxiliary`: its health does not affect the node's readiness.
//! - `finite`: it may return.
//! - `graceful`: it gets time to finish at shutdown.
//! - `may_block`: it is not reported as stalled during a long poll.
//!
//! A method returns `None` for a component that the settings disable.

use std::sync::Arc;

use caravel_cni::Attachments;
use caravel_network::announce::Announcements;
use caravel_node_state::annotations::Annotations;
use caravel_node_state::api::Api;
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::events::Events;
use caravel_node_state::health::Health;
use caravel_node_state::heartbeat::Heartbeat;
use caravel_node_state::pods::Pods;
use caravel_node_state::reflector::Reflector;
use caravel_runtime::Runtime;
use caravel_supervisor::Component;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::cni::Cni;
use crate::cni::datapath::DatapathCheck;
use crate::cni::deletions::Deletions;
use crate::cni::status::StatusCheck;
use crate::conntrack::ConntrackLimits;
use crate::links::LinkSync;
use crate::links::encryption::paths::PathCheck;
use crate::links::uplink::{ListInterfaces, UplinkObserver};
use crate::peers::PeerProbes;
use crate::policies::Policies;
use crate::policies::feed::Feed;
use crate::policies::rules::PolicyRules;
use crate::readiness::Readiness;
use crate::readiness::residents::ResidentCheck;
use crate::services::announcements::Announcer;
use crate::services::local::LocalRules;
use crate::services::rules::ServiceRules;
use crate::settings::{NetworkMode, Settings};
use crate::shared::bridge::{Bridge, OpenedNetwork};
use crate::shared::facts::Facts;
use crate::shared::residents::Residents;
use crate::shared::warnings::{NodeEvents, Warnings};
use crate::standalone::saved::Saver;
use crate::standalone::{Standalone, StandaloneNetwork};

/// The shared state that the network takes from the rest of the node. A `Reflector` is a watch
/// cache of API objects, which the daemon runs.
pub struct Inputs {
    pub settings: Arc<Settings>,
    /// The state of the helper processes that outlive the daemon, such as the DNS server.
    pub residents: Residents,
    pub api: Api,
    pub connectivity: Connectivity,
    pub events: Events,
    pub health: watch::Sender<Health>,
    pub annotations: Annotations,
    pub heartbeat: Arc<Mutex<Heartbeat>>,
    pub pods: Pods,
    pub runtime: Arc<dyn Runtime>,
    /// The pods that CNI plugins have attached to a network.
    pub attachments: Arc<Attachments>,
    pub services: Reflector<Service>,
    pub slices: Reflector<EndpointSlice>,
    pub nodes: Reflector<Node>,
    pub service_cidrs: Reflector<ServiceCIDR>,
}

/// Creates the components, and holds the state that outlives their restarts.
pub struct Network {
    inputs: Inputs,
    /// The observations that the components publish for each other.
    facts: Arc<Facts>,
    /// The built-in pod network.
    bridge: Bridge,
    /// Observes the links that have the node's IPs.
    uplink: UplinkObserver,
    policies: Policies,
    /// The handle for the network of static pods, while the node runs without an API server.
    standalone: Standalone,
    announcements: watch::Sender<Announcements>,
    config_warnings: Arc<Mutex<Warnings>>,
    rules_changed: Arc<Notify>,
    links_changed: Arc<Notify>,
}

/// The steps before the Node is registered, and the handles with which the agent sets up pods.
impl Network {
    /// Subscribes to the reflectors. Each reflector keeps a list of changed objects, which from now
    /// on only this `Network` may consume.
    pub fn new(inputs: Inputs) -> Self {
        let rules_changed = Arc::new(Notify::new());
        inputs.services.notify(&rules_changed);
        inputs.slices.notify(&rules_changed);
        inputs.nodes.notify(&rules_changed);
        inputs.service_cidrs.notify(&rules_changed);
        let links_changed = Arc::new(Notify::new());
        inputs.nodes.notify(&links_changed);
        inputs.service_cidrs.notify(&links_changed);
        let facts = Arc::new(Facts::default());
        Self {
            uplink: UplinkObserver {
                settings: inputs.settings.clone(),
                annotations: inputs.annotations.clone(),
                facts: facts.clone(),
                rules_changed: rules_changed.clone(),
                last: Arc::default(),
            },
            policies: Policies::new(inputs.connectivity.clone()),
            standalone: Standalone::new(inputs.connectivity.clone()),
            bridge: Bridge::default(),
            announcements: watch::Sender::default(),
            config_warnings: Arc::default(),
            inputs,
            facts,
            rules_changed,
            links_changed,
        }
    }

    /// Installs the built-in CNI plugin, and runs the first status check. Does nothing with
    /// `pod-network: builtin`.
    pub fn prepare_cni(&self) -> impl Future<Output = ()> + Send + use<> {
        let check = self.status_check();
        Box::pin(async move {
            if let Some(check) = check {
                check.prepare().await;
            }
        })
    }

    /// Lists the machine's links, and sets the network annotations with which the Node registers. A
    /// real node passes [`crate::host_interfaces`].
    pub fn observe_uplink(&self, list: ListInterfaces) -> impl Future<Output = ()> + Send + use<> {
        let uplink = self.uplink.clone();
        async move { drop(uplink.observe(list).await) }
    }

    /// Returns a watch of the built-in pod network, which is `None` until the node has a pod CIDR.
    pub fn pod_network_watch(&self) -> OpenedNetwork {
        self.bridge.for_pods()
    }

    pub fn cni(&self) -> Cni {
        Cni {
            settings: self.inputs.settings.clone(),
            attachments: self.inputs.attachments.clone(),
            events: self.inputs.events.clone(),
            facts: self.facts.clone(),
        }
    }

    pub fn policies(&self) -> Policies {
        self.policies.clone()
    }

    /// Returns the signal that requests a sync of the Service rules, including the pods' host
    /// ports.
    pub fn rules_changed(&self) -> Arc<Notify> {
        self.rules_changed.clone()
    }

    pub fn standalone(&self) -> Standalone {
        self.standalone.clone()
    }
}

/// The components that start before the Node is registered.
impl Network {
    pub fn cni_status(&self) -> Option<Component> {
        let inputs = self.status_check()?;
        Some(Component::restarting("cni-status", inputs, StatusCheck::run).auxiliary())
    }

    /// Retries the CNI DELs that have failed.
    pub fn cni_deletions(&self) -> Option<Component> {
        if !self.uses_plugins() && self.inputs.attachments.is_empty() {
            return None;
        }
        let inputs = Deletions {
            attachments: self.inputs.attachments.clone(),
            node_events: self.node_events(),
        };
        Some(Component::restarting("cni-deletions", inputs, Deletions::run).auxiliary())
    }

    /// Checks that the packets of pods on a CNI plugin's network pass through netfilter.
    pub fn cni_datapath(&self) -> Option<Component> {
        let cni = self.cni();
        if !cni.settings.has_plugin_network() || !cni.needs_netfilter() {
            return None;
        }
        let inputs = DatapathCheck {
            cni,
            runtime: self.inputs.runtime.clone(),
            node_events: self.node_events(),
        };
        Some(Component::restarting("cni-datapath", inputs, DatapathCheck::run).auxiliary())
    }

    pub fn standalone_network(&self) -> Component {
        let inputs = StandaloneNetwork {
            settings: self.inputs.settings.clone(),
            standalone: self.standalone.clone(),
            bridge: self.bridge.clone(),
            uplink: self.uplink.clone(),
            local: self.local_rules(),
            rules_changed: self.rules_changed.clone(),
        };
        Component::restarting("standalone-network", inputs, StandaloneNetwork::run)
            .finite()
            .auxiliary()
    }
}

/// The components that start after the Node is registered.
impl Network {
    /// Receives the NetworkPolicies, and the pods that they may select, from the API server.
    pub fn policy_feed(&self) -> Component {
        let inputs = Feed {
            is_enabled: self.inputs.settings.cni.network_policy,
            api: self.inputs.api.clone(),
            policies: self.policies.clone(),
        };
        Component::restarting("network-policy-feed", inputs, Feed::run)
            .finite()
            .auxiliary()
    }

    /// This component is auxiliary, because a tenant's NetworkPolicy must not make the node
    /// NotReady. While the component fails, the previous rules stay in force and new pods wait.
    pub fn policy_rules(&self, stop: CancellationToken) -> Component {
        let inputs = PolicyRules {
            settings: self.inputs.settings.clone(),
            policies: self.policies.clone(),
            pods: self.inputs.pods.clone(),
            attachments: self.inputs.attachments.clone(),
            network: self.bridge.subscribe(),
            next_hops: self.facts.next_hops.subscribe(),
            services: self.inputs.services.store(),
            slices: self.inputs.slices.store(),
            events: self.inputs.events.clone(),
            stop,
        };
        Component::restarting("network-policy-rules", inputs, PolicyRules::run)
            .graceful()
            .auxiliary()
    }

    pub fn readiness(&self) -> Component {
        let inputs = Readiness {
            settings: self.inputs.settings.clone(),
            network: self.bridge.subscribe(),
            services: self.inputs.services.store(),
            // The ports to which the Service rules send DNS queries.
            applied_dns_ports: self.inputs.residents.translated_to.clone(),
            health: self.inputs.health.clone(),
        };
        Component::restarting("network-readiness", inputs, Readiness::run)
    }

    /// Reports the helper processes, such as the DNS server, that keep exiting.
    pub fn resident_check(&self) -> Component {
        let inputs = ResidentCheck {
            failures: self.inputs.residents.failures.clone(),
            health: self.inputs.health.clone(),
            node_events: self.node_events(),
        };
        Component::restarting("resident-check", inputs, ResidentCheck::run)
    }

    pub fn service_rules(&self) -> Component {
        let inputs = ServiceRules {
            settings: self.inputs.settings.clone(),
            local: self.local_rules(),
            services: self.inputs.services.store(),
            services_synced: self.inputs.services.synced(),
            service_changes: self.inputs.services.changes(),
            slices: self.inputs.slices.store(),
            slice_changes: self.inputs.slices.changes(),
            nodes: self.inputs.nodes.store(),
            node_changes: self.inputs.nodes.changes(),
            service_cidrs: self.inputs.service_cidrs.store(),
            rules_changed: self.rules_changed.clone(),
            facts: self.facts.clone(),
            announcements: self.announcements.clone(),
            applied_dns_ports: self.inputs.residents.translated_to.clone(),
            annotations: self.inputs.annotations.clone(),
            events: self.inputs.events.clone(),
            health: self.inputs.health.clone(),
        };
        Component::restarting("service-rules", inputs, ServiceRules::run).may_block()
    }

    /// A plugin that implements Services tracks connections itself.
    pub fn conntrack_limits(&self) -> Option<Component> {
        if !self.inputs.settings.cni.services {
            return None;
        }
        let inputs = ConntrackLimits {
            settings: self.inputs.settings.clone(),
            pods: self.inputs.pods.clone(),
            events: self.inputs.events.clone(),
        };
        Some(Component::restarting("conntrack-limits", inputs, ConntrackLimits::run).auxiliary())
    }

    pub fn links(&self, stop: CancellationToken) -> Component {
        let inputs = LinkSync {
            settings: self.inputs.settings.clone(),
            nodes: self.inputs.nodes.store(),
            service_cidrs: self.inputs.service_cidrs.store(),
            service_cidrs_synced: self.inputs.service_cidrs.synced(),
            links_changed: self.links_changed.clone(),
            pods: self.inputs.pods.clone(),
            api: self.inputs.api.clone(),
            connectivity: self.inputs.connectivity.clone(),
            uplink: self.uplink.clone(),
            had_address: Arc::default(),
            bridge: self.bridge.clone(),
            facts: self.facts.clone(),
            rules_changed: self.rules_changed.clone(),
            annotations: self.inputs.annotations.clone(),
            node_events: self.node_events(),
            health: self.inputs.health.clone(),
            stop,
        };
        Component::restarting("network-links", inputs, |links| Box::pin(links.run())).graceful()
    }

    pub fn peer_probes(&self) -> Component {
        let nodes_changed = Arc::new(Notify::new());
        self.inputs.nodes.notify(&nodes_changed);
        let inputs = PeerProbes {
            settings: self.inputs.settings.clone(),
            nodes: self.inputs.nodes.store(),
            nodes_changed,
            facts: self.facts.clone(),
            rules_changed: self.rules_changed.clone(),
            node_events: self.node_events(),
        };
        Component::restarting("peer-probes", inputs, PeerProbes::run).auxiliary()
    }

    pub fn wireguard_paths(&self) -> Component {
        let inputs = PathCheck {
            status_file: self.inputs.settings.wireguard_status_file(),
            nodes: self.inputs.nodes.store(),
            facts: self.facts.clone(),
            node_events: self.node_events(),
        };
        Component::restarting("wireguard-paths", inputs, PathCheck::run).auxiliary()
    }

    /// Saves what static pods need to get a network when the node starts without an API server.
    pub fn saved_network(&self) -> Component {
        let inputs = Saver {
            data_dir: self.inputs.settings.data_dir.clone(),
            network: self.pod_network_watch(),
            policies: self.policies.clone(),
        };
        Component::restarting("saved-network", inputs, Saver::run).auxiliary()
    }

    /// Announces load balancers' addresses. It must not run while the node works from its offline
    /// cache of the API, because another node may have taken over an address since.
    pub fn announcements(&self, stop: CancellationToken) -> Component {
        let inputs = Announcer {
            node: self.inputs.settings.name.clone(),
            announcements: self.announcements.clone(),
            nodes: self.inputs.nodes.store(),
            slices: self.inputs.slices.store(),
            health: self.inputs.health.subscribe(),
            heartbeat: self.inputs.heartbeat.clone(),
            stop,
        };
        Component::restarting("load-balancer-announcements", inputs, Announcer::run)
            .graceful()
            .auxiliary()
    }

    /// Stands in for the components in [`crate::fake::REPLACED`] in tests, without a kernel.
    /// It must start before the Node is registered.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn fake(&self, open: crate::fake::Open) -> Component {
        let changed = Arc::new(Notify::new());
        self.inputs.nodes.notify(&changed);
        let inputs = crate::fake::FakeKernel {
            settings: self.inputs.settings.clone(),
            nodes: self.inputs.nodes.store(),
            standalone: self.standalone.clone(),
            bridge: self.bridge.clone(),
            policies: self.policies.clone(),
            health: self.inputs.health.clone(),
            changed,
            open,
        };
        Component::restarting("fake-network", inputs, crate::fake::FakeKernel::run)
    }
}

impl Network {
    fn uses_plugins(&self) -> bool {
        self.inputs.settings.cni.mode != NetworkMode::Builtin
    }

    fn status_check(&self) -> Option<StatusCheck> {
        self.uses_plugins().then(|| StatusCheck {
            cni: self.cni(),
            config_warnings: self.config_warnings.clone(),
            node_events: self.node_events(),
            health: self.inputs.health.clone(),
        })
    }

    fn local_rules(&self) -> LocalRules {
        LocalRules {
            settings: self.inputs.settings.clone(),
            pods: self.inputs.pods.clone(),
            attachments: self.inputs.attachments.clone(),
            network: self.bridge.subscribe(),
            facts: self.facts.clone(),
            dns_ports: self.inputs.residents.dns_ports.subscribe(),
        }
    }

    fn node_events(&self) -> NodeEvents {
        NodeEvents::new(&self.inputs.settings.name, &self.inputs.events)
    }
}
