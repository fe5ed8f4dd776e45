//! Tests the answers of the cluster's DNS zone for each form of name.

use serde_json::{Value, from_value, json};

use super::*;

fn zone() -> Zone {
    let service = |namespace: &str, name: &str, spec: Value| -> Service {
        from_value(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}))
            .unwrap()
    };
    let slice = |service: &str, ports: Value, endpoints: Value| -> EndpointSlice {
        let labels = json!({"kubernetes.io/service-name": service});
        let metadata = json!({"namespace": "ns", "labels": labels});
        from_value(json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints})).unwrap()
    };
    #[rustfmt::skip] // a table
    let services = [
        service("ns", "web", json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]})),
        service("ns", "db", json!({"clusterIP": "None"})),
        service("ns", "bare", json!({"clusterIP": "None"})),
        service("ns", "six", json!({"clusterIP": "None"})),
        service("ns", "ext", json!({"type": "ExternalName", "externalName": "example.org."})),
        service("ns", "numeric", json!({"type": "ExternalName", "externalName": "192.0.2.1"})),
        service("kube-system", "kube-dns", json!({"clusterIP": "10.43.0.10"})),
    ];
    #[rustfmt::skip] // a table
    let slices = [
        slice("db", json!([{"name": "sql", "port": 5432}]), json!([{"addresses": ["10.42.1.3"], "hostname": "db-0"},
            {"addresses": ["10.42.1.5"], "conditions": {"ready": false}}])),
        slice("db", json!([{"name": "sql", "port": 5433}]), json!([{"addresses": ["10.42.1.4"]}])),
        slice("web", json!([{"name": "http", "port": 8080}]), json!([{"addresses": ["10.42.2.2"], "hostname": "web-0"},
            {"addresses": ["10.42.2.3"]}, {"addresses": ["10.43.0.10"]}, {"addresses": ["10.42.1.3"]}])),
        slice("six", json!([{"port": 80}]), json!([{"addresses": ["2001:db8::"]}, {"addresses": ["::2:1"]}])),
        slice("ext", json!([]), json!([{"addresses": ["10.42.3.2"], "hostname": "left"}])),
    ];
    Zone::build("c", &services, &slices)
}

fn show(answer: Answer) -> String {
    let Answer::Found(data) = answer else {
        return format!("{answer:?}");
    };
    let texts = data.into_iter().map(|value| match value {
        Data::A(ip) => ip.to_string(),
        Data::Aaaa(ip) => ip.to_string(),
        Data::Cname(text) | Data::Ns(text) | Data::Ptr(text) | Data::Txt(text) => text,
        Data::Soa => "SOA".to_owned(),
        Data::Srv { port, target } => format!("{target}:{port}"),
    });
    Vec::from_iter(texts).join(" ")
}

#[test]
fn each_form_of_name_gets_its_answer() {
    use QueryType::*;
    // The cluster domain is `c`. `NoName` is NXDOMAIN. `NoData` means that the name exists but has
    // no record of that type. `NotOurs` means that the query is forwarded.
    #[rustfmt::skip] // a table
    let cases = [
        ("web.ns.svc.c", A, "10.43.0.5"),
        ("web.ns.svc.c", Aaaa, "NoData"),
        ("web.other.svc.c", A, "NoName"),
        ("none.ns.svc.c", A, "NoName"),
        ("web-0.web.ns.svc.c", A, "10.42.2.2"),
        ("10-42-2-3.web.ns.svc.c", A, "10.42.2.3"),
        // An endpoint with a hostname has no name that is made from its address.
        ("10-42-2-2.web.ns.svc.c", A, "NoName"),
        ("web-0.web.ns.svc.c", Srv, "web-0.web.ns.svc.c:8080"),
        ("db.ns.svc.c", A, "10.42.1.3 10.42.1.4"),
        // This headless Service has no endpoints.
        ("bare.ns.svc.c", A, "NoName"),
        ("db-0.db.ns.svc.c", A, "10.42.1.3"),
        ("10-42-1-4.db.ns.svc.c", A, "10.42.1.4"),
        // This endpoint is not ready.
        ("10-42-1-5.db.ns.svc.c", A, "NoName"),
        ("_http._tcp.web.ns.svc.c", Srv, "web.ns.svc.c:80"),
        ("_http._tcp.web.ns.svc.c", A, "10.43.0.5"),
        ("_http._udp.web.ns.svc.c", Srv, "NoName"),
        ("x._http._tcp.web.ns.svc.c", Srv, "NoName"),
        ("_sql._tcp.db.ns.svc.c", Srv, "10-42-1-4.db.ns.svc.c:5433 db-0.db.ns.svc.c:5432"),
        // A label cannot begin or end with a hyphen, so a zero is added.
        ("six.ns.svc.c", Srv, "0--2-1.six.ns.svc.c:80 2001-db8--0.six.ns.svc.c:80"),
        ("2001-db8--0.six.ns.svc.c", Aaaa, "2001:db8::"),
        ("ext.ns.svc.c", A, "example.org"),
        // The endpoints of an ExternalName Service are ignored.
        ("left.ext.ns.svc.c", A, "NoName"),
        // An IP address is not a valid target of an alias.
        ("numeric.ns.svc.c", A, "NoName"),
        ("10-42-7-7.ns.pod.c", A, "10.42.7.7"),
        ("nonsense.ns.pod.c", A, "NoName"),
        ("other.pod.c", A, "NoData"),
        ("ns.svc.c", A, "NoData"),
        ("other.svc.c", A, "NoName"),
        ("c", A, "NoData"),
        ("c", Soa, "SOA"),
        ("c", Ns, "kube-dns.kube-system.svc.c"),
        // This is the nameserver in the zone's SOA record.
        ("ns.dns.c", A, "10.43.0.10"),
        ("dns.c", A, "NoName"),
        ("dns-version.c", Txt, "1.1.0"),
        ("5.0.43.10.in-addr.arpa", Ptr, "web.ns.svc.c"),
        ("10.0.43.10.in-addr.arpa", Ptr, "kube-dns.kube-system.svc.c"),
        ("3.1.42.10.in-addr.arpa", Ptr, "db-0.db.ns.svc.c"),
        ("2.2.42.10.in-addr.arpa", Ptr, "web-0.web.ns.svc.c"),
        ("9.9.9.9.in-addr.arpa", Ptr, "NotOurs"),
        ("www.example.org", A, "NotOurs"),
        ("notc", A, "NotOurs"),
    ];
    let zone = zone();
    for (name, query_type, expected) in cases {
        assert_eq!(
            show(zone.answer(name, query_type)),
            expected,
            "{name} {query_type:?}"
        );
    }
}

#[test]
fn an_answer_has_no_more_targets_than_a_response_can_hold() {
    let metadata =
        json!({"namespace": "ns", "name": "big", "labels": {"kubernetes.io/service-name": "big"}});
    let service: Service =
        from_value(json!({"metadata": metadata, "spec": {"clusterIP": "None"}})).unwrap();
    let ports = Vec::from_iter((1..=100).map(|port| json!({"port": port})));
    let endpoints =
        Vec::from_iter((1..=100).map(|host| json!({"addresses": [format!("10.42.0.{host}")]})));
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
    let slice: EndpointSlice = from_value(slice).unwrap();
    let answer = Zone::build("c", [&service], [&slice]).answer("big.ns.svc.c", QueryType::Srv);
    assert!(matches!(answer, Answer::Found(records) if records.len() == MAX_TARGETS));
}
