//! Tests the findings of `caravel doctor` for unhealthy clusters. The servers are Raft members, and
//! an *alarm* is a problem that a server reports about a member. A `Span` is a certificate's period
//! of validity, and a node's `ahead_ms` is how far its clock is ahead of the servers'.

use super::*;
use crate::doctor::facts::MembersError;
use caravel_rpc::cluster::v1::{Alarm, HealthResponse, Member, SavedSnapshot};

const NOW: i64 = 1_800_000_000;
const YEAR: i64 = 365 * 86_400;

fn valid_certificate() -> Result<Span, String> {
    Ok(Span {
        from: NOW - 86_400,
        until: NOW + YEAR - 86_400,
    })
}

fn server(id: u64) -> Server {
    let (clock_offset_ms, margin_of_error_ms) = (3, 5);
    Server {
        member: Member {
            id,
            name: format!("s{id}"),
            role: Role::Voter.into(),
            api_url: format!("https://192.0.2.{id}:6443"),
            ..Member::default()
        },
        health: Ok(HealthResponse {
            id,
            leader: 1,
            version: "1".into(),
            last_snapshot: Some(SavedSnapshot {
                created: NOW as u64 - 60,
                ..SavedSnapshot::default()
            }),
            ..HealthResponse::default()
        }),
        skew: Some((clock_offset_ms, margin_of_error_ms)),
        certificate: valid_certificate(),
    }
}

pub(in crate::doctor) fn node(name: &str) -> NodeFacts {
    NodeFacts {
        name: name.into(),
        address: None,
        ready: Some(("True".into(), "KubeletReady".into(), String::new())),
        pressures: vec![],
        version: "v1".into(),
        is_caravel: true,
        uses_cni: false,
        ahead_ms: Some(700),
        certificate: valid_certificate(),
    }
}

pub(in crate::doctor) fn healthy() -> Facts {
    Facts {
        now: NOW,
        members: Ok(vec![]),
        servers: vec![server(1), server(2), server(3)],
        nodes: Ok(vec![node("a"), node("b")]),
        certificates: vec![("user admin".into(), valid_certificate())],
        unmet_requirements: vec![],
    }
}

fn alarm(kind: Kind, member: u64) -> Alarm {
    Alarm {
        kind: kind.into(),
        member,
        message: format!("{kind:?}"),
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn each_problem_is_reported_once() {
    type InjectFault = fn(&mut Facts);
    // Columns: the case, its change to a healthy cluster, and the codes of the expected findings. A
    // server's `skew` is its clock's offset and the margin of error, in milliseconds.
    let cases: &[(&str, InjectFault, &[&str])] = &[
        ("healthy", |_| {}, &[]),
        (
            "a partitioned leader does not know of the new leader",
            |facts| {
                let terms = [1, 2, 2];
                for (server, term) in facts.servers.iter_mut().zip(terms) {
                    server.health.as_mut().unwrap().term = term;
                }
                let cut_off = facts.servers[0].health.as_mut().unwrap();
                cut_off.alarms = vec![alarm(Kind::MemberSilent, 2), alarm(Kind::MemberSilent, 3)];
                let leader = facts.servers[1].health.as_mut().unwrap();
                leader.alarms = vec![alarm(Kind::MemberSilent, 1)];
            },
            &["server-silent"],
        ),
        (
            "no server responds",
            |facts| facts.members = Err(MembersError::TimedOut),
            &["no-server"],
        ),
        (
            "one server is down, and the others have an alarm about it",
            |facts| {
                facts.servers[1].health = Err("refused".into());
                facts.servers[1].certificate = Err("refused".into());
                for at in [0, 2] {
                    let health = facts.servers[at].health.as_mut().unwrap();
                    health.alarms = vec![alarm(Kind::MemberSilent, 2)];
                }
            },
            &["server-down"],
        ),
        (
            "a server lost its disk and rejoined with a new ID, and the old ID is still a member",
            |facts| {
                let mut rejoined = server(4);
                rejoined.member.api_url = facts.servers[2].member.api_url.clone();
                facts.servers.push(rejoined);
                // Members 3 and 4 have the same URL, so the new server responds for both.
                for at in [0, 2, 3] {
                    let health = facts.servers[at].health.as_mut().unwrap();
                    health.alarms = vec![alarm(Kind::MemberSilent, 3)];
                }
            },
            &["server-replaced"],
        ),
        (
            "one server rejoined and another is down, so only two of four voters respond",
            |facts| {
                let mut rejoined = server(4);
                rejoined.member.api_url = facts.servers[2].member.api_url.clone();
                facts.servers.push(rejoined);
                facts.servers[1].health = Err("refused".into());
                facts.servers[1].certificate = Err("refused".into());
            },
            &["no-quorum", "server-down", "server-replaced"],
        ),
        (
            "two of three servers are down",
            |facts| {
                for at in [1, 2] {
                    facts.servers[at].health = Err("refused".into());
                }
                facts.servers[0].health.as_mut().unwrap().leader = 0;
                facts.servers[0].health.as_mut().unwrap().alarms = vec![alarm(Kind::NoQuorum, 0)];
                facts.nodes = Err("503".into());
            },
            &["no-quorum", "server-down", "server-down", "nodes-unknown"],
        ),
        (
            "the servers cannot reach each other",
            |facts| {
                for server in &mut facts.servers {
                    server.health.as_mut().unwrap().leader = 0;
                }
            },
            &["no-leader"],
        ),
        (
            "all disks are slow, one is nearly full, and all servers report a lagging member",
            |facts| {
                for server in &mut facts.servers {
                    server.health.as_mut().unwrap().alarms = vec![
                        alarm(Kind::MemberLags, 3),
                        alarm(Kind::DiskSlow, server.member.id),
                    ];
                }
                facts.servers[0]
                    .health
                    .as_mut()
                    .unwrap()
                    .alarms
                    .push(alarm(Kind::DiskNearlyFull, 1));
            },
            &[
                "server-lags",
                "disk-slow",
                "disk-slow",
                "disk-slow",
                "disk-nearly-full",
            ],
        ),
        (
            "a server's clock is wrong",
            |facts| facts.servers[2].skew = Some((-3_600_000, 20)),
            &["clock-skew"],
        ),
        (
            "a slow response is not clock skew",
            |facts| facts.servers[2].skew = Some((1_500, 800)),
            &[],
        ),
        (
            "the nodes' clocks are wrong",
            |facts| {
                let nodes = facts.nodes.as_mut().unwrap();
                nodes[0].ahead_ms = Some(30_000);
                nodes[1].ahead_ms = Some(-3_600_000);
            },
            &["clock-skew", "clock-skew"],
        ),
        (
            "a Lease renewal that was delayed by an election is not clock skew",
            |facts| facts.nodes.as_mut().unwrap()[0].ahead_ms = Some(-9_000),
            &[],
        ),
        (
            "one node sends no heartbeats, and another has disk pressure",
            |facts| {
                let nodes = facts.nodes.as_mut().unwrap();
                nodes[0].ready =
                    Some(("Unknown".into(), "NodeStatusUnknown".into(), String::new()));
                nodes[0].certificate = Err("refused".into());
                nodes[1].pressures = vec!["DiskPressure".into()];
            },
            &["node-not-ready", "node-pressure"],
        ),
        (
            "certificates expire soon",
            |facts| {
                let expiring = || {
                    Ok(Span {
                        from: NOW - YEAR,
                        until: NOW + 86_400,
                    })
                };
                facts.certificates[0].1 = expiring();
                facts.servers[0].certificate = expiring();
                facts.nodes.as_mut().unwrap()[0].certificate = expiring();
                // This short-lived certificate has half of its lifetime left, so it is not overdue.
                facts.nodes.as_mut().unwrap()[1].certificate = Ok(Span {
                    from: NOW - 3_600,
                    until: NOW + 3_600,
                });
            },
            &["certificate-ends", "certificate-ends", "certificate-ends"],
        ),
        (
            "a server's certificate is from an unknown CA",
            |facts| facts.servers[1].certificate = Err("UnknownIssuer".into()),
            &["certificate-unseen"],
        ),
        (
            "the servers run different releases",
            |facts| facts.servers[1].health.as_mut().unwrap().version = "2".into(),
            &["version-skew"],
        ),
        (
            "this machine lacks a requirement",
            |facts| facts.unmet_requirements = vec![("nft".into(), "install it".into())],
            &["machine"],
        ),
        (
            "there is only one server, and no snapshot",
            |facts| {
                facts.servers.truncate(1);
                facts.servers[0].health.as_mut().unwrap().last_snapshot = None;
            },
            &["one-server", "no-backup"],
        ),
    ];
    for (name, inject_fault, expected) in cases {
        let mut facts = healthy();
        inject_fault(&mut facts);
        let found = findings(&facts);
        let codes: Vec<&str> = found.iter().map(|finding| finding.code).collect();
        assert_eq!(&codes, expected, "{name}: {found:#?}");
        assert!(
            found.iter().all(|finding| !finding.remedy.is_empty()),
            "{name}"
        );
    }
}

#[test]
fn a_user_without_permission_is_not_told_to_restart_servers() {
    let mut facts = healthy();
    let refusal = MembersError::Refused(tonic::Status::permission_denied("forbidden"));
    facts.members = Err(refusal);
    let found = findings(&facts);
    assert_eq!(found[0].code, "no-server");
    assert!(found[0].message.contains("administrator's kubeconfig"));
    assert!(!found[0].remedy.contains("systemctl"));
}

#[test]
fn rejected_credentials_are_not_blamed_on_the_servers() {
    let mut facts = healthy();
    let refusal = MembersError::Refused(tonic::Status::unauthenticated("Unauthorized"));
    facts.members = Err(refusal);
    assert!(findings(&facts)[0].message.contains("credentials"));
}

#[test]
fn the_message_for_a_missing_snapshot_names_the_datastore() {
    let mut facts = healthy();
    facts.servers[0].health.as_mut().unwrap().last_snapshot = None;
    assert!(findings(&facts)[0].message.contains("cluster's datastore"));
}

#[test]
fn the_remedy_for_a_stopped_server_also_names_the_unit_of_caravel_up() {
    let mut facts = healthy();
    facts.servers[1].health = Err("refused".into());
    assert!(findings(&facts)[0].remedy.contains("`caravel up`"));
}

#[test]
fn a_refused_connection_is_not_blamed_on_the_ca() {
    let mut facts = healthy();
    facts.nodes.as_mut().unwrap()[0].certificate = Err("refused".into());
    assert_eq!(
        findings(&facts)[0].message,
        "the certificate of node a cannot be checked: refused"
    );
}

#[test]
fn a_single_server_cannot_transfer_its_leadership() {
    let mut facts = healthy();
    assert_eq!(facts.replaceable_leader(), Some("s1"));
    facts.servers.truncate(1);
    assert_eq!(facts.replaceable_leader(), None);
}

#[test]
fn a_ca_is_called_ca_in_the_message_but_authority_in_the_subject_field() {
    let mut facts = healthy();
    facts.certificates = vec![("the cluster's authority".into(), Err("damaged".into()))];
    let found = findings(&facts);
    assert!(found[0].message.contains("of the cluster's CA"));
    assert_eq!(found[0].subject, "the cluster's authority");
}

#[test]
fn a_user_with_an_expired_certificate_is_not_sent_to_the_administrators_kubeconfig() {
    let mut facts = healthy();
    let expired = Span {
        from: NOW - YEAR,
        until: NOW - 1,
    };
    facts.certificates = vec![("user joe".into(), Ok(expired))];
    let found = findings(&facts);
    assert!(found[0].remedy.contains("caravel kubeconfig --user"));
    assert!(!found[0].remedy.contains("/etc/caravel"));
}

#[test]
fn the_remedies_for_an_upstream_kubelet_name_the_kubelet() {
    let mut facts = healthy();
    let stock = |name, ready: &str| NodeFacts {
        is_caravel: false,
        version: "v1.34.3".into(),
        ready: Some((ready.into(), String::new(), String::new())),
        certificate: Ok(Span {
            from: NOW - YEAR,
            until: NOW,
        }),
        ..node(name)
    };
    facts.nodes = Ok(vec![node("a"), stock("b", "True"), stock("c", "Unknown")]);
    let found = findings(&facts);
    let codes = Vec::from_iter(found.iter().map(|finding| finding.code));
    assert_eq!(codes, ["node-not-ready", "certificate-ends"]);
    assert!(
        found
            .iter()
            .all(|finding| finding.remedy.contains("kubelet"))
    );
}
