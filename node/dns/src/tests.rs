//! Tests the resolver from query to response, with upstream nameservers on loopback.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use crate::hosts::Hosts;
use crate::metrics::Metrics;
use crate::resolver::{Progress, Resolver};
use crate::{Settings, Transport, View, Zone};

/// Builds a resolver with some Services, nodes and static hosts. `stub` is the nameserver of the
/// stub domain `corp`.
fn resolver(nameservers: &[SocketAddr], stub: Option<SocketAddr>) -> Resolver {
    let service = |name: &str, spec: Value| {
        serde_json::from_value(json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec}))
            .unwrap()
    };
    let alias = |name, to: &str| service(name, json!({"type": "ExternalName", "externalName": to}));
    let services = [
        service(
            "web",
            json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80}]}),
        ),
        service("many", json!({"clusterIP": "None"})),
        alias("first", "web.ns.svc.cluster.local"),
        alias("second", "first.ns.svc.cluster.local."),
        alias("out", "example.test"),
        alias("loop", "loop.ns.svc.cluster.local"),
        alias("dangling", "none.ns.svc.cluster.local"),
    ];
    let endpoints = (0..100).map(|host| json!({"addresses": [format!("10.42.0.{host}")]}));
    let slice = json!({"metadata": {"namespace": "ns", "labels": {"kubernetes.io/service-name": "many"}},
        "addressType": "IPv4", "endpoints": Vec::from_iter(endpoints)});
    let slices = [serde_json::from_value(slice).unwrap()];
    let data = [
        ("hosts".to_owned(), "192.0.2.9 nas.home".to_owned()),
        (
            "stubDomains".to_owned(),
            json!({"corp": Vec::from_iter(stub.map(|address| address.to_string()))}).to_string(),
        ),
    ];
    let mut nodes = Hosts::default();
    nodes.add("node-1", [192, 0, 2, 11].into());
    nodes.add("node-2", [10, 42, 0, 7].into());
    let mut view = View::new("cluster.local");
    view.zone = Some(Arc::new(Zone::build("cluster.local", &services, &slices)));
    view.settings = Arc::new(Settings::parse(&data.into()));
    view.nodes = Arc::new(nodes);
    let resolver = Resolver::new(view, Metrics::new().unwrap());
    resolver.set_nameservers(nameservers.to_vec());
    resolver
}

async fn ask(resolver: &Resolver, name: &str, kind: RecordType, transport: Transport) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(
        Name::from_ascii(format!("{name}.")).unwrap(),
        kind,
    ));
    let response = match resolver.begin(&query.to_vec().unwrap(), [10, 42, 0, 2].into(), transport)
    {
        Progress::Ignored => panic!("no response for {name}"),
        Progress::Answered(response) => response,
        Progress::Waiting(waiting) => resolver.finish(waiting).await,
    };
    assert!(transport == Transport::Tcp || response.len() <= 512);
    let response = Message::from_vec(&response).unwrap();
    assert_eq!(response.metadata.id, query.metadata.id);
    response
}

/// Queries by UDP, and returns the response code and the records' data, without the Services'
/// domain suffix.
async fn show(resolver: &Resolver, name: &str, kind: RecordType) -> String {
    let response = ask(resolver, name, kind, Transport::Udp).await;
    let records = response.answers.iter().chain(&response.additionals);
    let data: String = records.map(|record| format!(" {}", record.data)).collect();
    format!("{:?}{data}", response.metadata.response_code).replace(".ns.svc.cluster.local.", "")
}

/// The argument of `Nameserver::serve` that refuses every query.
const REFUSE: Option<u8> = None;

struct Nameserver {
    socket: UdpSocket,
    queries: AtomicUsize,
}

impl Nameserver {
    async fn new() -> Self {
        Self {
            socket: UdpSocket::bind("127.0.0.1:0").await.unwrap(),
            queries: AtomicUsize::new(0),
        }
    }

    fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    /// Answers every name with 192.0.2.`host`, or refuses if `host` is `None`. Before each
    /// response, it sends a stray response to a different question.
    async fn serve(&self, host: Option<u8>) {
        let mut buffer = [0; 512];
        loop {
            let (length, client) = self.socket.recv_from(&mut buffer).await.unwrap();
            self.queries.fetch_add(1, SeqCst);
            let mut response = Message::from_vec(&buffer[..length])
                .unwrap()
                .into_response();
            let mut stray = response.clone();
            stray.queries[0].name = Name::from_ascii("other.test.").unwrap();
            let name = response.queries[0].name.clone();
            match host {
                Some(host) => response.answers.push(Record::from_rdata(
                    name,
                    60,
                    RData::A(A::new(192, 0, 2, host)),
                )),
                None => response.metadata.response_code = ResponseCode::Refused,
            }
            for message in [stray, response] {
                self.socket
                    .send_to(&message.to_vec().unwrap(), client)
                    .await
                    .unwrap();
            }
        }
    }
}

#[tokio::test]
async fn each_name_is_answered_by_its_source() {
    use RecordType::{A, AAAA, CNAME, PTR, SRV};
    let refusing = Nameserver::new().await;
    let general = Nameserver::new().await;
    let stub = Nameserver::new().await;
    let resolver = resolver(
        &[refusing.address(), general.address()],
        Some(stub.address()),
    );
    // The first upstream nameserver refuses every query, so external names get 192.0.2.1 from
    // `general`. Names in the stub domain `corp` get 192.0.2.2 from `stub`. An expected value is
    // the response code, followed by each CNAME target and then the address.
    let checks = async {
        for (name, kind, expected) in [
            ("WEB.ns.svc.cluster.local", A, "NoError 10.43.0.5"),
            (
                "_http._tcp.web.ns.svc.cluster.local",
                SRV,
                "NoError 0 100 80 web 10.43.0.5",
            ),
            (
                "second.ns.svc.cluster.local",
                A,
                "NoError first web 10.43.0.5",
            ),
            // The CNAME chain is returned although `web` has no IPv6 address.
            ("second.ns.svc.cluster.local", AAAA, "NoError first web"),
            ("second.ns.svc.cluster.local", CNAME, "NoError first"),
            (
                "out.ns.svc.cluster.local",
                A,
                "NoError example.test. 192.0.2.1",
            ),
            ("loop.ns.svc.cluster.local", A, "ServFail"),
            ("dangling.ns.svc.cluster.local", A, "NXDomain none"),
            ("node-1", A, "NoError 192.0.2.11"),
            ("node-1", AAAA, "NoError"),
            ("11.2.0.192.in-addr.arpa", PTR, "NoError node-1."),
            // This address is also an endpoint of `many`, but the node's name wins.
            ("7.0.42.10.in-addr.arpa", PTR, "NoError node-2."),
            ("nas.home", A, "NoError 192.0.2.9"),
            ("db.corp", A, "NoError 192.0.2.2"),
            ("Example.test", A, "NoError 192.0.2.1"),
        ] {
            assert_eq!(show(&resolver, name, kind).await, expected, "{name} {kind}");
        }
        // Concurrent equal queries share one upstream query.
        let equal = (0..20).map(|_| show(&resolver, "new.test", A));
        futures::future::join_all(equal).await;
    };
    tokio::select! {
        () = checks => {}
        _ = async { tokio::join!(refusing.serve(REFUSE), general.serve(Some(1)), stub.serve(Some(2))) } => {}
    }
    assert_eq!(
        general.queries.load(SeqCst),
        2,
        "one query for example.test, whose second lookup is cached, and one for new.test"
    );
    let text =
        String::from_utf8(resolver.metrics.text(|kind| resolver.cached(kind)).unwrap()).unwrap();
    for series in [
        r#"coredns_cache_hits_total{server="dns://:53",type="success",view="",zones="."} 1"#,
        r#"coredns_cache_entries{server="dns://:53",type="success",view="",zones="."} 3"#,
        r#"coredns_dns_requests_total{family="1",proto="udp",server="dns://:53",type="SRV",view="",zone="."} 1"#,
    ] {
        assert!(text.contains(series), "{series} in {text}");
    }
}

#[tokio::test]
async fn an_unresponsive_nameserver_is_tried_last_until_it_responds() {
    let silent = Nameserver::new().await;
    let second = Nameserver::new().await;
    let both = [silent.address(), second.address()];
    let resolver = resolver(&both, None);
    // Waits until `address` is the first nameserver that the resolver would try.
    let until_first = async |address| {
        let mut ticks = tokio::time::interval(std::time::Duration::from_millis(20));
        while resolver.forwarder.order(&both)[0].1 != address {
            ticks.tick().await;
        }
    };
    // Nothing serves `silent` yet, so the query falls back to `second`. The health checks then
    // move `silent` to the end, and move it back once it is served.
    let scenario = async {
        assert_eq!(
            show(&resolver, "a.test", RecordType::A).await,
            "NoError 192.0.2.2"
        );
        until_first(second.address()).await;
        tokio::select! {
            () = silent.serve(Some(1)) => {}
            () = until_first(silent.address()) => {}
        }
    };
    tokio::select! {
        done = tokio::time::timeout(std::time::Duration::from_secs(60), scenario) => done.unwrap(),
        () = second.serve(Some(2)) => {}
        () = resolver.forwarder.check_health() => {}
    }
}

#[tokio::test]
async fn addresses_rotate_and_fit_their_transport() {
    let resolver = resolver(&[], None);
    let name = "many.ns.svc.cluster.local";
    // The Service's 100 addresses do not fit into a datagram, but they fit into a TCP response.
    let mut firsts = BTreeSet::new();
    for _ in 0..20 {
        let response = ask(&resolver, name, RecordType::A, Transport::Udp).await;
        assert!(response.metadata.truncation);
        firsts.insert(response.answers[0].data.to_string());
    }
    assert!(firsts.len() > 1);
    let over_tcp = ask(&resolver, name, RecordType::A, Transport::Tcp).await;
    assert_eq!(
        (over_tcp.answers.len(), over_tcp.metadata.truncation),
        (100, false)
    );
}

#[tokio::test]
async fn cluster_names_get_servfail_until_the_services_have_been_listed() {
    let resolver = Resolver::new(View::new("cluster.local"), Metrics::new().unwrap());
    assert_eq!(
        show(&resolver, "a.ns.svc.cluster.local", RecordType::A).await,
        "ServFail"
    );
}

#[tokio::test]
async fn a_lost_datagram_is_sent_again() {
    let only = Nameserver::new().await;
    let resolver = resolver(&[only.address()], None);
    // The nameserver discards the first query, and answers the repeated one.
    let lossy = async {
        only.socket.recv(&mut [0; 512]).await.unwrap();
        only.serve(Some(1)).await;
    };
    tokio::select! {
        shown = show(&resolver, "a.test", RecordType::A) => assert_eq!(shown, "NoError 192.0.2.1"),
        () = lossy => {}
    }
}

#[tokio::test]
async fn an_answer_is_not_cached_if_the_nameservers_changed_during_its_query() {
    let old = Nameserver::new().await;
    let new = Nameserver::new().await;
    let resolver = resolver(&[old.address()], None);
    // The nameservers change after the first query has arrived at `old`, and before its response.
    let change_and_serve = async {
        old.socket.peek_from(&mut [0; 512]).await.unwrap();
        resolver.set_nameservers(vec![new.address()]);
        tokio::join!(old.serve(Some(1)), new.serve(Some(2)));
    };
    let checks = async {
        for expected in ["NoError 192.0.2.1", "NoError 192.0.2.2"] {
            assert_eq!(show(&resolver, "a.test", RecordType::A).await, expected);
        }
    };
    tokio::select! {
        () = checks => {}
        () = change_and_serve => {}
    }
    // The answer of `new` is cached as usual.
    assert_eq!(resolver.cached("success"), 1);
}
