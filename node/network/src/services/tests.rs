//! Tests the nftables rules that Services compile to, on a fake firewall and in the kernel.
//!
//! The maps `services` and `nodeports` send a protocol, address and port to a chain such as
//! `pick/2`, which picks one of two endpoints from the map of the same name. The maps `refused` and
//! `refusedports` have the Service ports and the node ports without endpoints.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_net::Port;
use serde_json::{Value, json};

use super::dataplane::fake::FakeFirewall;
use super::{DnsPorts, Firewall, HostPort, Nft, NodeProperties, Occupied, ServiceProxy};

mod limits;

/// Returns the properties of this node, `one`, at 192.0.2.1. The other node is at 192.0.2.2.
pub(super) fn machine() -> NodeProperties {
    NodeProperties {
        node: "one".into(),
        masquerades_pods: true,
        proxies_services: true,
        serves_dns: true,
        zone: None,
        bridge_addresses: Arc::default(),
        unreachable_nodes: Arc::default(),
        listed_addresses: vec!["192.0.2.1".parse().unwrap()],
        ports_denied_to_balancers: [Port::tcp(81)].into(),
        reserved_ports: [Port::tcp(10250)].into(),
        api_ports: [Port::tcp(6443)].into(),
        occupied: Occupied {
            machine_ips: Arc::new(
                ["192.0.2.1", "192.0.2.2"]
                    .map(|ip| ip.parse().unwrap())
                    .into(),
            ),
            program_ports: [("192.0.2.1".parse().unwrap(), Port::tcp(443))].into(),
            node_ports: [Port::tcp(31000)].into(),
            ..Default::default()
        },
        // Each address has one port that a program uses.
        unlisted_addresses: [
            ("198.51.100.1", 80),
            ("198.51.100.2", 22),
            ("127.0.0.1", 22),
            // This address is public, so load balancers are not served on it.
            ("198.18.0.1", 22),
        ]
        .map(|(ip, port)| (ip.parse().unwrap(), [Port::tcp(port)].into()))
        .into(),
        pod_ranges: "10.42.1.0/24,fd42:0:0:1::/64".parse().ok(),
        dns_ports: DnsPorts {
            dns: 6453,
            metrics: 6454,
        },
        service_cidrs: ["10.43.0.0/16", "fd43::/112"]
            .map(|range| range.parse().unwrap())
            .into(),
        cluster_cidr: "10.42.0.0/16,fd42::/56".parse().unwrap(),
        dns_ip: "10.43.0.10".parse().unwrap(),
        api: "10.43.0.10:6444".parse().unwrap(),
    }
}

/// Returns a Service with one port. `extra_spec` adds to its spec, or replaces parts of it.
pub(super) fn service(name: &str, extra_spec: Value) -> Value {
    let mut spec = json!({"clusterIP": "10.43.0.5", "ports": [{"port": 80}]});
    spec.as_object_mut()
        .unwrap()
        .extend(extra_spec.as_object().cloned().unwrap());
    json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec})
}

/// Returns a LoadBalancer Service with the addresses `ips`, to which the control plane has granted
/// the ports 80 and 81. `reason` is `PoolAddress` for addresses from a pool, `NodeAddresses` for
/// the nodes' addresses, and anything else for addresses that another controller assigned.
fn balancer(reason: &str, ips: &[&str], extra_spec: Value) -> Value {
    let mut service = service("a", extra_spec);
    service["spec"]["type"] = json!("LoadBalancer");
    let ingress = Vec::from_iter(ips.iter().map(|ip| json!({"ip": ip})));
    service["status"] = json!({"loadBalancer": {"ingress": ingress}, "conditions": [{"type": "caravel.io/LoadBalancer",
        "status": "True", "reason": reason, "message": format!("Addresses: {}. Ports: TCP/80, TCP/81.", ips.join(", ")), "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
    service
}

/// Returns an EndpointSlice. An address in 10.42.1.0/24 or fd42:0:0:1::/64 is on this node, `one`,
/// and any other on `two`. A leading `-` marks an endpoint that is terminating but still serving.
pub(super) fn slice(service: &str, addresses: &[&str]) -> Value {
    let endpoint = |address: &&str| {
        let is_terminating = address.starts_with('-');
        let ip = address.trim_start_matches('-');
        let is_local = ip.contains(".1.") || ip.contains(":1:");
        let node = if is_local { "one" } else { "two" };
        json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": !is_terminating, "serving": true, "terminating": is_terminating}})
    };
    json!({"metadata": {"namespace": "ns", "name": format!("{service}{addresses:?}"), "labels": {"kubernetes.io/service-name": service}},
        "addressType": if addresses.concat().contains(':') { "IPv6" } else { "IPv4" },
        "ports": [{"name": "", "port": 8080}], "endpoints": Vec::from_iter(addresses.iter().map(endpoint))})
}

/// Replaces the proxy's Services and slices with `objects`, and returns whether any rule changed.
fn sync(
    proxy: &mut ServiceProxy<impl Firewall>,
    objects: &[Value],
    host_ports: &[HostPort],
) -> bool {
    proxy
        .catalog
        .replace_services(decode_those_with(objects, "spec"));
    proxy
        .catalog
        .replace_slices(decode_those_with(objects, "addressType"));
    proxy.sync(&machine(), host_ports).unwrap()
}

/// Decodes the objects that have `field`, which tells their kind.
fn decode_those_with<T: k8s_openapi::serde::de::DeserializeOwned>(
    objects: &[Value],
    field: &str,
) -> Vec<Arc<T>> {
    let chosen = objects.iter().filter(|object| object.get(field).is_some());
    chosen
        .map(|object| Arc::new(serde_json::from_value(object.clone()).unwrap()))
        .collect()
}

/// Returns a firewall with the rules for these objects.
fn firewall_for(objects: &[Value], host_ports: &[HostPort]) -> FakeFirewall {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    sync(&mut proxy, objects, host_ports);
    proxy.firewall
}

/// Returns the map elements and chains that these objects add to the tables, as text. It leaves out
/// the shared chains that pick endpoints, and the sets of cluster IPs and virtual IPs.
///
/// A line is either `MAP: KEY VALUE` or `CHAIN: RULE; RULE`. The first line here sends 10.43.0.5:80
/// to the chain that picks among one endpoint. The second says that its endpoint number 0 is
/// 10.42.2.2:8080.
///
/// ```text
/// services: tcp . 10.43.0.5 . 80 goto pick/1
/// pick/1: tcp . 10.43.0.5 . 80 . 0 10.42.2.2 . 8080
/// ```
fn rules_as_text(objects: &[Value], host_ports: &[HostPort]) -> String {
    let without_objects = firewall_for(&[], &[]).tables;
    let mut lines = Vec::new();
    for (family, table) in &firewall_for(objects, host_ports).tables {
        for (map, elements) in table.maps.iter().filter(|(map, _)| !map.ends_with("ips")) {
            for (key, value) in elements {
                lines.push(format!("{map}: {key} {value}").trim_end().to_owned());
            }
        }
        for (chain, rules) in &table.chains {
            let always_exists = without_objects[family].chains.contains_key(chain);
            let shared_prefixes = ["pick", "draw", "sticky"];
            let is_shared = shared_prefixes.iter().any(|name| chain.starts_with(name));
            if !always_exists && !is_shared {
                lines.push(format!("{chain}: {}", rules.join("; ")));
            }
        }
    }
    lines.join("\n")
}

#[test]
fn an_endpoint_at_a_node_ip_is_reached_at_that_nodes_bridge_address() {
    // The endpoint is 192.0.2.2 on node `two`. `bridge_addresses` maps that IP to 10.42.2.1, but
    // only for `bridged_node`.
    for (bridged_node, port, expected) in [
        ("two", 8080, "10.42.2.1 . 8080"),
        // Another node's mapping does not apply.
        ("three", 8080, "192.0.2.2 . 8080"),
        // The endpoint is dropped, because cluster DNS has port 53 of the bridge.
        ("two", 53, ""),
    ] {
        let mut endpoints = slice("a", &["192.0.2.2"]);
        endpoints["ports"][0]["port"] = json!(port);
        let mut proxy = ServiceProxy::new(FakeFirewall::default());
        sync(&mut proxy, &[service("a", json!({})), endpoints], &[]);
        let bridges =
            serde_json::from_value(json!({bridged_node: {"192.0.2.2": "10.42.2.1"}})).unwrap();
        let with_bridges = NodeProperties {
            bridge_addresses: Arc::new(bridges),
            ..machine()
        };
        proxy.sync(&with_bridges, &[]).unwrap();
        let tables = proxy.firewall.tables.values();
        let picked = tables.filter_map(|table| table.maps.get("pick/1"));
        let found: String = picked.flat_map(|map| map.values().cloned()).collect();
        assert_eq!(found, expected, "{bridged_node} {port}");
    }
}

#[test]
fn without_built_in_dns_the_dns_ip_is_an_ordinary_service_and_not_a_virtual_ip() {
    let dns = service("a", json!({"clusterIP": "10.43.0.10"}));
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    sync(&mut proxy, &[dns, slice("a", &["10.42.2.2"])], &[]);
    let without_dns = NodeProperties {
        serves_dns: false,
        ..machine()
    };
    proxy.sync(&without_dns, &[]).unwrap();
    let elements = |name: &str| {
        let tables = proxy.firewall.tables.values();
        let maps = tables.filter_map(|table| table.maps.get(name));
        maps.map(|map| map.len()).sum::<usize>()
    };
    // The API load balancer listens on the same IP. If that IP were in `virtualips`, the load
    // balancer's port would be blocked.
    assert_eq!((elements("services"), elements("virtualips")), (1, 0));
}

#[test]
fn endpoints_on_an_unreachable_node_are_used_only_if_there_are_no_others() {
    // Columns: the Service's endpoints, and those that it uses while the node `two` is unreachable.
    // The rules must then equal those of a Service that has only the endpoints in `used`.
    for (listed, used) in [
        (&["10.42.1.2", "10.42.2.2"][..], &["10.42.1.2"][..]),
        (&["-10.42.1.2", "10.42.2.2"], &["10.42.1.2"]),
        (&["10.42.2.2", "10.42.2.3"], &["10.42.2.2", "10.42.2.3"]),
    ] {
        let objects = |addresses: &[&str]| [service("a", json!({})), slice("a", addresses)];
        let mut proxy = ServiceProxy::new(FakeFirewall::default());
        sync(&mut proxy, &objects(listed), &[]);
        let before = proxy.firewall.clone();
        let cut_off = NodeProperties {
            unreachable_nodes: Arc::new(["two".to_owned()].into()),
            ..machine()
        };
        proxy.sync(&cut_off, &[]).unwrap();
        let expected = firewall_for(&objects(used), &[]);
        assert_eq!(proxy.firewall, expected, "{listed:?}");
        proxy.sync(&machine(), &[]).unwrap();
        assert_eq!(proxy.firewall, before, "{listed:?}");
    }
}

#[test]
fn a_sticky_client_gets_a_substitute_endpoint_until_its_node_returns() {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    let sticky = service("a", json!({"sessionAffinity": "ClientIP"}));
    let endpoints = slice("a", &["10.42.1.2", "10.42.2.2"]);
    sync(&mut proxy, &[sticky, endpoints], &[]);
    let before = proxy.firewall.clone();
    let cut_off = NodeProperties {
        unreachable_nodes: Arc::new(["two".to_owned()].into()),
        ..machine()
    };
    proxy.sync(&cut_off, &[]).unwrap();
    let maps = &proxy.firewall.tables["ip"].maps;
    // `sticky` translates the IP that is remembered for a client to an endpoint, and `draw` picks
    // the IP for a new client. Both now lead to 10.42.1.2.
    assert_eq!(
        maps["sticky"]["tcp . 10.43.0.5 . 80 . 10.42.2.2"],
        "10.42.1.2 . 8080"
    );
    assert_eq!(Vec::from_iter(maps["draw/1"].values()), ["10.42.1.2"]);
    proxy.sync(&machine(), &[]).unwrap();
    assert_eq!(proxy.firewall, before);
}

/// Returns the test cases: a label, the Services and slices, and the expected `rules_as_text`.
///
/// - `port/…` is the chain of a node port, and `ext/…` that of an external address. `fw/…` first
///   checks the client against the allowed ranges in `sources/…`.
/// - With session affinity, `draw` picks an endpoint's IP for a new client, and `sticky` translates
///   the remembered IP to an endpoint. `10800s` is the default time for which it is remembered.
/// - Names with `-port` are for node ports, and those with `-local` have only local endpoints.
/// - `iifname != caravel-wg` matches a packet that did not arrive through WireGuard, and
///   `fib saddr type local` one that the node itself sent.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn cases() -> Vec<(&'static str, Vec<Value>, &'static str)> {
    let plain = || service("a", json!({}));
    let remote = || slice("a", &["10.42.2.2"]);
    let labelled = |mut object: Value, label: &str| {
        object["metadata"]["labels"][label] = json!("");
        object
    };
    let mut api = service(
        "kubernetes",
        json!({"ports": [{"name": "https", "port": 443}]}),
    );
    api["metadata"]["namespace"] = json!("default");
    let mut dns = slice("a", &["10.42.1.1"]);
    dns["ports"][0]["port"] = json!(53);
    let mut terminating = remote();
    terminating["endpoints"][0]["conditions"] = json!({"ready": false, "terminating": true});
    let node_port = json!([{"port": 80, "nodePort": 30080}]);
    let refused = "refused: tcp . 10.43.0.5 . 80 goto no-endpoint";
    let to_remote = "pick/1: tcp . 10.43.0.5 . 80 . 0 10.42.2.2 . 8080\nservices: tcp . 10.43.0.5 . 80 goto pick/1";
    #[rustfmt::skip] // a table
    let cases = vec![
        ("a Service without endpoints refuses connections", vec![plain()], refused),
        ("a terminating endpoint without a `serving` condition counts as serving", vec![plain(), terminating], to_remote),
        ("a cluster IP needs no chain of its own", vec![plain(), remote()], to_remote),
        ("terminating endpoints are used if no endpoint is ready", vec![plain(), slice("a", &["-10.42.2.2"])], to_remote),
        ("ready endpoints come first", vec![plain(), slice("a", &["10.42.2.2", "-10.42.2.3"])], to_remote),
        ("PreferSameNode does not apply to terminating endpoints",
            vec![service("a", json!({"trafficDistribution": "PreferSameNode"})), slice("a", &["-10.42.1.2", "-10.42.2.2"])], "\
hairpins: 10.42.1.2 . 10.42.1.2
pick/2: tcp . 10.43.0.5 . 80 . 0 10.42.1.2 . 8080
pick/2: tcp . 10.43.0.5 . 80 . 1 10.42.2.2 . 8080
services: tcp . 10.43.0.5 . 80 goto pick/2"),
        ("headless has no rules", vec![service("a", json!({"clusterIP": "None"})), remote()], ""),
        ("an external name has no rules", vec![service("a", json!({"type": "ExternalName"}))], ""),
        ("the DNS IP gets no rules, because this node answers DNS itself", vec![service("a", json!({"clusterIP": "10.43.0.10"}))], ""),
        ("an endpoint at port 53 of this node's bridge is replaced by the DNS IP", vec![plain(), dns], "\
pick/1: tcp . 10.43.0.5 . 80 . 0 10.43.0.10 . 53
services: tcp . 10.43.0.5 . 80 goto pick/1"),
        ("a Service that is labelled for another proxy gets no rules", vec![labelled(plain(), "service.kubernetes.io/service-proxy-name"), remote()], ""),
        ("a slice that is labelled as headless is ignored", vec![plain(), labelled(remote(), "service.kubernetes.io/headless")], refused),
        ("default/kubernetes routes to the node's API load balancer", vec![api], "\
pick/1: tcp . 10.43.0.5 . 443 . 0 10.43.0.10 . 6444
services: tcp . 10.43.0.5 . 443 goto pick/1"),
        // `hairpins` lists local endpoints, whose connections to themselves are masqueraded.
        ("a node port with a local endpoint",
            vec![service("a", json!({"ports": node_port, "trafficDistribution": "PreferSameNode"})), slice("a", &["10.42.1.2", "10.42.2.2"])], "\
hairpins: 10.42.1.2 . 10.42.1.2
nodeports: tcp . 30080 goto port/ns/a/tcp/80
pick-port/1: tcp . 30080 . 0 10.42.1.2 . 8080
pick/1: tcp . 10.43.0.5 . 80 . 0 10.42.1.2 . 8080
services: tcp . 10.43.0.5 . 80 goto pick/1
port/ns/a/tcp/80: jump to-masquerade; goto pick-port/1"),
        ("with the traffic policy Local, only pods and the node itself reach a remote endpoint",
            vec![service("a", json!({"ports": node_port, "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"})), remote()], "\
nodeports: tcp . 30080 goto port/ns/a/tcp/80
pick-port/1: tcp . 30080 . 0 10.42.2.2 . 8080
refused: tcp . 10.43.0.5 . 80 goto no-endpoint
refusedports: tcp . 30080 goto no-endpoint
port/ns/a/tcp/80: ip saddr 10.42.0.0/16 iifname != caravel-wg goto pick-port/1; fib saddr type local jump to-masquerade; fib saddr type local goto pick-port/1"),
        ("each family has its own endpoints",
            vec![service("a", json!({"clusterIPs": ["10.43.0.5", "fd43::5"]})), slice("a", &["fd42::2", "fd42::3"])], "\
refused: tcp . 10.43.0.5 . 80 goto no-endpoint
pick/2: tcp . fd43::5 . 80 . 0 fd42::2 . 8080
pick/2: tcp . fd43::5 . 80 . 1 fd42::3 . 8080
services: tcp . fd43::5 . 80 goto pick/2"),
        ("session affinity remembers the client",
            vec![service("a", json!({"clusterIP": "fd43::5", "sessionAffinity": "ClientIP"})), slice("a", &["fd42::2"])], "\
draw/1: tcp . fd43::5 . 80 . 0 fd42::2
services: tcp . fd43::5 . 80 goto sticky/1/ns/10800s
sticky: tcp . fd43::5 . 80 . fd42::2 fd42::2 . 8080"),
        ("session affinity at a node port with the traffic policy Local",
            vec![service("a", json!({"ports": node_port, "sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local"})), slice("a", &["10.42.1.2"])], "\
draw-port-local/1: tcp . 30080 . 0 10.42.1.2
draw-port/1: tcp . 30080 . 0 10.42.1.2
draw/1: tcp . 10.43.0.5 . 80 . 0 10.42.1.2
hairpins: 10.42.1.2 . 10.42.1.2
nodeports: tcp . 30080 goto port/ns/a/tcp/80
services: tcp . 10.43.0.5 . 80 goto sticky/1/ns/10800s
sticky: tcp . 10.43.0.5 . 80 . 10.42.1.2 10.42.1.2 . 8080
sticky-port: tcp . 30080 . 10.42.1.2 10.42.1.2 . 8080
sticky-port-local: tcp . 30080 . 10.42.1.2 10.42.1.2 . 8080
port/ns/a/tcp/80: ip saddr 10.42.0.0/16 iifname != caravel-wg goto sticky-port/1/ns/10800s; fib saddr type local jump to-masquerade; \
fib saddr type local goto sticky-port/1/ns/10800s; goto sticky-port-local/1/ns/10800s"),
        ("many source ranges are one rule",
            vec![balancer("PoolAddress", &[], json!({"loadBalancerSourceRanges": ([["10.0.0.0/8", "10.1.0.0/16", "192.0.2.7/32"]; 3].concat())}))], "\
refused: tcp . 10.43.0.5 . 80 goto no-endpoint
sources/ns/a: ip saddr { 10.0.0.0-10.255.255.255, 192.0.2.7 } return; drop"),
        ("source ranges guard a pool's address",
            vec![balancer("PoolAddress", &["192.0.2.9"], json!({"loadBalancerSourceRanges": [" 198.51.100.7/24", "fd00::/8"]})), remote()], "\
pick/1: tcp . 10.43.0.5 . 80 . 0 10.42.2.2 . 8080
pick/1: tcp . 192.0.2.9 . 80 . 0 10.42.2.2 . 8080
services: tcp . 10.43.0.5 . 80 goto pick/1
services: tcp . 192.0.2.9 . 80 goto fw/ns/a/tcp/80
ext/ns/a/tcp/80: jump to-masquerade; goto pick/1
fw/ns/a/tcp/80: jump sources/ns/a; goto ext/ns/a/tcp/80
sources/ns/a: ip saddr 198.51.100.0/24 return; drop"),
        // These Services have no endpoints, so a served address appears in `refused`, and the chain
        // `ext/…` is empty. Of the unlisted addresses in `machine()`, 198.51.100.1 is not served
        // because its port 80 is in use, and 198.18.0.1 because it is public.
        ("a load balancer is served on each of the machine's addresses where its port is free", vec![balancer("NodeAddresses", &["192.0.2.1", "192.0.2.2"], json!({}))], "\
refused: tcp . 10.43.0.5 . 80 goto no-endpoint
refused: tcp . 127.0.0.1 . 80 goto no-endpoint
refused: tcp . 192.0.2.1 . 80 goto no-endpoint
refused: tcp . 198.51.100.2 . 80 goto no-endpoint
services: tcp . 127.0.0.1 . 80 goto ext/ns/a/tcp/80
services: tcp . 192.0.2.1 . 80 goto ext/ns/a/tcp/80
services: tcp . 198.51.100.2 . 80 goto ext/ns/a/tcp/80
ext/ns/a/tcp/80: "),
        ("with loadBalancerIP, it is served only on that address", vec![balancer("NodeAddresses", &["192.0.2.1"], json!({"loadBalancerIP": "192.0.2.1"}))], "\
refused: tcp . 10.43.0.5 . 80 goto no-endpoint
refused: tcp . 192.0.2.1 . 80 goto no-endpoint
services: tcp . 192.0.2.1 . 80 goto ext/ns/a/tcp/80
ext/ns/a/tcp/80: "),
        ("a node that the load balancer's status does not list does not serve it", vec![balancer("NodeAddresses", &["192.0.2.2"], json!({}))], refused),
        ("a port that was not granted is not served", vec![balancer("NodeAddresses", &["192.0.2.1"], json!({"ports": [{"port": 22}]}))],
            "refused: tcp . 10.43.0.5 . 22 goto no-endpoint"),
        ("the unspecified address is ignored", vec![balancer("Other", &["0.0.0.0"], json!({}))], refused),
        // `machine()` has port 81 in `ports_denied_to_balancers`.
        ("a port that a program on the machine uses is not served", vec![balancer("NodeAddresses", &["192.0.2.1"], json!({"ports": [{"port": 81}]}))],
            "refused: tcp . 10.43.0.5 . 81 goto no-endpoint"),
        ("an external IP does not take a cluster IP",
            vec![plain(), remote(), service("0", json!({"clusterIP": "10.43.0.6", "externalIPs": ["10.43.0.5", "10.43.0.10", "10.42.1.254"]}))], "\
pick/1: tcp . 10.43.0.5 . 80 . 0 10.42.2.2 . 8080
refused: tcp . 10.43.0.6 . 80 goto no-endpoint
services: tcp . 10.43.0.5 . 80 goto pick/1"),
    ];
    cases
}

fn host_ports() -> [HostPort; 2] {
    ["10.42.1.9:80", "[fd42::9]:80"].map(|pod| HostPort {
        host_ip: None,
        port: Port::tcp(8081),
        pod: pod.parse().unwrap(),
    })
}

#[test]
fn services_become_rules() {
    for (label, objects, expected) in cases() {
        assert_eq!(rules_as_text(&objects, &[]), expected, "{label}");
    }
}

#[test]
fn a_host_port_is_open_in_both_families() {
    // `anyhostports` matches on all addresses except loopback, and `hostports` on one address. A
    // chain's name may not contain colons, so it has `fd42..9` for fd42::9.
    let expected = "\
anyhostports: tcp . 8081 goto host/tcp/8081/10.42.1.9/80
hairpins: 10.42.1.9 . 10.42.1.9
hostports: tcp . 127.0.0.1 . 8081 goto host/tcp/8081/10.42.1.9/80
host/tcp/8081/10.42.1.9/80: meta l4proto tcp dnat to 10.42.1.9:80
anyhostports: tcp . 8081 goto host/tcp/8081/fd42..9/80
hairpins: fd42::9 . fd42::9
host/tcp/8081/fd42..9/80: meta l4proto tcp dnat to [fd42::9]:80";
    assert_eq!(rules_as_text(&[], &host_ports()), expected);
}

#[test]
fn the_kernel_accepts_each_case_after_the_one_before() {
    if caravel_support::skip::without_root() {
        return;
    }
    let in_namespace = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let mut proxy = ServiceProxy::new(Nft);
        assert!(!proxy.tables_exist(machine().cluster_cidr).unwrap());
        // The number of host ports varies from 0 to 2. A repeated sync must change nothing.
        for (index, (_, objects, _)) in cases().iter().enumerate() {
            let ports = &host_ports()[..index % 3];
            sync(&mut proxy, objects, ports);
            assert!(!sync(&mut proxy, objects, ports));
        }
        assert!(proxy.tables_exist(machine().cluster_cidr).unwrap());
    });
    in_namespace.join().unwrap();
}

/// Each step makes one random change to a Service, a slice or the machine. The Services compete for
/// addresses, and share the chains that pick endpoints.
#[test]
fn incremental_changes_give_the_same_tables_as_a_fresh_start() {
    // This is a linear congruential generator with a fixed seed.
    let mut seed = 1u64;
    let mut random_below = |below: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % below
    };
    let (mut services, mut slices) = (vec![None; 4], vec![None; 4]);
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    let mut properties = machine();
    for step in 0..1000 {
        let slot = random_below(4);
        let name = format!("s{slot}");
        match random_below(7) {
            // Delete a Service.
            0 => services[slot] = None,
            // Take or free port 80, which decides whether load balancers are served on this node.
            1 => {
                properties.ports_denied_to_balancers =
                    [Port::tcp(80 + random_below(2) as u16)].into()
            }
            // Write a Service. Its addresses and node port come from small ranges, so they collide.
            2 | 3 => {
                let policy = ["Local", "Cluster"][random_below(2)];
                let affinity = ["None", "ClientIP"][random_below(2)];
                let spec = json!({"clusterIP": format!("10.43.1.{}", random_below(6)), "externalIPs": [format!("192.0.2.{}", random_below(4))],
                    "externalTrafficPolicy": policy, "sessionAffinity": affinity, "ports": [{"port": 80, "nodePort": 30000 + random_below(4)}]});
                let reason = ["PoolAddress", "NodeAddresses"][random_below(2)];
                let mut object = balancer(reason, &["192.0.2.1"], spec);
                object["metadata"]["name"] = json!(name);
                services[slot] = Some(Arc::new(serde_json::from_value(object).unwrap()));
            }
            // Write a slice with up to three endpoints. Sometimes it moves to another Service.
            4 | 5 => {
                let other = random_below(4);
                let owner = if random_below(3) == 2 { other } else { slot };
                let addresses = &["10.42.2.2", "10.42.1.2", "10.42.1.3"][random_below(4)..];
                let mut object = slice(&format!("s{owner}"), addresses);
                object["metadata"]["name"] = json!(name);
                slices[slot] = Some(Arc::new(serde_json::from_value(object).unwrap()));
            }
            // Change which ports and addresses are denied to external IPs.
            _ => {
                let port = Port::tcp(80 + random_below(2) as u16);
                properties.occupied.program_ports = [([192, 0, 2, 1].into(), port)].into();
                let address = [192, 0, 2, random_below(4) as u8];
                properties.occupied.machine_ips = Arc::new([address.into()].into());
            }
        }
        let mut fresh = ServiceProxy::new(FakeFirewall::default());
        let ports = &host_ports()[..random_below(3)];
        // Usually the proxy's cache of objects, `catalog`, gets only the changed objects, as from a
        // watch. Sometimes it gets all objects, as from a list.
        let is_list = random_below(10) == 0;
        if !is_list {
            let name = ObjectName::new("ns", name);
            proxy
                .catalog
                .set_service(name.clone(), services[slot].clone());
            proxy.catalog.set_slice(name, slices[slot].clone());
        }
        for (proxy, is_list) in [(&mut proxy, is_list), (&mut fresh, true)] {
            if is_list {
                proxy
                    .catalog
                    .replace_services(services.iter().flatten().cloned().collect());
                proxy
                    .catalog
                    .replace_slices(slices.iter().flatten().cloned().collect());
            }
            proxy.sync(&properties, ports).unwrap();
        }
        assert_eq!(proxy.firewall, fresh.firewall, "step {step}");
    }
}

#[test]
fn a_flushed_table_comes_back_and_health_checks_count_local_endpoints() {
    let spec = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 31000, "ipFamilies": ["IPv4", "IPv6"]});
    let mut without_ports = slice("a", &["10.42.1.4"]);
    without_ports["ports"] = json!([]);
    let objects = [
        without_ports,
        slice("a", &["10.42.1.2"]),
        balancer("PoolAddress", &[], spec),
        slice("a", &["10.42.1.2", "-10.42.1.3", "10.42.2.2"]),
    ];
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    assert!(sync(&mut proxy, &objects, &[]));
    // Empty the firewall, as if another program had flushed the ruleset.
    let before = std::mem::take(&mut proxy.firewall);
    assert!(!proxy.tables_exist(machine().cluster_cidr).unwrap());
    assert!(sync(&mut proxy, &objects, &[]));
    assert_eq!(proxy.firewall, before);
    // Only 10.42.1.2 counts, and only once. The others are terminating, remote or without ports.
    // An IPv4-mapped client gets the count for IPv4, and there is no IPv6 endpoint.
    let check = &proxy.catalog.health_checks("one")[&31000];
    let ready_for = |client: &str| check.ready_for(client.parse().unwrap());
    assert_eq!(ready_for("192.0.2.9"), 1);
    assert_eq!(ready_for("::ffff:192.0.2.9"), 1);
    assert_eq!(ready_for("2001:db8::9"), 0);
}

#[test]
fn a_changed_slice_compiles_one_service_however_many_there_are() {
    let [among_few, among_many] = [2, 500].map(|count| {
        let objects = (0..count).map(|number| {
            let ip = format!("10.43.{}.{}", 1 + number / 250, number % 250);
            service(&format!("s{number}"), json!({"clusterIP": ip}))
        });
        let mut proxy = ServiceProxy::new(FakeFirewall::default());
        sync(&mut proxy, &Vec::from_iter(objects), &[]);
        // Bring a separate table up to date, so that its next `advance` shows only the change.
        let mut table = super::table::Table::new(caravel_net::Family::V4, &machine());
        table.advance(&proxy.catalog, &machine(), &[]);
        let new = serde_json::from_value(slice("s1", &["10.42.2.2"])).unwrap();
        proxy
            .catalog
            .set_slice(ObjectName::new("ns", "e"), Some(Arc::new(new)));
        // `before` has the Services that changed. `advance` returns the rules that it recompiled.
        assert_eq!(Vec::from_iter(proxy.catalog.before.keys()), ["ns/s1"]);
        assert!(!proxy.catalog.has_changed_balancers());
        table.advance(&proxy.catalog, &machine(), &[])
    });
    assert_eq!(among_few, among_many);
}

#[test]
fn ports_that_a_gateway_shares_with_the_ingress_proxy_get_no_dnat() {
    let ports = json!({"ports": [{"port": 80}, {"port": 443}, {"port": 8443}]});
    let mut gateway = balancer("NodeAddresses", &["192.0.2.1"], ports);
    // This message marks ports 80 and 443 as shared, and grants port 8443.
    let stored = include_str!("../../../../tests/upgrade/gateway/shared-condition.txt");
    gateway["status"]["conditions"][0]["message"] = stored.trim().into();
    let rival = service(
        "b",
        json!({"clusterIP": "10.43.0.6", "externalIPs": ["192.0.2.1"]}),
    );
    let rules = rules_as_text(&[gateway, rival], &[]);
    // Ports 80 and 443 must reach the Ingress proxy, so neither Service may redirect them.
    let is_translated = [80, 443, 8443].map(|port| rules.contains(&format!("192.0.2.1 . {port} ")));
    assert_eq!(is_translated, [false, false, true], "{rules}");
}
