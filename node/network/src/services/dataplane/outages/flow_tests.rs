//! Tests which TCP connections with an unreachable node are reset, and which show that the node is
//! alive after all.
//!
//! The unreachable node is named `two`, and its pods, in 10.42.2.0/24, are *lost*. A *flow* is
//! conntrack's entry for a connection, and a *sample* is one pass over all flows. The first sample
//! only records the flows' packet counters. Each later sample finds these:
//!
//! - A flow is *idle* if its lost pod has sent nothing since the previous sample.
//! - An idle flow is also *silent*, and may be reset, if no packet from any lost pod was seen since
//!   the first sample, or if the last one is at least 130 s old.
//! - The node is *alive* if packets evidently pass in both directions: a new flow has completed its
//!   handshake, or a flow got packets in five consecutive samples. Four are not enough, because a
//!   pod that receives nothing still retransmits.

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
use crate::services::{Catalog, NodeProperties};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns an open connection from `client` to the address `dialed`, which DNAT sent to `server`.
fn open_flow(client: &str, dialed: &str, server: &str) -> TcpFlow {
    let tuple = |source, destination| Tuple {
        source: (ip(source), 1).into(),
        destination: (ip(destination), 1).into(),
    };
    TcpFlow {
        original: tuple(client, dialed),
        reply: tuple(server, client),
        state: TcpState::Open,
        // Conntrack marks a flow as assured once its handshake is complete.
        is_assured: true,
        // The packets that the client and the server have sent.
        packets: [Some(1); 2],
    }
}

/// The pods on `two`: its pod CIDR, and one hostNetwork endpoint of the Service at 10.43.0.5.
fn lost_pods() -> LostPods {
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

/// Takes a sample at `time`, as if conntrack had exactly these flows.
fn take_sample(traffic: &mut Traffic, time: Duration, flows: &[TcpFlow]) -> Sample {
    let mut sample = Sample {
        time,
        ..Sample::default()
    };
    for flow in flows {
        traffic.visit(flow, &lost_pods(), &mut sample);
    }
    traffic.finish(["two".to_owned()].into_iter(), &mut sample);
    sample
}

#[test]
fn only_connections_with_a_lost_pod_have_a_survivor() {
    // Columns: the case, the client, the address that it connected to, the server after DNAT, and
    // the expected survivor, which is the end of the connection that is not lost.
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
        let flow = open_flow(client, dialed, server);
        let survivor = lost_pods()
            .lost_end_of(&flow)
            .map(|end| end.survivor(&flow).source.ip());
        assert_eq!(survivor, expected.map(ip), "{case}");
    }
}

#[test]
fn any_packet_prevents_resets_and_only_a_two_way_exchange_shows_the_node_alive() {
    // This flow is in every sample, and never gets a packet.
    let bystander = open_flow("10.42.1.9", "10.43.0.6", "10.42.2.9");
    let to_pod = open_flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let to_host_network = open_flow("10.42.1.2", "10.43.0.5", "192.0.2.2");
    let unanswered = TcpFlow {
        is_assured: false,
        ..to_pod
    };
    // Columns: the case, the flow, its history, the number of silent flows at the end (which may
    // include `bystander`), and whether the node is alive.
    //
    // The history has one character for each sample. A digit is the total of the packets from the
    // lost pod, so "1122" means one new packet in the third sample. `?` means that conntrack does
    // not count them, and `-` that the flow does not exist yet.
    //
    // All samples are taken at time zero, so a packet never becomes 130 s old.
    #[rustfmt::skip] // a table
    let cases = [
        ("silence", to_pod, "1111111", 2, false),
        // One new packet, in the third sample, prevents the reset of both flows.
        ("one packet", to_pod, "1122222", 0, false),
        // The counter rises in only four consecutive samples, and once more after a pause.
        ("retransmissions", to_pod, "12345556666666", 0, false),
        // The counter rises in five consecutive samples.
        ("a stream", to_pod, "123456", 0, true),
        ("a new handshake", to_pod, "--1", 0, true),
        ("a new flow without a handshake", unanswered, "--0", 1, false),
        // A flow without counters is never silent, so only `bystander` is.
        ("no counters", to_pod, "???", 1, false),
        // A hostNetwork pod's packets protect its own flow, but say nothing about other pods.
        ("a stream from the host's network", to_host_network, "123456", 1, false),
        ("a new handshake with the host's network", to_host_network, "--1", 1, false),
    ];
    for (case, flow, history, silent_flows, is_alive) in cases {
        let mut traffic = Traffic::default();
        let mut sample = Sample::default();
        for (index, symbol) in history.chars().enumerate() {
            let mut flows = vec![bystander];
            if symbol != '-' {
                // The client keeps sending, but only the lost pod's packets matter.
                let from_client = Some(index as u64);
                let from_server = symbol.to_digit(10).map(u64::from);
                let packets = [from_client, from_server];
                flows.push(TcpFlow { packets, ..flow });
            }
            sample = take_sample(&mut traffic, Duration::ZERO, &flows);
        }
        assert_eq!(sample.silent.len(), silent_flows, "{case}");
        assert_eq!(!sample.alive.is_empty(), is_alive, "{case}");

        // Once no node is unreachable any more, the earlier samples are forgotten.
        traffic.retain(&BTreeSet::new());
        sample = Sample::default();
        traffic.visit(&to_pod, &lost_pods(), &mut sample);
        assert!(
            sample.alive.is_empty() && sample.silent.is_empty(),
            "{case}"
        );
    }
}

#[test]
fn a_single_packet_prevents_resets_only_for_a_while() {
    let to_pod = open_flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let uncounted = TcpFlow {
        packets: [None; 2],
        ..open_flow("10.42.1.9", "10.43.0.6", "10.42.2.9")
    };
    let mut traffic = Traffic::default();
    // `received` is the total of the packets from the lost pod of `to_pod`.
    for (second, received, silent_flows, idle_flows) in [
        // The first sample only records the counters.
        (0, 1, 0, 0),
        // `to_pod` gets a packet, so only `uncounted` is idle.
        (1, 2, 0, 1),
        // The packet is 129 s old, so both flows are idle and neither is silent.
        (130, 2, 0, 2),
        // The packet is now 130 s old, so `to_pod` is silent. `uncounted` never becomes silent.
        (131, 2, 1, 2),
    ] {
        let packets = [Some(1), Some(received)];
        let flows = [TcpFlow { packets, ..to_pod }, uncounted];
        let sample = take_sample(&mut traffic, Duration::from_secs(second), &flows);
        assert_eq!(sample.silent.len(), silent_flows, "{second}");
        assert_eq!(sample.idle.len(), idle_flows, "{second}");
    }
}

#[test]
fn a_reused_port_says_nothing_about_the_lost_node() {
    let old = open_flow("10.42.1.2", "10.43.0.6", "10.42.2.2");
    let bystander = open_flow("10.42.1.9", "10.43.0.6", "10.42.2.2");
    let elsewhere = open_flow("10.42.1.2", "10.43.0.6", "10.42.3.2");
    let unanswered = TcpFlow {
        state: TcpState::Connecting,
        is_assured: false,
        ..old
    };
    // After the first sample, a new connection reuses the client port of `old`. Its counter must
    // not be mistaken for packets from `two`, so `bystander` must stay silent.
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
            sample = take_sample(&mut traffic, Duration::ZERO, &[bystander, reused]);
        }
        assert_eq!(sample.silent.len(), 1);
        assert!(sample.alive.is_empty());
    }
}

#[test]
fn a_connection_is_kept_if_its_service_has_no_other_endpoint() {
    let machine = NodeProperties {
        unreachable_nodes: Arc::new(["two".to_owned()].into()),
        ..machine()
    };
    let mut catalog = Catalog::default();
    let service_a = service("a", json!({"clusterIPs": ["10.43.0.5"]}));
    catalog.replace_services(vec![Arc::new(from_value(service_a).unwrap())]);
    // `near` is a pod on this node, and `far` is a pod on the unreachable node.
    let [near, far] = ["10.42.1.2", "10.42.2.2"];
    // The arguments are the client, the address that it dialed, and the server.
    let through_a = open_flow(near, "10.43.0.5", far);
    let direct = open_flow(near, far, far);
    let inbound = open_flow(far, near, near);
    // Columns: the endpoints of the Service `a`, those of a headless one, the flow, and whether the
    // flow is kept rather than reset.
    #[rustfmt::skip] // a table
    let cases = [
        // A reset helps only if the client can reconnect to another endpoint. Through a cluster IP,
        // that must be a reachable endpoint of the same Service.
        (&[far][..], &[][..], through_a, true),
        (&[far, "10.42.2.3"], &[], through_a, true),
        (&[far, near], &[], through_a, false),
        (&[far, near], &[far], through_a, false),
        // A direct connection names no Service, so it is kept if any Service has only `far`.
        (&[far, near], &[far], direct, true),
        (&[], &[far, near], direct, false),
        (&[], &[], direct, false),
        // The client `far` cannot reach any pod on this node. So a reset helps only if the Service
        // has an endpoint that is not on this node, even one on the unreachable node.
        (&[near, "10.42.1.3"], &[], inbound, true),
        (&[near, far], &[], inbound, false),
    ];
    for (endpoints_of_a, endpoints_of_headless, flow, is_kept) in cases {
        let slices = [
            slice("a", endpoints_of_a),
            slice("headless", endpoints_of_headless),
        ]
        .map(|json| Arc::new(from_value(json).unwrap()));
        let servers = [flow.reply.source.ip()].into();
        let last_endpoints = LastEndpoints::new(&servers, &slices, &catalog, &machine);
        assert_eq!(
            last_endpoints.contains(&flow),
            is_kept,
            "{endpoints_of_a:?} {endpoints_of_headless:?}"
        );
    }
}
