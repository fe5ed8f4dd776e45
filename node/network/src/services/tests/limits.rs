//! Tests which addresses and ports a Service may not take, and the limits that keep one namespace
//! from slowing a node down for the others.
//!
//! A namespace's *budget* limits the estimated cost of its rules to 250,000 units. A change that
//! costs over 10,000 units is large, and only one namespace's large change is applied per `sync`.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use super::*;

/// Returns a proxy that has the rules of these Services and EndpointSlices.
fn proxy_with(objects: &[Value]) -> ServiceProxy<FakeFirewall> {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    sync(&mut proxy, objects, &[]);
    proxy
}

/// Creates or replaces the Service `key`, which is `namespace/name`, without a sync.
fn put_service(proxy: &mut ServiceProxy<impl Firewall>, key: &str, mut object: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    object["metadata"]["namespace"] = json!(namespace);
    object["metadata"]["name"] = json!(name);
    let object = Arc::new(serde_json::from_value(object).unwrap());
    proxy
        .catalog
        .set_service(ObjectName::new(namespace, name), Some(object));
}

/// Returns a Service with the cluster IP 10.43.0.`id` and this many source ranges. Each range costs
/// about eight units, but is cheap to compile. The higher `id` is, the older the Service is.
fn service_with_ranges(id: u8, ranges: usize) -> Value {
    let mut service = service(
        "a",
        json!({"clusterIP": format!("10.43.0.{id}"), "loadBalancerSourceRanges": vec!["10.0.0.0/8"; ranges]}),
    );
    service["metadata"]["creationTimestamp"] = json!(format!("2026-01-01T00:00:{:02}Z", 59 - id));
    service
}

/// Syncs once, and returns the IDs of the Services from [`service_with_ranges`] that have rules.
fn ids_served_after_sync(proxy: &mut ServiceProxy<FakeFirewall>) -> Vec<u8> {
    proxy.sync(&machine(), &[]).unwrap();
    let ips = proxy.firewall.tables["ip"].maps["clusterips"].keys();
    ips.map(|ip| ip.strip_prefix("10.43.0.").unwrap().parse().unwrap())
        .collect()
}

#[test]
fn above_the_endpoint_limit_each_node_uses_a_different_subset() {
    let ips =
        Vec::from_iter((0..1500).map(|index| format!("10.42.{}.{}", 2 + index / 250, index % 250)));
    let mut endpoints = slice("a", &Vec::from_iter(ips.iter().map(String::as_str)));
    endpoints["metadata"]["name"] = json!("a");
    let mut proxy = proxy_with(&[service("a", json!({})), endpoints]);
    let reasons = Vec::from_iter(
        proxy
            .take_problems()
            .into_iter()
            .map(|problem| problem.reason),
    );
    assert_eq!(reasons, ["TooManyEndpoints"]);
    // Each node uses 1,000 of the 1,500 endpoints, and together the nodes use all of them.
    let mut used = std::collections::BTreeSet::new();
    for node in 0..16 {
        let node = format!("node-{node}");
        proxy
            .sync(&NodeProperties { node, ..machine() }, &[])
            .unwrap();
        assert!(proxy.take_problems().is_empty());
        // This map has the endpoints of the Services that use 1,000 of them.
        used.extend(
            proxy.firewall.tables["ip"].maps["pick/1000"]
                .values()
                .cloned(),
        );
    }
    assert_eq!(used.len(), 1500);
}

#[test]
fn a_service_cannot_claim_a_reserved_port_or_a_pod_ip() {
    // The addresses and ports of the test node, `machine()`.
    const THIS_NODE: &str = "192.0.2.1";
    // The machine has this address too, but its Node object does not list it.
    const THIS_NODE_UNLISTED: &str = "198.51.100.1";
    const OTHER_NODE: &str = "192.0.2.2";
    const NO_NODE: &str = "203.0.113.1";
    const FREE_PORT: u16 = 8080;
    const RESERVED_PORT: u16 = 10250;
    const API_PORT: u16 = 6443;
    const PORT_IN_USE: u16 = 443;
    const NODE_PORT: u16 = 31000;

    const SERVED: bool = true;
    const DENIED: bool = false;
    const REPORTED: bool = true;
    const SILENT: bool = false;
    // Columns: the address and the port, whether they are served as an external IP, whether as a
    // load balancer's address, and whether this node reports a conflict about the external IP.
    #[rustfmt::skip] // a table
    let cases = [
        // A reserved port is free on an address that belongs to no node.
        (NO_NODE, RESERVED_PORT, SERVED, SERVED, SILENT),
        // On this node, a port in use blocks only an external IP.
        (THIS_NODE, FREE_PORT, SERVED, SERVED, SILENT),
        (THIS_NODE, RESERVED_PORT, DENIED, DENIED, REPORTED),
        (THIS_NODE_UNLISTED, RESERVED_PORT, DENIED, DENIED, REPORTED),
        (THIS_NODE, API_PORT, DENIED, DENIED, REPORTED),
        (THIS_NODE, PORT_IN_USE, DENIED, SERVED, REPORTED),
        (THIS_NODE, NODE_PORT, DENIED, DENIED, REPORTED),
        // Only the node that has an address serves it as an external IP, or reports a conflict.
        (OTHER_NODE, FREE_PORT, DENIED, SERVED, SILENT),
        (OTHER_NODE, RESERVED_PORT, DENIED, DENIED, SILENT),
        // The API's port is denied to every external IP.
        (NO_NODE, API_PORT, DENIED, SERVED, SILENT),
        // The ranges of pods and of cluster IPs are reserved.
        ("10.42.2.2", FREE_PORT, DENIED, DENIED, SILENT),
        ("10.43.0.77", FREE_PORT, DENIED, DENIED, SILENT),
    ];
    for (ip, port, as_external, as_balancer, is_reported) in cases {
        let ports = json!([{"port": port}]);
        let is_served = |service: &Value| {
            let rules = rules_as_text(std::slice::from_ref(service), &[]);
            rules.contains(&format!("{ip} . {port}"))
        };
        let external = service("a", json!({"ports": ports, "externalIPs": [ip]}));
        assert_eq!(is_served(&external), as_external, "{ip}:{port}");
        let load_balancer = balancer("Other", &[ip], json!({"ports": ports}));
        assert_eq!(is_served(&load_balancer), as_balancer, "{ip}:{port}");
        let problems = proxy_with(&[external]).take_problems();
        assert_eq!(problems.len(), usize::from(is_reported), "{ip}:{port}");
    }
    let node_port = service("a", json!({"ports": [{"port": 80, "nodePort": 10250}]}));
    assert!(!rules_as_text(&[node_port], &[]).contains("10250"));
}

/// A Service with one endpoint, which competes for port 80 of an external IP.
struct Contender {
    namespace: &'static str,
    created: &'static str,
    cluster_ip: &'static str,
    endpoint: &'static str,
}

const OLDER: Contender = Contender {
    namespace: "a",
    created: "2021-01-01T00:00:00Z",
    cluster_ip: "10.43.1.1",
    endpoint: "10.42.2.1",
};

const NEWER: Contender = Contender {
    namespace: "b",
    created: "2022-01-01T00:00:00Z",
    cluster_ip: "10.43.1.2",
    endpoint: "10.42.2.2",
};

impl Contender {
    /// Adds the Service and its EndpointSlice. `claim_times` is the annotation that records when
    /// the Service claimed its ports.
    fn add_to(&self, proxy: &mut ServiceProxy<FakeFirewall>, external_ip: &str, claim_times: &str) {
        let namespace = self.namespace;
        let spec = json!({"clusterIP": self.cluster_ip, "ports": [{"port": 80}], "externalIPs": [external_ip]});
        let annotations = json!({caravel_net::external::ANNOTATION: claim_times});
        let metadata = json!({"creationTimestamp": self.created, "annotations": annotations});
        let object = json!({"metadata": metadata, "spec": spec});
        put_service(proxy, &format!("{namespace}/s"), object);

        let mut endpoints = slice("s", &[self.endpoint]);
        endpoints["metadata"]["namespace"] = json!(namespace);
        let endpoints = Arc::new(serde_json::from_value(endpoints).unwrap());
        proxy
            .catalog
            .set_slice(ObjectName::new(namespace, "s"), Some(endpoints));
    }
}

/// Returns the IP of the pod that gets the traffic for port 80 of `ip`, if any does.
fn endpoint_of(proxy: &ServiceProxy<FakeFirewall>, ip: &str) -> Option<String> {
    let mut elements = proxy.firewall.tables["ip"].maps.values().flatten();
    let (_, endpoint) = elements
        .find(|(key, value)| key.contains(&format!("{ip} . 80")) && value.contains("10.42.2."))?;
    let pod_ip = endpoint
        .split(' ')
        .find(|word| word.starts_with("10.42.2."));
    Some(pod_ip.unwrap().to_owned())
}

/// If Services or the Ingress proxy compete for an external IP and port, the first to have claimed
/// them keeps them.
#[test]
fn an_external_ip_conflict_is_won_by_the_earliest_claim() {
    let mut machine = machine();
    let node_ip = machine.listed_addresses[0];
    machine.occupied.ingress_ports = [(node_ip, caravel_net::Port::tcp(80))].into();
    machine.occupied.pool_addresses = [([203, 0, 113, 9].into(), NEWER.namespace.into())].into();
    let node_ip = node_ip.to_string();
    // `OLDER` always exists, with the annotation `claim_times`, whose values are Unix times. The
    // Service `rival` competes with it. If `winner` is `None`, no Service gets the traffic.
    for (ip, claim_times, rival, winner) in [
        // The Ingress proxy wants this port too, and wins only if the annotation says it was first.
        (node_ip.as_str(), "", None, Some(OLDER)),
        (node_ip.as_str(), "ingress=0", None, None),
        // The older Service wins, unless it added the port later, at this Unix time in 2030.
        ("203.0.113.1", "", Some(NEWER), Some(OLDER)),
        ("203.0.113.1", "TCP/80=1900000000", Some(NEWER), Some(NEWER)),
        // This is a load balancer address of the namespace of `NEWER`, so only it may use it.
        ("203.0.113.9", "", None, None),
        ("203.0.113.9", "", Some(NEWER), Some(NEWER)),
    ] {
        let mut proxy = ServiceProxy::new(FakeFirewall::default());
        OLDER.add_to(&mut proxy, ip, claim_times);
        if let Some(rival) = &rival {
            rival.add_to(&mut proxy, ip, "");
        }
        proxy.sync(&machine, &[]).unwrap();
        assert_eq!(
            endpoint_of(&proxy, ip).as_deref(),
            winner.map(|winner| winner.endpoint),
            "{ip} {claim_times:?} {}",
            rival.is_some()
        );
    }
}

#[test]
fn nftables_chain_and_set_counts_do_not_depend_on_the_number_of_service_ports() {
    let sizes = [1, 200].map(|count| {
        let ports = Vec::from_iter((1..=count).map(|n| json!({"name": format!("p{n}"), "port": 1000 + n, "nodePort": 30000 + n})));
        let spec = json!({"ports": ports, "sessionAffinity": "ClientIP", "loadBalancerSourceRanges": ["10.0.0.0/8"]});
        let mut slice = slice("a", &["10.42.2.2", "10.42.2.3"]);
        slice["ports"] = json!(ports);
        let proxy = proxy_with(&[balancer("PoolAddress", &["192.0.2.9"], spec), slice]);
        let table = &proxy.firewall.tables["ip"];
        // Each port has one element for the cluster IP, and one for the load balancer's address.
        assert_eq!(table.maps["services"].len(), 2 * count);
        (table.chains.len(), table.maps.len())
    });
    assert_eq!(sizes[0], sizes[1]);
}

#[test]
fn only_the_newest_services_of_a_namespace_over_its_rule_budget_are_not_proxied() {
    // These ranges cost about 160,000 units, so only one such Service fits into a namespace.
    let huge = |id| service_with_ranges(id, 20_000);
    let (old, new, small, of_other_namespace) = (4, 3, 2, 1);
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    put_service(&mut proxy, "a/old", huge(old));
    put_service(&mut proxy, "a/new", huge(new));
    put_service(&mut proxy, "a/small", service_with_ranges(small, 0));
    put_service(&mut proxy, "b/own", huge(of_other_namespace));
    // `a/new` is left out, but the even newer `a/small` still fits.
    assert_eq!(
        ids_served_after_sync(&mut proxy),
        [of_other_namespace, small, old]
    );
    let problems = proxy.take_problems();
    let problems = Vec::from_iter(
        problems
            .iter()
            .map(|problem| (problem.service.metadata.name.as_deref(), problem.reason)),
    );
    assert_eq!(problems, [(Some("new"), "ServiceTooLarge")]);

    // Deleting `a/old` makes room for `a/new`.
    proxy.catalog.set_service(ObjectName::new("a", "old"), None);
    assert_eq!(
        ids_served_after_sync(&mut proxy),
        [of_other_namespace, small, new]
    );
    assert!(proxy.unserved().is_empty());

    // When `a/old` returns, it displaces `a/new` again.
    put_service(&mut proxy, "a/old", huge(old));
    assert_eq!(
        ids_served_after_sync(&mut proxy),
        [of_other_namespace, small, old]
    );
    let unserved = Vec::from_iter(proxy.unserved().into_keys());
    assert_eq!(unserved, ["a/new"]);
}

#[test]
fn the_unserved_services_of_both_ip_families_are_reported() {
    // Each Service asks for a node port that the machine reserves.
    let conflicting = |name: &str, ips: &[&str]| {
        let ports = json!([{"port": 80, "nodePort": 10250}]);
        let spec = json!({"clusterIP": ips[0], "clusterIPs": ips, "ports": ports});
        service(name, spec)
    };
    let proxy = proxy_with(&[
        conflicting("dual", &["10.43.0.5", "fd43::5"]),
        conflicting("ipv4", &["10.43.0.6"]),
        conflicting("ipv6", &["fd43::7"]),
    ]);
    let unserved = Vec::from_iter(proxy.unserved().into_keys());
    assert_eq!(unserved, ["ns/dual", "ns/ipv4", "ns/ipv6"]);
}

#[test]
fn a_small_service_change_is_synced_ahead_of_queued_large_changes() {
    let mut proxy = proxy_with(&[]);
    // Each of these changes costs about 16,000 units, and so is large. The namespaces take turns,
    // so the IDs get their rules in the order 1 (in `a`), 3 (in `b`) and 2 (in `a` again).
    for (key, id) in [("a/z", 1), ("a/y", 2), ("b/x", 3)] {
        put_service(&mut proxy, key, service_with_ranges(id, 2000));
    }
    // Each row is one `sync`: the ID of a small Service that is added before it, if any, and the
    // IDs of the Services that have rules afterwards.
    for (small, expected) in [
        (None, vec![1]),
        // This sync applies only the small change, and the large ones wait.
        (Some(9), vec![1, 9]),
        (None, vec![1, 3, 9]),
        (None, vec![1, 2, 3, 9]),
    ] {
        assert!(proxy.has_backlog());
        match small {
            Some(id) => put_service(&mut proxy, "c/small", service_with_ranges(id, 0)),
            // An event that changes nothing must not count as a small change.
            None => proxy
                .catalog
                .set_service(ObjectName::new("c", "absent"), None),
        }
        assert_eq!(ids_served_after_sync(&mut proxy), expected);
    }
    assert!(!proxy.has_backlog());
}

/// Runs the command `ip` with these arguments, and asserts that it succeeds.
fn run_ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status();
    assert!(status.unwrap().success(), "{arguments}");
}

/// Connects to a Service, and returns the IP of the pod that was reached. `listener` stands for all
/// pods, so that IP is the local address of the accepted connection.
fn pod_reached(service_address: SocketAddr, listener: &TcpListener) -> String {
    let _client = TcpStream::connect_timeout(&service_address, Duration::from_secs(30)).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    accepted
        .local_addr()
        .unwrap()
        .ip()
        .to_canonical()
        .to_string()
}

/// Tests session affinity with real connections: a client changes its endpoint only when that
/// endpoint is removed.
#[test]
fn session_affinity_pins_a_client_to_its_endpoint_until_the_endpoint_is_removed() {
    if caravel_support::skip::without_root() {
        return;
    }
    let in_namespace = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        run_ip("link set lo up");
        let listener = TcpListener::bind("[::]:8080").unwrap();
        let mut proxy = ServiceProxy::new(Nft);
        for (cluster_ip, pods) in [
            ("10.43.0.5", ["10.42.2.2", "10.42.2.3", "10.42.2.4"]),
            ("fd43::5", ["fd42::2", "fd42::3", "fd42::4"]),
        ] {
            for pod in pods {
                run_ip(&format!("route add local {pod} dev lo"));
            }
            run_ip(&format!("address add {cluster_ip} dev lo"));
            let sticky = service(
                "a",
                json!({"clusterIP": cluster_ip, "sessionAffinity": "ClientIP"}),
            );
            let service_address = SocketAddr::new(cluster_ip.parse().unwrap(), 80);
            let mut pods = pods.to_vec();
            // Ten connections must reach the same endpoint, which is then removed.
            while !pods.is_empty() {
                sync(&mut proxy, &[sticky.clone(), slice("a", &pods)], &[]);
                let reached =
                    Vec::from_iter((0..10).map(|_| pod_reached(service_address, &listener)));
                assert!(reached.iter().all(|pod| *pod == reached[0]), "{reached:?}");
                pods.remove(pods.iter().position(|pod| *pod == reached[0]).unwrap());
            }
        }
    });
    in_namespace.join().unwrap();
}
