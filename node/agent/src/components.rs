//! The list of the node agent's components, in start-up order.
//!
//! A *component* is a named task of the daemon, which a supervisor watches and restarts. A *gate*
//! is a flag that becomes true when a start-up step is complete, and later components wait for it.
//! `Assembly` holds the agent's shared state, and its methods build the components.

use caravel_supervisor::Component;
use tokio::sync::watch;

use crate::assembly::Assembly;
use crate::https;

/// The components that listen on sockets, or connect to pods and plugins. Simulations leave them
/// out.
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) const SOCKET_COMPONENTS: &[&str] = &[
    "cri",
    "device-plugins",
    "feed-relay",
    "https",
    "plugin-watcher",
    "pod-resources",
    "pod-scraper",
];

pub(crate) fn all(assembly: &Assembly) -> Vec<Component> {
    let Assembly {
        gates,
        network,
        plugins,
        server,
        watches,
        ..
    } = assembly;
    let mut list = List::default();

    list.add(assembly.component_health());
    // The Lease renewer has no gate, because pods that use fencing are killed if the renewals stop.
    // Unless such a pod is running, the renewer itself waits for registration.
    list.add((!assembly.config.is_offline()).then(|| assembly.lease()));
    list.add(assembly.image_import());
    // Resumes the pods that an interrupted volume backup left paused.
    list.add(server.pause_recovery());
    list.add(assembly.pod_cgroup());

    list.wait_for(&gates.cgroup_limited);
    list.add(assembly.runtime_check());

    list.wait_for(&gates.runtime_checked);
    list.add(assembly.cri());
    list.add(assembly.network_setup());

    // Like the components above, the next ones need no API server. `pod_source` starts only static
    // pods until the node is registered.
    list.wait_for(&gates.network_prepared);
    list.add(network.cni_status());
    list.add(network.cni_deletions());
    list.add(network.cni_datapath());
    list.add(network.standalone_network());
    // The fake network exists only in simulations.
    list.add(assembly.platform.network.fake(network));
    list.add(assembly.static_pods());
    list.add(assembly.graceful_shutdown());
    list.add(assembly.pod_source());
    list.add(assembly.registration());

    list.wait_for(&gates.registered);
    // The feed streams the cluster's Services, EndpointSlices and Nodes from a server.
    list.add(watches.feed.component());
    list.add(watches.feed.relay_component(&assembly.config.run_dir));
    list.add(watches.own_node.component("node-watch"));
    list.add(watches.service_cidrs.component("service-cidr-watch"));
    list.add(network.policy_feed());
    list.add(network.policy_rules(assembly.stop.clone()));
    list.add(network.readiness());
    // Residents are the processes that outlive the daemon, such as the DNS server.
    list.add(network.resident_check());
    list.add(network.service_rules());
    list.add(network.conntrack_limits());
    list.add(network.links(assembly.stop.clone()));
    list.add(network.peer_probes());
    list.add(network.wireguard_paths());
    list.add(network.saved_network());
    list.add(assembly.embedded_registry());
    list.add(assembly.image_collector().component());
    list.add(assembly.log_retention());
    list.add(plugins.clone().component());
    list.add(plugins.devices.registration_component());
    list.add(plugins.devices.expiry_component());
    list.add(plugins.devices.pod_resources_component());
    list.add(assembly.eviction());
    list.add(server.volume_purge());
    list.add(https::listener(&assembly.config, server));

    // An offline node runs its pods from a local, read-only cache of API objects, so it does not
    // start the following components. It must not announce a load balancer's address either,
    // because another node may have taken the address over.
    if !assembly.config.is_offline() {
        list.add(assembly.node_status());
        list.add(assembly.node_annotations());
        list.add(assembly.event_writer());
        list.add(assembly.mirror_pods());
        // An auxiliary component does not affect the node's readiness.
        list.add(
            watches
                .storage_classes
                .component("storage-class-watch")
                .auxiliary(),
        );
        list.add(assembly.free_space());
        list.add(network.announcements(assembly.stop.clone()));
        list.add(assembly.pod_scraper());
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
