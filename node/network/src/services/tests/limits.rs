//! Tests which addresses and ports a Service may not take, and the limits that keep one namespace
//! from slowing a node down for the others.
//!
//! A namespace's *budget* limits the estimated cost of its rules to 250,000 units. A change that
//! costs over 10,000 units is large, and only one namespace's large change is applied per `sync`.
//!
//! The test node, `machine()`, has the address 192.0.2.1, and another node has 192.0.2.2. Port
//! 10250 is reserved, 6443 is the API's, 443 is in use on 192.0.2.1, and 31000 is a node port.
//! `text` returns the rules for some objects as text.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use super::*;

fn proxy(objects: &[Value]) -> ServiceProxy<FakeFirewall> {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    sync(&mut proxy, objects, &[]);
    proxy
}

fn set(proxy: &mut ServiceProxy<impl Firewall>, key: &str, object: Option<Value>) {
    let (namespace, name) = key.split_once('/').unwrap();
    let object = object.map(|mut object| {
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["name"] = json!(name);
        Arc::new(serde_json::from_value(object).unwrap())
    });
    proxy
        .catalog
        .set_service(ObjectName::new(namespace, name), object);
}

/// The last byte of each cluster IP that has rules.
fn served(proxy: &ServiceProxy<FakeFirewall>) -> String {
    let ips = proxy.firewall.tables["ip"].maps["clusterips"].keys();
    Vec::from_iter(ips.map(|ip| ip.replace("10.43.0.", ""))).join(" ")
}

/// Returns a Service with the cluster IP 10.43.0.`host` and this many source ranges. Each range
/// costs about eight units, but is cheap to compile. The higher `host` is, the older the Service
/// is.
fn costly(host: u8, ranges: usize) -> Value {
    let mut service = service(
        "a",
        json!({"clusterIP": format!("10.43.0.{host}"), "loadBalancerSourceRanges": vec!["10.0.0.0/8"; ranges]}),
    );
    service["metadata"]["creationTimestamp"] = json!(format!("2026-01-01T00:00:{:02}Z", 59 - host));
    service
}

#[test]
fn above_the_endpoint_limit_each_node_uses_a_different_subset() {
    let ips =
        Vec::from_iter((0..1500).map(|index| format!("10.42.{}.{}", 2 + index / 250, index % 250)));
    let mut endpoints = slice("a", &Vec::from_iter(ips.iter().map(String::as_str)));
    endpoints["metadata"]["name"] = json!("a");
    let mut proxy = proxy(&[service("a", json!({})), endpoints]);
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
        proxy.sync(&Machine { node, ..machine() }, &[]).unwrap();
        assert!(proxy.take_problems().is_empty());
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
    #[rustfmt::skip] // a table
    let cases = [
        // Columns: the address, the port, whether they are served as an external IP, whether they
        // are served as a load balancer's address, and whether this node reports a conflict.
        ("203.0.113.1", 10250, true, true, false),
        ("192.0.2.1", 8080, true, true, false),
        ("192.0.2.1", 10250, false, false, true),
        ("198.51.100.1", 10250, false, false, true),
        ("192.0.2.1", 6443, false, false, true),
        ("192.0.2.1", 443, false, true, true),
        ("192.0.2.1", 31000, false, false, true),
        ("192.0.2.2", 8080, false, true, false),
        ("192.0.2.2", 10250, false, false, false),
        ("203.0.113.1", 6443, false, true, false),
        ("10.42.2.2", 8080, false, false, false),
        ("10.43.0.77", 8080, false, false, false),
    ];
    for (ip, port, as_external, as_balancer, is_reported) in cases {
        let ports = json!([{"port": port}]);
        let is_served = |service: &Value| {
            text(std::slice::from_ref(service), &[]).contains(&format!("{ip} . {port}"))
        };
        let external = service("a", json!({"ports": ports, "externalIPs": [ip]}));
        assert_eq!(is_served(&external), as_external, "{ip}:{port}");
        assert_eq!(
            is_served(&balancer("Other", &[ip], json!({"ports": ports}))),
            as_balancer,
            "{ip}:{port}"
        );
        assert_eq!(
            proxy(&[external]).take_problems().len(),
            usize::from(is_reported),
            "{ip}:{port}"
        );
    }
    let node_port = service("a", json!({"ports": [{"port": 80, "nodePort": 10250}]}));
    assert!(!text(&[node_port], &[]).contains("10250"));
}

/// If Services or the Ingress proxy compete for an external IP and port, the first to have claimed
/// them keeps them.
#[test]
fn an_external_ip_conflict_is_won_by_the_earliest_claim() {
    let mut machine = machine();
    let own = machine.addresses[0];
    machine.occupied.ingress_ports = [(own, caravel_net::Port::tcp(80))].into();
    machine.occupied.pool_addresses = [([203, 0, 113, 9].into(), "b".into())].into();
    let own = own.to_string();
    // Columns: the external IP, the annotation of the older Service in namespace a, whether
    // namespace b asks for the IP too, and the last byte of the endpoint that gets the traffic. In
    // the annotation, `ingress=0` says that the Ingress proxy had the port first. `TCP/80=...` says
    // that the Service added the port at that Unix time, after namespace b's Service was created.
    // The address 203.0.113.9 is a load balancer address of namespace b.
    for (ip, record, has_rival, expected) in [
        (own.as_str(), "", false, Some(1)),
        (own.as_str(), "ingress=0", false, None),
        ("203.0.113.1", "", true, Some(1)),
        ("203.0.113.1", "TCP/80=1900000000", true, Some(2)),
        ("203.0.113.9", "", false, None),
        ("203.0.113.9", "", true, Some(2)),
    ] {
        let mut proxy = ServiceProxy::new(FakeFirewall::default());
        for (namespace, host, record) in [("a", 1, record), ("b", 2, "")]
            .into_iter()
            .take(1 + usize::from(has_rival))
        {
            let spec = json!({"clusterIP": format!("10.43.1.{host}"), "ports": [{"port": 80}], "externalIPs": [ip]});
            let metadata = json!({"namespace": namespace, "name": "s", "creationTimestamp": format!("202{host}-01-01T00:00:00Z"),
                "annotations": {caravel_net::external::ANNOTATION: record}});
            set(
                &mut proxy,
                &format!("{namespace}/s"),
                Some(json!({"metadata": metadata, "spec": spec})),
            );
            let mut slice = slice("s", &[&format!("10.42.2.{host}")]);
            slice["metadata"]["namespace"] = json!(namespace);
            let slice = Arc::new(serde_json::from_value(slice).unwrap());
            proxy
                .catalog
                .set_slice(ObjectName::new(namespace, "s"), Some(slice));
        }
        proxy.sync(&machine, &[]).unwrap();
        let mut elements = proxy.firewall.tables["ip"].maps.values().flatten();
        let to = elements
            .find(|(key, value)| key.contains(&format!("{ip} . 80")) && value.contains("10.42.2."));
        let host = to.map(|(_, value)| if value.contains("10.42.2.1") { 1 } else { 2 });
        assert_eq!(host, expected, "{ip} {record:?} {has_rival}");
    }
}

#[test]
fn nftables_chain_and_set_counts_do_not_depend_on_the_number_of_service_ports() {
    let sizes = [1, 200].map(|count| {
        let ports = Vec::from_iter((1..=count).map(|n| json!({"name": format!("p{n}"), "port": 1000 + n, "nodePort": 30000 + n})));
        let spec = json!({"ports": ports, "sessionAffinity": "ClientIP", "loadBalancerSourceRanges": ["10.0.0.0/8"]});
        let mut slice = slice("a", &["10.42.2.2", "10.42.2.3"]);
        slice["ports"] = json!(ports);
        let proxy = proxy(&[balancer("PoolAddress", &["192.0.2.9"], spec), slice]);
        let table = &proxy.firewall.tables["ip"];
        assert_eq!(table.maps["services"].len(), 2 * count);
        (table.chains.len(), table.maps.len())
    });
    assert_eq!(sizes[0], sizes[1]);
}

#[test]
fn only_the_newest_services_of_a_namespace_over_its_rule_budget_are_not_proxied() {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    for (key, host, ranges) in [
        ("a/old", 4, 20_000),
        ("a/new", 3, 20_000),
        ("a/small", 2, 0),
        ("b/own", 1, 20_000),
    ] {
        set(&mut proxy, key, Some(costly(host, ranges)));
    }
    proxy.sync(&machine(), &[]).unwrap();
    assert_eq!(served(&proxy), "1 2 4");
    let problems = proxy.take_problems();
    let problems = Vec::from_iter(
        problems
            .iter()
            .map(|problem| (problem.service.metadata.name.as_deref(), problem.reason)),
    );
    assert_eq!(problems, [(Some("new"), "ServiceTooLarge")]);
    // Delete `a/old`, which makes room for `a/new`, and then create it again.
    for (old, expected) in [(None, "1 2 3"), (Some(costly(4, 20_000)), "1 2 4")] {
        let declined = old.is_some().then(|| "a/new".to_owned());
        set(&mut proxy, "a/old", old);
        proxy.sync(&machine(), &[]).unwrap();
        let still_declined = proxy
            .declined()
            .map(|all| all.keys().cloned().collect::<String>());
        assert_eq!(still_declined, declined);
        assert_eq!(served(&proxy), expected);
    }
}

/// A small change is applied in the next sync, even while large changes are still queued.
#[test]
fn a_small_service_change_is_synced_ahead_of_queued_large_changes() {
    let mut proxy = proxy(&[]);
    for (key, host) in [("a/z", 1), ("a/y", 2), ("b/x", 3)] {
        set(&mut proxy, key, Some(costly(host, 2000)));
    }
    // Each row is one `sync`: the last byte of the cluster IP of a small Service that is added
    // before the sync, and the last bytes of the cluster IPs that have rules afterwards.
    for (small, expected) in [
        (None, "1"),
        (Some(9), "1 9"),
        (None, "1 3 9"),
        (None, "1 2 3 9"),
    ] {
        assert!(proxy.has_backlog());
        set(
            &mut proxy,
            &format!("c/{small:?}"),
            small.map(|host| costly(host, 0)),
        );
        proxy.sync(&machine(), &[]).unwrap();
        assert_eq!(served(&proxy), expected);
    }
    assert!(!proxy.has_backlog());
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
        let ip = |line: &str| {
            assert!(
                Command::new("ip")
                    .args(line.split(' '))
                    .status()
                    .unwrap()
                    .success(),
                "{line}"
            )
        };
        ip("link set lo up");
        let listener = TcpListener::bind("[::]:8080").unwrap();
        let mut proxy = ServiceProxy::new(Nft);
        for (cluster_ip, pods) in [
            ("10.43.0.5", ["10.42.2.2", "10.42.2.3", "10.42.2.4"]),
            ("fd43::5", ["fd42::2", "fd42::3", "fd42::4"]),
        ] {
            for pod in pods {
                ip(&format!("route add local {pod} dev lo"));
            }
            ip(&format!("address add {cluster_ip} dev lo"));
            let sticky = service(
                "a",
                json!({"clusterIP": cluster_ip, "sessionAffinity": "ClientIP"}),
            );
            let to = (cluster_ip.parse::<IpAddr>().unwrap(), 80).into();
            let mut pods = pods.to_vec();
            while !pods.is_empty() {
                sync(&mut proxy, &[sticky.clone(), slice("a", &pods)], &[]);
                let reached = [(); 10].map(|()| {
                    let _client = TcpStream::connect_timeout(&to, Duration::from_secs(30)).unwrap();
                    listener
                        .accept()
                        .unwrap()
                        .0
                        .local_addr()
                        .unwrap()
                        .ip()
                        .to_canonical()
                        .to_string()
                });
                assert!(reached.iter().all(|pod| *pod == reached[0]), "{reached:?}");
                pods.remove(pods.iter().position(|pod| *pod == reached[0]).unwrap());
            }
        }
    });
    in_namespace.join().unwrap();
}
