//! Tests the addresses and warnings that Services get, for given Services and nodes.
//!
//! Three nodes always exist: 192.0.2.1, 192.0.2.2 (whose port 81 is in use), and 192.0.2.3 (which
//! is not ready). Port 22 and the address 192.0.2.9 are reserved.
//!
//! An expected result describes the writes. `a: 1 2 b: PortInUse` means that Service `a` gets the
//! addresses 192.0.2.1 and 192.0.2.2, and that `b` gets only a warning. `a:` alone means that `a`
//! is written without any address. A Service that is not written does not appear.

use caravel_api::time;
use caravel_net::Port;
use serde_json::{Value, json};

use crate::Action;
use crate::engine::writes::action::Plan;
use crate::settings::{LoadBalancer, Settings};
use crate::testing::{cluster, decide, now};

/// The *pool* is the range of addresses that the built-in load balancer assigns.
const POOL: &str = "192.0.2.10-192.0.2.11";
/// Without a pool, Services get the nodes' addresses.
const NO_POOL: &str = "";
/// In place of a pool, this turns the load balancer off.
const DISABLED: Option<&str> = None;

fn node(number: u8, ready: &str, in_use: &str) -> Value {
    let annotations =
        json!({"network.caravel.io/ports-in-use": in_use, "network.caravel.io/segments": ""});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("n{number}"), "annotations": annotations},
        "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}],
            "declaredFeatures": ["SharedIngressPorts"], "conditions": [{"type": "Ready", "status": ready}]}})
}

fn service(name: &str, port: u16, extra_spec: Value) -> Value {
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "ns", "name": name},
        "spec": {"type": "LoadBalancer", "ports": [{"port": port}]}});
    let spec = service["spec"].as_object_mut().unwrap();
    spec.extend(extra_spec.as_object().cloned().unwrap_or_default());
    service
}

/// Gives the Service this controller's finalizer, and a condition that was written a minute ago.
fn with_condition(mut service: Value, reason: &str, message: &str) -> Value {
    service["metadata"]["finalizers"] = json!(["service.kubernetes.io/load-balancer-cleanup"]);
    service["status"] = json!({"conditions": [{"type": "caravel.io/LoadBalancer", "status": "True", "reason": reason, "message": message}]});
    written_seconds_ago(service, 60)
}

fn written_seconds_ago(mut service: Value, seconds: i64) -> Value {
    let written = time::rfc3339(time::after(now(), -seconds));
    service["status"]["conditions"][0]["lastTransitionTime"] = written.into();
    service
}

/// Sets the address in the status, but not in the condition.
fn with_status_address(mut service: Value, ip: &str) -> Value {
    service["status"]["loadBalancer"] = json!({"ingress": [{"ip": ip}]});
    service
}

/// Removes the addresses from the status, as another controller may. The condition stays.
fn with_cleared_addresses(mut service: Value) -> Value {
    service["status"]["loadBalancer"] = json!({});
    service
}

/// The Service after this controller has given it `port` on the node 192.0.2.1.
fn served_on_node(service: Value, port: u16) -> Value {
    let message = format!("Addresses: 192.0.2.1. Ports: TCP/{port}.");
    with_status_address(
        with_condition(service, "NodeAddresses", &message),
        "192.0.2.1",
    )
}

/// The Service after this controller has given it `ip` from the pool.
fn served_from_pool(service: Value, ip: &str) -> Value {
    let message = format!("Addresses: {ip}.");
    with_status_address(with_condition(service, "PoolAddress", &message), ip)
}

async fn plan(pool: Option<&str>, objects: &[Value]) -> Plan {
    let settings = Settings {
        ingress: true,
        load_balancer: pool.map(|pool| LoadBalancer {
            pools: pool.parse().into_iter().collect(),
            api_address: "192.0.2.9".parse().ok(),
            reserved_ports: vec![(Port::tcp(22), "SSH")],
            node_ports: 30000..=32767,
        }),
        ..Settings::default()
    };
    let nodes = [
        node(1, "True", ""),
        node(2, "True", "TCP/81"),
        node(3, "False", ""),
    ];
    let objects = Vec::from_iter(nodes.iter().chain(objects).map(Value::to_string));
    let snapshot = cluster(&objects).await.0.snapshot();
    decide(&super::CONTROLLER, &snapshot, "all", &settings)
}

/// Describes each write by the Service's name, the last byte of each address, the value of
/// MetalLB's annotation if the write keeps it, and the reason of a warning.
async fn outcome(pool: Option<&str>, objects: &[Value]) -> String {
    let mut words = Vec::new();
    for action in plan(pool, objects).await.actions {
        match action {
            Action::UpdateStatus { name, object, .. } => {
                let object = object.to_value();
                words.push(format!("{}:", name.name));
                let ingress = object["status"]["loadBalancer"]["ingress"].as_array();
                let ips = ingress
                    .into_iter()
                    .flatten()
                    .map(|point| point["ip"].as_str().unwrap());
                words.extend(ips.map(|ip| ip.replace("192.0.2.", "")));
                let metallb_annotation =
                    &object["metadata"]["annotations"][super::metallb::ALLOCATED[0]];
                words.extend(metallb_annotation.as_str().map(str::to_owned));
            }
            Action::Emit(event) if event.warning => words.push(event.reason),
            _ => {}
        }
    }
    words.join(" ")
}

#[tokio::test]
async fn without_a_pool_services_get_the_nodes_that_have_the_port_free() {
    let plain = |name, port| service(name, port, json!({}));
    let requesting = |ip: &str| service("a", 80, json!({"loadBalancerIP": ip}));
    let local = || service("a", 80, json!({"externalTrafficPolicy": "Local"}));
    let served = |name| served_on_node(plain(name, 80), 80);
    let served_with_node_port = |node_port: u16| {
        let ports = json!({"ports": [{"port": 30000, "nodePort": node_port}]});
        served_on_node(service("a", 30000, ports), 30000)
    };
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": "ns", "name": "a", "labels": {"kubernetes.io/service-name": "a"}},
        "endpoints": [{"addresses": ["10.42.0.2"], "nodeName": "n2"}]});
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "ns", "name": "i"}, "spec": {"ingressClassName": "caravel"}});
    #[rustfmt::skip] // a table
    let cases = [
        (vec![plain("a", 80)], "a: 1 2"),
        // The port is in use on one node, is reserved, or is in the range of node ports.
        (vec![plain("a", 81)], "a: 1 PortInUse"),
        (vec![plain("a", 22)], "a: PortInUse"),
        (vec![plain("a", 30000)], "a: PortInUse"),
        // A port in that range is kept only while it is the Service's own node port.
        (vec![served_with_node_port(30000)], "a: 1 2"),
        (vec![served_with_node_port(30001)], "a: PortInUse"),
        // The first Service gets a contested port, unless the other one already has it.
        (vec![plain("a", 80), plain("b", 80)], "a: 1 2 b: PortInUse"),
        (vec![plain("a", 80), served("b")], "a: PortInUse b: 1 2"),
        // An Ingress reserves ports 80 and 443, but takes no port from a Service that has it.
        (vec![plain("a", 80), ingress.clone()], "a: PortInUse"),
        (vec![served("a"), ingress.clone()], "a: 1 2"),
        // This Service's condition lists only port 80, so the Service does not have port 443 yet.
        (vec![served_on_node(plain("a", 443), 80), ingress], "a: PortInUse"),
        // With the policy `Local`, the nodes with an endpoint are listed, or all if none has one.
        (vec![local()], "a: 1 2"),
        (vec![local(), slice], "a: 2"),
        // A requested address must be a Ready node's.
        (vec![requesting("192.0.2.2")], "a: 2"),
        (vec![requesting("192.0.2.3")], "a: InvalidAddress"),
        (vec![requesting("two")], "a: InvalidAddress"),
        (vec![service("a", 80, json!({"ipFamilies": ["IPv6"]}))], "a: NoNodes"),
    ];
    for (objects, expected) in cases {
        assert_eq!(
            outcome(Some(NO_POOL), &objects).await,
            expected,
            "{objects:?}"
        );
    }
}

#[tokio::test]
async fn an_address_that_only_excluded_nodes_could_announce_is_reported() {
    // A node can announce only addresses in the network segments that its annotation lists.
    let on_segment = |number, labels: Value| {
        let mut node = node(number, "True", "");
        node["metadata"]["annotations"]["network.caravel.io/segments"] = json!("192.0.2.0/24");
        node["metadata"]["labels"] = labels;
        node
    };
    let label = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    let objects = [
        service("a", 80, json!({})),
        on_segment(4, label),
        on_segment(5, json!({})),
    ];
    let pool = Some(POOL);
    assert_eq!(outcome(pool, &objects[..2]).await, "a: 10 NotAnnounced");
    assert_eq!(outcome(pool, &objects).await, "a: 10");
}

#[tokio::test]
async fn a_pool_gives_each_service_its_own_address() {
    let plain = |name| service(name, 22, json!({}));
    let requesting = |name, port, last: u8| {
        service(
            name,
            port,
            json!({"loadBalancerIP": format!("192.0.2.{last}")}),
        )
    };
    let local = |name, port, app: &str| {
        let mut service: Value = requesting(name, port, 10);
        service["spec"]["externalTrafficPolicy"] = json!("Local");
        service["spec"]["selector"] = json!({"app": app});
        service
    };
    let served = |name, ip| served_from_pool(plain(name), ip);
    let mut undecodable = served("b", "192.0.2.10");
    undecodable["spec"]["ports"] = "undecodable".into();
    #[rustfmt::skip] // a table
    let cases = [
        (vec![plain("a"), plain("b"), plain("c")], "a: 10 b: 11 c: PoolExhausted"),
        // An address that another Service has or requests is not handed out.
        (vec![plain("a"), served("b", "192.0.2.10")], "a: 11"),
        (vec![plain("a"), undecodable], "a: 11"),
        (vec![plain("a"), requesting("b", 80, 10)], "a: 11 b: 10"),
        (vec![requesting("a", 80, 10), served("b", "192.0.2.10")], "a: AddressInUse"),
        // Services share a requested address if their ports differ. With the policy `Local`, both
        // need that policy and the same selector.
        (vec![requesting("a", 80, 10), requesting("b", 81, 10), requesting("c", 81, 10)], "a: 10 b: 10 c: AddressInUse"),
        (vec![local("a", 80, "dns"), local("b", 81, "dns")], "a: 10 b: 10"),
        (vec![local("a", 80, "dns"), local("b", 81, "web")], "a: 10 b: AddressInUse"),
        (vec![local("a", 80, "dns"), requesting("b", 81, 10)], "a: 10 b: AddressInUse"),
        // The requested address is reserved, is outside the pool, or is a node's.
        (vec![requesting("a", 80, 9)], "a: AddressInUse"),
        (vec![requesting("a", 80, 77)], "a: InvalidAddress"),
        (vec![requesting("a", 80, 1)], "a: 1"),
        // An address that is no longer in the pool is replaced.
        (vec![served("a", "192.0.2.77")], "a: 10"),
        // `b` moves from 10 to 11, but 10 is not free while the status of `b` still lists it.
        (vec![plain("a"), served_from_pool(requesting("b", 80, 11), "192.0.2.10")], "a: PoolExhausted b: 11"),
    ];
    for (objects, expected) in cases {
        let found = outcome(Some("192.0.2.9-192.0.2.11"), &objects).await;
        assert_eq!(found, expected, "{objects:?}");
    }
}

#[tokio::test]
async fn services_of_other_controllers_are_left_to_them() {
    let plain = || service("a", 80, json!({}));
    let class = |class: &str| service("a", 80, json!({"loadBalancerClass": class}));
    let served = || served_on_node(plain(), 80);
    // A Service that was restored from a backup has the controller's annotation, but no status.
    let mut restored = plain();
    restored["metadata"]["annotations"] = json!({"caravel.io/load-balancer-managed": "true"});
    let mut foreign = plain();
    foreign["status"] = json!({"loadBalancer": {"ingress": [{"hostname": "example.com"}]}});
    #[rustfmt::skip] // a table
    let cases = [
        (Some(NO_POOL), vec![class("example.com/other")], ""),
        (Some(NO_POOL), vec![foreign], ""),
        // Another controller has replaced the address. This controller stops managing the Service,
        // and leaves the new address in the status.
        (Some(NO_POOL), vec![with_status_address(served(), "192.0.2.17")], "a: 17"),
        // A disabled load balancer writes only to the Services that it used to manage.
        (DISABLED, vec![plain()], ""),
        (DISABLED, vec![restored], "a:"),
        (DISABLED, vec![served()], "a:"),
    ];
    for (pool, objects, expected) in cases {
        assert_eq!(outcome(pool, &objects).await, expected, "{objects:?}");
    }
}

/// The CRD whose presence shows that MetalLB is installed.
fn metallb_crd() -> Value {
    let names = json!({"plural": "ipaddresspools", "singular": "ipaddresspool", "kind": "IPAddressPool", "listKind": "IPAddressPoolList"});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": super::metallb::POOL_CRD},
        "spec": {"group": "metallb.io", "scope": "Namespaced", "names": names, "versions": [{"name": "v1beta1", "served": true, "storage": true}]},
        "status": {"acceptedNames": names, "conditions": [{"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]}})
}

/// The Service after MetalLB has annotated it and written `ip` to its status.
fn assigned_by_metallb(mut service: Value, ip: &str) -> Value {
    service["metadata"]["annotations"] = json!({super::metallb::ALLOCATED[0]: "MetalLBAnnotation"});
    with_status_address(service, ip)
}

#[tokio::test]
async fn metallb_takes_over_once_it_can_serve_and_hands_back_when_it_cannot() {
    const YEAR: i64 = 365 * 86_400;
    let metallb_pool = json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": {"namespace": "m", "name": "p"}});
    let plain = |name| service(name, 80, json!({}));
    let class = |class: &str| service("a", 80, json!({"loadBalancerClass": class}));
    let served = |ip: &str| served_from_pool(plain("a"), ip);
    let cleared = |ip: &str| with_cleared_addresses(served(ip));
    let written_by = |mut service: Value, manager: &str| {
        let fields = json!({"f:status": {"f:loadBalancer": {"f:ingress": {}}}});
        service["metadata"]["managedFields"] = json!([{"manager": manager, "fieldsV1": fields}]);
        service
    };
    let replaced_by_metallb = assigned_by_metallb(served("192.0.2.10"), "192.0.2.77");
    let adopted_by_metallb = assigned_by_metallb(served("192.0.2.10"), "192.0.2.10");
    let only_from_metallb = || assigned_by_metallb(plain("a"), "192.0.2.77");
    let annotated_on_node = assigned_by_metallb(served_on_node(plain("a"), 80), "192.0.2.1");
    let no_write = "";
    #[rustfmt::skip] // a table
    let cases = [
        // The columns are the Services, the writes without MetalLB's pool, and the writes with it.
        (vec![plain("a")], "a: 10", no_write),
        (vec![served("192.0.2.10")], no_write, no_write),
        // A cleared address is restored after a delay, and stays reserved until then.
        (vec![written_seconds_ago(cleared("192.0.2.11"), YEAR)], "a: 11", "a: 11"),
        (vec![written_seconds_ago(cleared("192.0.2.10"), 0), plain("b")], "b: 11", no_write),
        // MetalLB keeps a Service only while it has a pool. The write in the last column then
        // releases the Service, and leaves MetalLB's address and annotation in place.
        (vec![replaced_by_metallb], "a: 10", "a: 77 MetalLBAnnotation"),
        (vec![adopted_by_metallb], no_write, "a: 10 MetalLBAnnotation"),
        (vec![only_from_metallb()], "a: 10", no_write),
        // MetalLB's annotation is ignored on a Service that has the nodes' addresses.
        (vec![annotated_on_node], "a: 10", "a: 10"),
        // `controller` is MetalLB's field manager. Any other load balancer keeps the Service.
        (vec![written_by(only_from_metallb(), "controller")], "a: 10", no_write),
        (vec![written_by(only_from_metallb(), "kube-vip")], no_write, no_write),
        // A Service with a `loadBalancerClass` belongs to that class, whatever MetalLB does.
        (vec![assigned_by_metallb(class("example.com/other"), "192.0.2.77")], no_write, no_write),
        (vec![class("caravel.io/load-balancer")], "a: 10", "a: 10"),
    ];
    for (services, without_metallb_pool, with_metallb_pool) in cases {
        for (metallb, expected) in [
            (vec![], without_metallb_pool),
            (vec![metallb_crd()], without_metallb_pool),
            (vec![metallb_crd(), metallb_pool.clone()], with_metallb_pool),
        ] {
            let objects = [&metallb[..], &services[..]].concat();
            let found = outcome(Some(POOL), &objects).await;
            assert_eq!(found, expected, "{} {services:?}", metallb.len());
        }
    }
}

#[tokio::test]
async fn a_disabled_load_balancer_removes_its_address_even_if_metallb_has_adopted_it() {
    let served = served_from_pool(service("a", 80, json!({})), "192.0.2.10");
    let adopted = assigned_by_metallb(served, "192.0.2.10");
    assert_eq!(outcome(DISABLED, &[adopted]).await, "a: MetalLBAnnotation");
}

#[tokio::test]
async fn with_metallb_installed_a_cleared_address_is_not_restored_after_one_minute() {
    let served = served_from_pool(service("a", 80, json!({})), "192.0.2.10");
    let cleared = written_seconds_ago(with_cleared_addresses(served), 60);
    let objects = [metallb_crd(), cleared];
    assert_eq!(outcome(Some(POOL), &objects).await, "");
    // The longer delay does not apply to an address that has left the pool.
    let moved_pool = Some("192.0.2.11-192.0.2.12");
    assert_eq!(outcome(moved_pool, &objects).await, "a: 11");
}

#[test]
fn addresses_that_were_cleared_from_the_status_are_read_from_the_condition() {
    for (in_condition, kind, expected) in [
        (
            "192.0.2.1, 2001:db8::1",
            "LoadBalancer",
            "[192.0.2.1, 2001:db8::1]",
        ),
        (
            "192.0.2.1. Warning: 192.0.2.2",
            "LoadBalancer",
            "[192.0.2.1]",
        ),
        ("192.0.2.1", "ClusterIP", "[]"),
    ] {
        let message = format!("Addresses: {in_condition}. Ports: TCP/80.");
        let plain = service("a", 80, json!({"type": kind}));
        let cleared = with_cleared_addresses(with_condition(plain, "NodeAddresses", &message));
        let cleared = caravel_codec::from_value(&cleared).unwrap();
        let served = Vec::from_iter(caravel_net::balancer::addresses(&cleared));
        assert_eq!(format!("{served:?}"), expected);
    }
}

/// The Ingress proxy has ports 80 and 443. Each of these ports can be shared with the Service of
/// one Gateway.
#[tokio::test]
async fn one_gateway_shares_each_port_of_the_ingresses() {
    let gateway_with = |name: &str, extra_spec: Value| {
        let mut service = service(name, 80, extra_spec);
        service["metadata"]["annotations"] = json!({"gateway.caravel.io/shares-ports": "true"});
        service
    };
    let gateway = |name| gateway_with(name, json!({}));
    let requesting = |ip: &str| gateway_with("a", json!({"loadBalancerIP": ip}));
    let with_source_ranges =
        || gateway_with("a", json!({"loadBalancerSourceRanges": ["192.0.2.0/24"]}));
    // The Service already has these ports. Its node is no longer ready, so it is always written.
    let with_ports = |service: Value, ports: &str| {
        let message = format!("Addresses: 192.0.2.3. {ports}");
        with_status_address(
            with_condition(service, "NodeAddresses", &message),
            "192.0.2.3",
        )
    };
    let ingress = || {
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "ns", "name": "i"}, "spec": {"ingressClassName": "caravel"}})
    };
    // The ports in a Service's condition. Port 80 is either exclusive or shared, or both for a few
    // seconds during the change from exclusive to shared.
    let [exclusive, both, shared] = [
        "Ports: TCP/80.",
        "Shared: TCP/80. Ports: TCP/80.",
        "Shared: TCP/80.",
    ];
    let both_since = |seconds| written_seconds_ago(with_ports(gateway("a"), both), seconds);
    // A node of an older release cannot share ports.
    let mut old_node = node(4, "True", "");
    old_node["status"]["declaredFeatures"] = json!([]);
    let mut ingress_service =
        served_from_pool(service("caravel-ingress", 80, json!({})), "192.0.2.10");
    ingress_service["metadata"]["namespace"] = "kube-system".into();
    ingress_service["metadata"]["labels"] =
        json!({"app.kubernetes.io/managed-by": "ingress.caravel.io"});
    let three_ports = gateway_with(
        "a",
        json!({"ports": [{"port": 80}, {"port": 443}, {"port": 8443}]}),
    );
    // In this message, ports 80 and 443 are shared, and port 8443 is exclusive.
    let stored_message =
        include_str!("../../../../../tests/upgrade/gateway/shared-condition.txt").trim();
    let (_addresses, two_shared_one_exclusive) = stored_message.split_once(". ").unwrap();
    let no_ports = "";
    #[rustfmt::skip] // a table
    let cases = [
        // The columns are the pool, the objects, and the ports that each written Service gets.
        (NO_POOL, vec![gateway("a")], vec![exclusive]),
        (NO_POOL, vec![ingress(), three_ports], vec![two_shared_one_exclusive]),
        // Only one Service gets the port, and a Service that already has it comes first.
        (NO_POOL, vec![ingress(), gateway("a"), gateway("b")], vec![shared, no_ports]),
        (NO_POOL, vec![ingress(), gateway("a"), with_ports(gateway("b"), shared)], vec![no_ports, shared]),
        (NO_POOL, vec![ingress(), gateway("a"), with_ports(service("b", 80, json!({})), exclusive)], vec![no_ports, exclusive]),
        // A Gateway that requests a node's address cannot share.
        (NO_POOL, vec![ingress(), requesting("192.0.2.1")], vec![no_ports]),
        // The Gateway had the port before the first Ingress was created. The port becomes both,
        // is still both 0 seconds later, and is only shared 60 seconds later.
        (NO_POOL, vec![ingress(), with_ports(gateway("a"), exclusive)], vec![both]),
        (NO_POOL, vec![ingress(), both_since(0)], vec![both]),
        (NO_POOL, vec![ingress(), both_since(60)], vec![shared]),
        // A Gateway that cannot share keeps its exclusive port.
        (NO_POOL, vec![ingress(), with_ports(requesting("192.0.2.1"), exclusive)], vec![exclusive]),
        // The last Ingress has been deleted. While port 80 is shared, the proxy keeps 443 too.
        (NO_POOL, vec![with_ports(gateway("a"), shared), service("b", 443, json!({}))], vec![shared, no_ports]),
        // A Service with source ranges cannot share, but keeps an exclusive port.
        (NO_POOL, vec![ingress(), with_ports(with_source_ranges(), shared)], vec![no_ports]),
        (NO_POOL, vec![ingress(), with_ports(with_source_ranges(), exclusive)], vec![exclusive]),
        // The same holds while a node of an older release exists.
        (NO_POOL, vec![ingress(), old_node.clone(), gateway("a")], vec![no_ports]),
        (NO_POOL, vec![ingress(), old_node, with_ports(gateway("a"), exclusive)], vec![exclusive]),
        // The Gateway requests the pool address that the Ingresses have.
        (POOL, vec![ingress_service, requesting("192.0.2.10")], vec![shared]),
    ];
    for (row, (pool, objects, expected)) in cases.into_iter().enumerate() {
        let plan = plan(Some(pool), &objects).await;
        let ports = plan.actions.iter().filter_map(|action| {
            let Action::UpdateStatus { object, .. } = action else {
                return None;
            };
            // Take the part of the condition's message between the addresses and any warning.
            let message = &object
                .typed::<k8s_openapi::api::core::v1::Service>()?
                .status
                .as_ref()?
                .conditions
                .as_ref()?
                .first()?
                .message;
            message.split_once(". ")?.1.split("Warning").next()
        });
        assert_eq!(Vec::from_iter(ports), expected, "row {row}");
        // A port that is both exclusive and shared sets a timer, to end the exclusive use.
        assert_eq!(plan.again_at.is_some(), expected == [both], "row {row}");
    }
}
