//! Tests which TCP connections with an unreachable node are reset, and which show that the node is
//! alive after all.
//!
//! - A connection's *lost* end is on the unreachable node, which is named `two`. The other end is
//!   the *survivor*.
//! - A *flow* is conntrack's entry for a connection. Its `packets` are the numbers that the client
//!   and the server have sent.
//! - A *sample* is one pass over all flows: `Traffic::visit` for each, and then `Traffic::finish`.
//! - A connection is *idle* if its lost end has sent nothing since the previous sample. It is
//!   *silent*, and may be reset, if no pod on the unreachable node has sent a packet for 130 s.
//!   Packets from before the first sample do not count.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{from_value, json};

use super::last_endpoints::LastEndpoints;
use super::lost::{LostEnd, LostPods};
use super::traffic::{Sample, Traffic};
use crate::services::dataplane::conntrack::{TcpFlow, TcpState, Tuple};
use crate::services::tests::{machine, service, slice};
use crate::services::{Catalog, Machine};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn flow(client: &str, dialed: &str, server: &str) -> TcpFlow {
    let tuple = |source, destination| Tuple {
        source: (ip(source), 1).into(),
        destination: (ip(destination), 1).into(),
    };
    TcpFlow {
        original: tuple(client, dialed),
        reply: tuple(server, client),
        state: TcpState::Open,
        is_assured: true,
        packets: [Some(1); 2],
    }
}

/// The pods on `two`: its pod CIDR, and one hostNetwork endpoint of the Service at 10.43.0.5.
fn lost() -> LostPods {
    let host_network = LostEnd {
        node: "two".into(),
        is_server: true,
        shows_pod_network_works: false,
    };
    LostPods {
        ranges: vec![("10.42.2.0/24".parse().unwrap(), "two".into())],
        endpoints: [((ip("10.43.0.5"), ip("192.0.2.2")), host_network)].into(),
    }
}

#[test]
fn only_connections_with_a_lost_pod_have_a_survivor() {
    // Columns: the case, the client, the address that it connected to, the server after DNAT, and
    // the expected survivor.
    #[rustfmt::skip] // a table
    let cases = [
        ("through a Service", "10.42.1.2", "10.43.0.6", "10.42.2.2", Some("10.42.1.2")),
        ("from the lost pod", "10.42.2.2", "10.42.1.3", "10.42.1.3", Some("10.42.1.3")),
        ("an endpoint on a reachable node", "10.42.1.2", "10.43.0.5", "10.42.3.2", None),
        ("a hostNetwork endpoint", "10.42.1.2", "10.43.0.5", "192.0.2.2", Some("10.42.1.2")),
        ("listed only by another Service", "10.42.1.2", "10.43.0.6", "192.0.2.2", None),
        ("between the machines", "192.0.2.1", "192.0.2.2", "192.0.2.2", None),
    ];
    for (case, client, dialed, server, expected) in cases {
        let flow = flow(client, dialed, server);
        let survivor = lost().end(&flow).map(|end| end.survivor(&flow).source.ip());
        assert_eq!(survivor, expected.map(ip), "{case}");
    }
}

#[test]
fn any_packet_prevents_resets_and_only_a_two_way_exchange_shows_the_node_alive() {
    let idle = flow("10.42.1.9", "10.43.0.6", "10.42.2.9");
    let pod = flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let host = flow("10.42.1.2", "10.43.0.5", "192.0.2.2");
    let unanswered = TcpFlow {
        is_assured: false,
        ..pod
    };
    // Columns: the case, the flow, its samples, the number of silent flows at the end, and whether
    // the node is alive. The silent flows may include `idle`, a second flow that never gets a
    // packet. Each character of the samples is one sample: the server's packets so far, `?` without
    // counters, or `-` while the flow does not exist.
    #[rustfmt::skip] // a table
    let cases = [
        ("silence", pod, "1111111", 2, false),
        ("one packet", pod, "1122222", 0, false),
        ("retransmissions", pod, "12345556666666", 0, false),
        ("a stream", pod, "123456", 0, true),
        ("a new handshake", pod, "--1", 0, true),
        ("a new flow without a handshake", unanswered, "--0", 1, false),
        ("no counters", pod, "???", 1, false),
        ("a stream from the host's network", host, "123456", 1, false),
        ("a new handshake with the host's network", host, "--1", 1, false),
    ];
    for (case, flow, samples, silent, is_alive) in cases {
        let mut traffic = Traffic::default();
        let mut sample = Sample::default();
        for (sent, received) in (0..).zip(samples.chars()) {
            sample = Sample::default();
            traffic.visit(&idle, &lost(), &mut sample);
            if received != '-' {
                let packets = [Some(sent), received.to_digit(10).map(u64::from)];
                traffic.visit(&TcpFlow { packets, ..flow }, &lost(), &mut sample);
            }
            traffic.finish(["two".to_owned()].into_iter(), &mut sample);
        }
        let found = (sample.silent.len(), !sample.alive.is_empty());
        assert_eq!(found, (silent, is_alive), "{case}");

        // Once no node is unreachable any more, the earlier samples are forgotten.
        traffic.retain(&BTreeSet::new());
        sample = Sample::default();
        traffic.visit(&pod, &lost(), &mut sample);
        assert!(
            sample.alive.is_empty() && sample.silent.is_empty(),
            "{case}"
        );
    }
}

#[test]
fn a_single_packet_prevents_resets_only_for_a_while() {
    let pod = flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let uncounted = TcpFlow {
        packets: [None; 2],
        ..flow("10.42.1.9", "10.43.0.6", "10.42.2.9")
    };
    let mut traffic = Traffic::default();
    // Columns: the time in seconds, the server's packets so far, and the numbers of silent and of
    // idle flows.
    for (second, received, expected) in [
        (0, 1, (0, 0)),
        (1, 2, (0, 1)),
        (130, 2, (0, 2)),
        (131, 2, (1, 2)),
    ] {
        let mut sample = Sample {
            time: Duration::from_secs(second),
            ..Sample::default()
        };
        let packets = [Some(1), Some(received)];
        traffic.visit(&TcpFlow { packets, ..pod }, &lost(), &mut sample);
        traffic.visit(&uncounted, &lost(), &mut sample);
        traffic.finish(["two".to_owned()].into_iter(), &mut sample);
        assert_eq!(
            (sample.silent.len(), sample.idle.len()),
            expected,
            "{second}"
        );
    }
}

#[test]
fn a_reused_port_says_nothing_about_the_lost_node() {
    let old = flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let idle = flow("10.42.1.9", "10.43.0.6", "10.42.2.2");
    let elsewhere = flow("10.42.1.2", "10.43.0.6", "10.42.3.2");
    let unanswered = TcpFlow {
        state: TcpState::Connecting,
        is_assured: false,
        ..old
    };
    // After the first sample, a new connection reuses the client port of `old`.
    for (new, received_per_sample) in [(elsewhere, 2), (unanswered, 0)] {
        let mut traffic = Traffic::default();
        let mut sample = Sample::default();
        for index in 0..9 {
            let packets = [Some(index), Some(index * received_per_sample)];
            let reused = if index == 0 {
                old
            } else {
                TcpFlow { packets, ..new }
            };
            sample = Sample::default();
            traffic.visit(&idle, &lost(), &mut sample);
            traffic.visit(&reused, &lost(), &mut sample);
            traffic.finish(["two".to_owned()].into_iter(), &mut sample);
        }
        assert_eq!((sample.silent.len(), sample.alive.len()), (1, 0));
    }
}

#[test]
fn a_connection_is_kept_if_its_service_has_no_other_endpoint() {
    let machine = Machine {
        unreachable_nodes: Arc::new(["two".to_owned()].into()),
        ..machine()
    };
    let mut catalog = Catalog::default();
    let service = service("a", json!({"clusterIPs": ["10.43.0.5"]}));
    catalog.replace_services(vec![Arc::new(from_value(service).unwrap())]);
    // `near` is a pod on this node, and `far` is a pod on the unreachable node.
    let [near, far] = ["10.42.1.2", "10.42.2.2"];
    let through_a = flow(near, "10.43.0.5", far);
    let direct = flow(near, far, far);
    let inbound = flow(far, near, near);
    // Columns: the endpoints of the Service `a`, those of a headless one, the flow, and whether it is kept.
    #[rustfmt::skip] // a table
    let cases = [
        (&[far][..], &[][..], through_a, true),
        (&[far, "10.42.2.3"], &[], through_a, true),
        (&[far, near], &[], through_a, false),
        (&[far, near], &[far], through_a, false),
        (&[far, near], &[far], direct, true),
        (&[], &[far, near], direct, false),
        (&[], &[], direct, false),
        (&[near, "10.42.1.3"], &[], inbound, true),
        (&[near, far], &[], inbound, false),
    ];
    for (endpoints_of_a, endpoints_of_headless, flow, is_kept) in cases {
        let slices = [
            slice("a", endpoints_of_a),
            slice("headless", endpoints_of_headless),
        ]
        .map(|slice| Arc::new(from_value(slice).unwrap()));
        let servers = [flow.reply.source.ip()].into();
        let last = LastEndpoints::new(&servers, &slices, &catalog, &machine);
        assert_eq!(
            last.contains(&flow),
            is_kept,
            "{endpoints_of_a:?} {endpoints_of_headless:?}"
        );
    }
}
