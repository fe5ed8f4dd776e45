//! Services in, rules out; and one suite for the fake firewall and the kernel's.

use std::sync::Arc;

use serde_json::json;

use super::super::{
    FakeFirewall, Firewall, HostPort, Nft, RuleSet, ServiceProxy, ServiceSet, compile, diff,
};

fn service(name: &str, spec: serde_json::Value) -> serde_json::Value {
    json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec})
}

fn slice(service: &str, endpoints: &[(&str, &str, bool)]) -> serde_json::Value {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|(ip, node, ready)| json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": ready, "serving": ready, "terminating": !ready}}))
        .collect();
    json!({"metadata": {"namespace": "ns", "name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [{"name": "", "port": 8080, "protocol": "TCP"}], "endpoints": endpoints})
}

fn cluster(services: &[serde_json::Value], slices: &[serde_json::Value]) -> ServiceSet {
    ServiceSet {
        services: services
            .iter()
            .map(|v| Arc::new(serde_json::from_value(v.clone()).unwrap()))
            .collect(),
        slices: slices
            .iter()
            .map(|v| Arc::new(serde_json::from_value(v.clone()).unwrap()))
            .collect(),
        host_ports: vec![],
        zone: None,
        ranges: ["10.43.0.0/16".parse().unwrap()].into(),
        node: "one".into(),
        cluster_cidr: "10.42.0.0/16".parse().unwrap(),
        dns_ip: "10.43.0.10".parse().unwrap(),
        api: "10.43.0.10:6444".parse().unwrap(),
    }
}

fn text(rules: &RuleSet) -> String {
    let mut lines = Vec::new();
    for (map, elements) in rules
        .maps()
        .into_iter()
        .filter(|(map, _)| *map != "clusterips")
    {
        lines.extend(
            elements
                .iter()
                .map(|(key, verdict)| format!("{map}: {key} -> {verdict}")),
        );
    }
    for (chain, rules) in &rules.chains {
        lines.extend(rules.iter().map(|rule| format!("{chain}: {rule}")));
    }
    lines.extend(
        rules
            .sets
            .iter()
            .map(|(name, set)| format!("set {name} {}s", set.timeout)),
    );
    lines.join("\n")
}

fn web() -> ServiceSet {
    cluster(
        &[service(
            "web",
            json!({"clusterIP": "10.43.0.5", "type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}),
        )],
        &[slice(
            "web",
            &[
                ("10.42.1.2", "one", true),
                ("10.42.2.2", "two", true),
                ("10.42.2.3", "two", false),
            ],
        )],
    )
}

#[test]
fn cluster_ip_and_node_port_spread_over_the_ready_endpoints() {
    assert_eq!(
        text(&compile(&web())),
        "\
services: tcp . 10.43.0.5 . 80 -> goto svc/ns/web/tcp/80
nodeports: tcp . 30080 -> goto ext/ns/web/tcp/80
ep/ns/web/tcp/80/10.42.1.2/8080: ip saddr 10.42.1.2 jump to-masquerade
ep/ns/web/tcp/80/10.42.1.2/8080: meta l4proto tcp dnat to 10.42.1.2:8080
ep/ns/web/tcp/80/10.42.2.2/8080: ip saddr 10.42.2.2 jump to-masquerade
ep/ns/web/tcp/80/10.42.2.2/8080: meta l4proto tcp dnat to 10.42.2.2:8080
ext/ns/web/tcp/80: jump to-masquerade
ext/ns/web/tcp/80: numgen random mod 2 vmap { 0 : goto ep/ns/web/tcp/80/10.42.1.2/8080, 1 : goto ep/ns/web/tcp/80/10.42.2.2/8080 }
svc/ns/web/tcp/80: ip saddr != 10.42.0.0/16 jump to-masquerade
svc/ns/web/tcp/80: numgen random mod 2 vmap { 0 : goto ep/ns/web/tcp/80/10.42.1.2/8080, 1 : goto ep/ns/web/tcp/80/10.42.2.2/8080 }"
    );
}

#[test]
fn the_special_cases() {
    let ports = json!([{"port": 80}]);
    let cases = [
        (
            "no endpoint is refused",
            cluster(
                &[service(
                    "a",
                    json!({"clusterIP": "10.43.0.5", "ports": ports}),
                )],
                &[],
            ),
            "refused: tcp . 10.43.0.5 . 80 -> goto no-endpoint",
        ),
        (
            "headless has no rules",
            cluster(
                &[service("a", json!({"clusterIP": "None", "ports": ports}))],
                &[],
            ),
            "",
        ),
        (
            "an external name has no rules",
            cluster(
                &[service(
                    "a",
                    json!({"type": "ExternalName", "externalName": "x.y"}),
                )],
                &[],
            ),
            "",
        ),
        (
            "DNS is answered here",
            cluster(
                &[service(
                    "a",
                    json!({"clusterIP": "10.43.0.10", "ports": ports}),
                )],
                &[],
            ),
            "",
        ),
        (
            "the API is reached by this machine's own way, whoever lives",
            cluster(
                &[service(
                    "kubernetes",
                    json!({"clusterIP": "10.43.0.1", "ports": [{"name": "https", "port": 443}]}),
                )],
                &[],
            )
            .tap(|c| Arc::make_mut(&mut c.services[0]).metadata.namespace = Some("default".into())),
            "\
services: tcp . 10.43.0.1 . 443 -> goto svc/default/kubernetes/tcp/https
ep/default/kubernetes/tcp/https/10.43.0.10/6444: ip saddr 10.43.0.10 jump to-masquerade
ep/default/kubernetes/tcp/https/10.43.0.10/6444: meta l4proto tcp dnat to 10.43.0.10:6444
svc/default/kubernetes/tcp/https: ip saddr != 10.42.0.0/16 jump to-masquerade
svc/default/kubernetes/tcp/https: goto ep/default/kubernetes/tcp/https/10.43.0.10/6444",
        ),
        (
            "only ending endpoints serve on",
            cluster(
                &[service(
                    "a",
                    json!({"clusterIP": "10.43.0.5", "ports": ports}),
                )],
                &[slice("a", &[("10.42.2.3", "two", false)])],
            )
            .tap(|c| {
                Arc::make_mut(&mut c.slices[0])
                    .endpoints
                    .iter_mut()
                    .flatten()
                    .for_each(|e| e.conditions.as_mut().unwrap().serving = Some(true))
            }),
            "\
services: tcp . 10.43.0.5 . 80 -> goto svc/ns/a/tcp/80
ep/ns/a/tcp/80/10.42.2.3/8080: ip saddr 10.42.2.3 jump to-masquerade
ep/ns/a/tcp/80/10.42.2.3/8080: meta l4proto tcp dnat to 10.42.2.3:8080
svc/ns/a/tcp/80: ip saddr != 10.42.0.0/16 jump to-masquerade
svc/ns/a/tcp/80: goto ep/ns/a/tcp/80/10.42.2.3/8080",
        ),
        (
            "session affinity remembers the client",
            cluster(
                &[service(
                    "a",
                    json!({"clusterIP": "10.43.0.5", "ports": ports, "sessionAffinity": "ClientIP"}),
                )],
                &[slice("a", &[("10.42.1.2", "one", true)])],
            ),
            "\
services: tcp . 10.43.0.5 . 80 -> goto svc/ns/a/tcp/80
ep/ns/a/tcp/80/10.42.1.2/8080: ip saddr 10.42.1.2 jump to-masquerade
ep/ns/a/tcp/80/10.42.1.2/8080: update @aff/ns/a/tcp/80/10.42.1.2/8080/10800 { ip saddr }
ep/ns/a/tcp/80/10.42.1.2/8080: meta l4proto tcp dnat to 10.42.1.2:8080
svc/ns/a/tcp/80: ip saddr != 10.42.0.0/16 jump to-masquerade
svc/ns/a/tcp/80: ip saddr @aff/ns/a/tcp/80/10.42.1.2/8080/10800 goto ep/ns/a/tcp/80/10.42.1.2/8080
svc/ns/a/tcp/80: goto ep/ns/a/tcp/80/10.42.1.2/8080
set aff/ns/a/tcp/80/10.42.1.2/8080/10800 10800s",
        ),
        (
            "a host port",
            cluster(&[], &[]).tap(|c| {
                c.host_ports.push(HostPort {
                    protocol: "TCP".into(),
                    host_ip: None,
                    host_port: 8081,
                    pod_ip: "10.42.1.9".parse().unwrap(),
                    container_port: 80,
                })
            }),
            "\
hostports: tcp . 127.0.0.1 . 8081 -> goto host/tcp/8081/10.42.1.9
nodeports: tcp . 8081 -> goto host/tcp/8081/10.42.1.9
host/tcp/8081/10.42.1.9: ip saddr 10.42.1.9 jump to-masquerade
host/tcp/8081/10.42.1.9: meta l4proto tcp dnat to 10.42.1.9:80",
        ),
        (
            "external policy Local leads only pods and the node to a remote endpoint",
            cluster(
                &[service(
                    "a",
                    json!({"clusterIP": "10.43.0.5", "type": "NodePort", "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
                "ports": [{"port": 80, "nodePort": 30080}]}),
                )],
                &[slice("a", &[("10.42.2.2", "two", true)])],
            ),
            "\
nodeports: tcp . 30080 -> goto ext/ns/a/tcp/80
refused: tcp . 10.43.0.5 . 80 -> goto no-endpoint
refusedports: tcp . 30080 -> goto no-endpoint
any/ns/a/tcp/80: goto ep/ns/a/tcp/80/10.42.2.2/8080
ep/ns/a/tcp/80/10.42.2.2/8080: ip saddr 10.42.2.2 jump to-masquerade
ep/ns/a/tcp/80/10.42.2.2/8080: meta l4proto tcp dnat to 10.42.2.2:8080
ext/ns/a/tcp/80: ip saddr 10.42.0.0/16 goto any/ns/a/tcp/80
ext/ns/a/tcp/80: fib saddr type local jump to-masquerade
ext/ns/a/tcp/80: fib saddr type local goto any/ns/a/tcp/80",
        ),
    ];
    for (what, cluster, expected) in cases {
        assert_eq!(text(&compile(&cluster)), expected, "{what}");
    }
}

trait Tap: Sized {
    fn tap(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}
impl Tap for ServiceSet {}

/// From nothing to a busy table, to a changed one, to an empty one, and after somebody flushed it.
fn suite(mut firewall: impl Firewall) {
    let mut affine = web();
    for service in &mut affine.services {
        Arc::make_mut(service)
            .spec
            .as_mut()
            .unwrap()
            .session_affinity = Some("ClientIP".into());
    }
    let fewer = web().tap(|c| {
        Arc::make_mut(&mut c.slices[0])
            .endpoints
            .as_mut()
            .unwrap()
            .truncate(1)
    });
    let stages = [
        cluster(&[], &[]),
        web(),
        affine.clone(),
        fewer,
        affine,
        balanced(),
        cluster(&[], &[]),
    ];
    let mut last: Option<RuleSet> = None;
    for (i, stage) in stages.iter().enumerate() {
        let wanted = compile(stage);
        let change = diff(last.as_ref(), &wanted);
        assert!(!change.is_empty());
        firewall
            .apply(&change)
            .unwrap_or_else(|e| panic!("stage {i}: {e}\n{}", change.script));
        assert!(diff(Some(&wanted), &wanted).is_empty());
        last = Some(wanted);
    }
    assert!(firewall.present().unwrap());
    // A broken change is refused whole.
    let mut broken = compile(&web());
    broken
        .services
        .insert("tcp . 10.43.9.9 . 1".into(), "goto nowhere".into());
    assert!(firewall.apply(&diff(last.as_ref(), &broken)).is_err());
    firewall
        .apply(&diff(last.as_ref(), &compile(&web())))
        .unwrap();
}

#[test]
fn suite_on_the_fake() {
    suite(FakeFirewall::default());
}

#[test]
fn suite_on_the_kernel() {
    if !nix::unistd::geteuid().is_root() {
        return;
    }
    std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        suite(Nft);
    })
    .join()
    .unwrap();
}

#[test]
fn a_flushed_table_comes_back() {
    let mut proxy = ServiceProxy::new(FakeFirewall::default());
    assert!(proxy.sync(compile(&web())).unwrap());
    assert!(!proxy.sync(compile(&web())).unwrap());
    proxy.check().unwrap();
    assert!(!proxy.sync(compile(&web())).unwrap());
}

fn balanced() -> ServiceSet {
    let mut set = web();
    let service = Arc::make_mut(&mut set.services[0]);
    service.status =
        serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}))
            .unwrap();
    let spec = service.spec.as_mut().unwrap();
    spec.load_balancer_source_ranges = Some(vec![" 198.51.100.7/24".into()]);
    spec.external_traffic_policy = Some("Local".into());
    spec.traffic_distribution = Some("PreferSameNode".into());
    spec.health_check_node_port = Some(31000);
    set
}

#[test]
fn source_ranges_nearness_health_and_other_ports() {
    let rules = compile(&balanced());
    assert_eq!(
        rules.services["tcp . 192.0.2.1 . 80"],
        "goto fw/ns/web/tcp/80"
    );
    assert_eq!(
        rules.chains["fw/ns/web/tcp/80"],
        ["ip saddr 198.51.100.0/24 goto ext/ns/web/tcp/80", "drop"]
    );
    assert_eq!(
        rules.chains["svc/ns/web/tcp/80"][1],
        "goto ep/ns/web/tcp/80/10.42.1.2/8080"
    );
    assert_eq!(rules.clusterips["10.43.0.5"], "goto no-endpoint");
    assert_eq!(balanced().health_checks()[&31000].ready, 1);
}

#[test]
fn a_stored_ipv6_service_makes_no_rules() {
    let six = service(
        "six",
        json!({"clusterIP": "fd00::5", "ports": [{"port": 80}]}),
    );
    assert_eq!(compile(&cluster(&[six], &[])), compile(&cluster(&[], &[])));
}

#[test]
fn labels_leave_a_service_or_a_slice_out() {
    let mut web = service(
        "web",
        json!({"clusterIP": "10.43.0.5", "ports": [{"port": 80}]}),
    );
    let mut endpoints = slice("web", &[("10.42.0.2", "one", true)]);
    let rules = |web: &serde_json::Value, endpoints: &serde_json::Value| {
        let rules = compile(&cluster(
            std::slice::from_ref(web),
            std::slice::from_ref(endpoints),
        ));
        (rules.services.len(), rules.refused.len())
    };
    assert_eq!(rules(&web, &endpoints), (1, 0));
    endpoints["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    assert_eq!(rules(&web, &endpoints), (0, 1));
    web["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": "other"});
    assert_eq!(rules(&web, &endpoints), (0, 0));
}
