//! The list of the agent's components, in start-up order.

use caravel_supervisor::Component;
use tokio::sync::watch;

use crate::assembly::Assembly;
use crate::https;

/// The components that listen on sockets, or connect to pods and plugins.
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) const ON_SOCKETS: &[&str] = &[
    "cri",
    "device-plugins",
    "feed-relay",
    "https",
    "plugin-watcher",
    "pod-resources",
    "pod-scraper",
];

pub(crate) fn all(node: &Assembly) -> Vec<Component> {
    let Assembly {
        gates,
        network,
        plugins,
        server,
        watches,
        ..
    } = node;
    let mut list = List::default();

    list.add(node.component_health());
    // The Lease renewer needs no gate. It waits for registration itself, unless fenced pods are running.
    list.add((!node.config.is_offline()).then(|| node.lease()));
    list.add(node.image_import());
    list.add(server.pause_recovery());
    list.add(node.pod_cgroup());

    list.wait_for(&gates.cgroup_limited);
    list.add(node.runtime_check());

    list.wait_for(&gates.runtime_checked);
    list.add(node.cri());
    list.add(node.network_setup());

    // Like the components above, these need no API server. The pod source runs only static pods until the node is registered.
    list.wait_for(&gates.network_prepared);
    list.add(network.cni_status());
    list.add(network.cni_deletions());
    list.add(network.cni_datapath());
    list.add(network.standalone_network());
    list.add(node.platform.network.fake(network));
    list.add(node.static_pods());
    list.add(node.graceful_shutdown());
    list.add(node.pod_source());
    list.add(node.registration());

    list.wait_for(&gates.registered);
    list.add(watches.feed.component());
    list.add(watches.feed.relay_component(&node.config.run_dir));
    list.add(watches.own_node.component("node-watch"));
    list.add(watches.service_cidrs.component("service-cidr-watch"));
    list.add(network.policy_feed());
    list.add(network.policy_rules(node.stop.clone()));
    list.add(network.readiness());
    list.add(network.resident_check());
    list.add(network.service_rules());
    list.add(network.links(node.stop.clone()));
    list.add(network.peer_probes());
    list.add(network.wireguard_paths());
    list.add(network.saved_network());
    list.add(node.embedded_registry());
    list.add(node.image_collector().component());
    list.add(node.log_retention());
    list.add(plugins.clone().component());
    list.add(plugins.devices.registration_component());
    list.add(plugins.devices.expiry_component());
    list.add(plugins.devices.pod_resources_component());
    list.add(node.eviction());
    list.add(server.volume_purge());
    list.add(https::listener(&node.config, server));

    // These do not run offline: the offline cache is read-only, and another node may have taken over a load balancer's address.
    if !node.config.is_offline() {
        list.add(node.node_status());
        list.add(node.node_annotations());
        list.add(node.event_writer());
        list.add(node.mirror_pods());
        list.add(
            watches
                .storage_classes
                .component("storage-class-watch")
                .auxiliary(),
        );
        list.add(node.free_space());
        list.add(network.announcements(node.stop.clone()));
        list.add(node.pod_scraper());
        list.add(server.load_watcher());
        list.add(plugins.csi.node_info_component(watches.own_node.store()));
        list.add(plugins.dra.slice_cleanup_component());
    }
    list.components
}

#[derive(Default)]
struct List {
    components: Vec<Component>,
    gate: Option<watch::Receiver<bool>>,
}

impl List {
    /// Makes the components that are added after this call wait until `gate` is true.
    fn wait_for(&mut self, gate: &watch::Sender<bool>) {
        self.gate = Some(gate.subscribe());
    }

    /// Adds a component behind the current gate. A disabled component is passed as `None`.
    fn add(&mut self, component: impl Into<Option<Component>>) {
        let gated = component.into().map(|component| match &self.gate {
            Some(gate) => component.after(gate.clone()),
            None => component,
        });
        self.components.extend(gated);
    }
}
