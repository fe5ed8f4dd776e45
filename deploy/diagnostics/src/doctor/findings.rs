//! Derives the findings of `caravel doctor` from the facts that were gathered about the servers and
//! nodes. A *finding* is a problem with its remedy. This module does no I/O.
//!
//! The servers are the members of a Raft cluster. A *stock* kubelet is the upstream one, on a node
//! that does not run Caravel.

use super::facts::{Facts, NodeFacts, Server};
use super::machines::node_remedies;
use crate::certificate::{Span, display_name};
use caravel_rpc::cluster::v1::Alarm;
use caravel_rpc::cluster::v1::alarm::Kind;
use caravel_rpc::cluster::v1::member::Role;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// A certificate is overdue for renewal if it has less than `RENEWAL_MARGIN_SECONDS` left, and less
/// than 1/`LIFETIME_DIVISOR` of its lifetime.
const RENEWAL_MARGIN_SECONDS: i64 = 30 * 86_400;
const LIFETIME_DIVISOR: i64 = 5;
/// The tolerated skew of a server's clock.
const MAX_SKEW_MS: i64 = 1_000;
/// The tolerated skew of a node, in milliseconds. A node's time is read from its Lease. It is known
/// only to a second, and a Lease renewal may take ten seconds to arrive.
const MAX_NODE_AHEAD_MS: i64 = MAX_SKEW_MS + 1_000;
const MAX_NODE_BEHIND_MS: i64 = MAX_SKEW_MS + 10_000;
const MAX_SNAPSHOT_AGE_SECONDS: u64 = 2 * 86_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Problem,
    /// Something is wrong or late, but may be intended. It does not change the exit code.
    Warning,
    Notice,
}

#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A machine-readable identifier, such as `no-quorum`.
    pub code: &'static str,
    /// The server, node or object that the finding is about. Empty for the whole cluster.
    pub subject: String,
    pub message: String,
    pub remedy: String,
}

/// Returns the findings by severity, and within a severity in the order of the checks below.
pub fn findings(facts: &Facts) -> Vec<Finding> {
    let mut found = Findings(Vec::new());
    quorum(facts, &mut found);
    servers(facts, &mut found);
    clocks(facts, &mut found);
    versions(facts, &mut found);
    nodes(facts, &mut found);
    certificates(facts, &mut found);
    backups(facts, &mut found);
    for (name, remedy) in &facts.unmet_requirements {
        found.problem(
            "machine",
            name,
            format!("this machine lacks {name}"),
            remedy.clone(),
        );
    }
    found.0.sort_by_key(|finding| finding.severity);
    found.0
}

struct Findings(Vec<Finding>);

impl Findings {
    fn problem(
        &mut self,
        code: &'static str,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.add(Severity::Problem, code, subject, message, remedy);
    }

    fn add(
        &mut self,
        severity: Severity,
        code: &'static str,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.0.push(Finding {
            severity,
            code,
            subject: subject.into(),
            message: message.into(),
            remedy: remedy.into(),
        });
    }
}

fn quorum(facts: &Facts, found: &mut Findings) {
    if let Err(why) = &facts.members {
        let (message, remedy) = if why.has_code(tonic::Code::PermissionDenied) {
            (
                "doctor needs an administrator's kubeconfig",
                "run it as root on a server, or pass --kubeconfig",
            )
        } else if why.has_code(tonic::Code::Unauthenticated) {
            (
                "the server rejected the kubeconfig's credentials",
                "check the user of the kubeconfig's context, or run doctor as root on a server",
            )
        } else {
            (
                "cannot list the cluster's servers",
                "check the address in the kubeconfig, and `systemctl status caravel-server` (caravel for `caravel up`) on the servers. A server that has just started opens its port only when it has a quorum: start the others, and check their clocks. Its log says what it is waiting for",
            )
        };
        found.problem("no-server", "", format!("{message}: {why}"), remedy);
        return;
    }
    let (reachable, voters) = count_voters(facts);
    let leaders: BTreeSet<u64> = facts
        .servers
        .iter()
        .filter_map(|server| Some(server.health.as_ref().ok()?.leader))
        .filter(|leader| *leader != 0)
        .collect();
    let needed = voters / 2 + 1;
    if reachable < needed {
        found.problem(
            "no-quorum",
            "",
            format!("{reachable} of {voters} voters are reachable, and a quorum needs {needed}: all writes fail"),
            "start the unreachable servers. If their disks are lost, stop a remaining server and run `caravel server --cluster-reset` on it",
        );
    } else if leaders.is_empty() {
        found.problem(
            "no-leader",
            "",
            "a majority of the servers is reachable, but there is no leader",
            "the servers cannot reach each other: open the peer port (2380) between them",
        );
    } else if leaders.len() > 1 {
        let all: Vec<String> = leaders.iter().map(u64::to_string).collect();
        found.problem(
            "leaders-differ",
            "",
            format!("the servers follow different leaders ({}): one of them has missed an election, or is partitioned", all.join(", ")),
            "run doctor again in a few seconds. If this persists, check that the peer port (2380) is open between all servers",
        );
    }
    if voters == 1 && reachable == 1 {
        found.add(
            Severity::Notice,
            "one-server",
            "",
            "the cluster has one server, so the API is unavailable while that machine is down",
            "for high availability, add two servers with `caravel member add`",
        );
    }
}

/// Returns the number of voters that respond, and the total number of voters.
fn count_voters(facts: &Facts) -> (usize, usize) {
    let all = facts.servers.iter();
    let voters = all.filter(|server| server.member.role() == Role::Voter);
    let reachable = voters
        .clone()
        .filter(|server| server.health.is_ok() && successor(facts, server).is_none());
    (reachable.count(), voters.count())
}

/// Returns the ID of the member that replaced `server`, if the machine lost its disk and joined
/// again. The replacement is a member with the same URL and a higher ID, since IDs only grow.
fn successor(facts: &Facts, server: &Server) -> Option<u64> {
    let later = facts.servers.iter().map(|other| &other.member);
    later
        .filter(|other| other.api_url == server.member.api_url && other.id > server.member.id)
        .map(|other| other.id)
        .max()
}

const START_SERVER_REMEDY: &str = "run `systemctl start caravel-server` on that machine (caravel for `caravel up`; in a lab: `caravel lab start`). If its address has changed, correct or remove advertise-address in its config.yaml and restart it";

fn servers(facts: &Facts, found: &mut Findings) {
    let unreachable = unreachable_servers(facts, found);
    alarms(facts, &unreachable, found);
}

/// Reports the servers that were replaced or do not respond, and returns their IDs.
fn unreachable_servers(facts: &Facts, found: &mut Findings) -> BTreeSet<u64> {
    let named = |server: &Server| format!("server {} ({})", server.member.id, server.member.name);
    let (reachable, all) = count_voters(facts);
    let has_quorum = reachable > all / 2;
    let mut unreachable = BTreeSet::new();
    for server in &facts.servers {
        if let Some(new_id) = successor(facts, server) {
            unreachable.insert(server.member.id);
            let voter_note = match server.member.role() {
                Role::Voter => ", and counts as an unreachable voter",
                _ => "",
            };
            found.problem(
                "server-replaced",
                &server.member.name,
                format!(
                    "{} was replaced: its machine joined again as server {new_id}. The old ID is still a member{voter_note}",
                    named(server)
                ),
                format!("`caravel member remove {}`", server.member.id),
            );
        } else if let Err(why) = &server.health {
            unreachable.insert(server.member.id);
            found.problem(
                "server-down",
                &server.member.name,
                format!(
                    "{} does not respond at {}: {why}",
                    named(server),
                    server.member.api_url
                ),
                if has_quorum {
                    format!(
                        "{START_SERVER_REMEDY}. If it is permanently lost, run `caravel member remove {}` and add a new server",
                        server.member.id
                    )
                } else {
                    START_SERVER_REMEDY.to_owned()
                },
            );
        }
    }
    unreachable
}

/// Returns the alarms by their kind and the ID of the server that they are about.
fn current_alarms(facts: &Facts) -> BTreeMap<(i32, u64), Alarm> {
    // Several servers report the same alarm, so alarms are deduplicated. A server in an old Raft
    // term, such as a partitioned leader, has an outdated view of the other servers, so only its
    // alarms about itself count.
    let mut alarms = BTreeMap::new();
    let healths = || facts.servers.iter().flat_map(|server| &server.health);
    let newest = healths().map(|health| health.term).max();
    for health in healths() {
        let is_reliable = |alarm: &&Alarm| alarm.member == health.id || Some(health.term) == newest;
        for alarm in health.alarms.iter().filter(is_reliable) {
            alarms
                .entry((alarm.kind, alarm.member))
                .or_insert_with(|| alarm.clone());
        }
    }
    alarms
}

/// Reports the servers' alarms. The servers in `unreachable` were already reported.
fn alarms(facts: &Facts, unreachable: &BTreeSet<u64>, found: &mut Findings) {
    for ((_, member), alarm) in current_alarms(facts) {
        let subject = match member {
            // The ID 0 stands for the whole cluster.
            0 => String::new(),
            member => facts
                .servers
                .iter()
                .find(|server| server.member.id == member)
                .map_or_else(|| member.to_string(), |server| server.member.name.clone()),
        };
        let (severity, code, remedy) = match alarm.kind() {
            // `quorum` and `unreachable_servers` have reported these two in more detail.
            Kind::NoQuorum => continue,
            Kind::MemberSilent if unreachable.contains(&member) => continue,
            Kind::MemberSilent => (
                Severity::Problem,
                "server-silent",
                "it is reachable from here, but not from the leader: open the peer port (2380) between the servers",
            ),
            Kind::MemberLags => (
                Severity::Problem,
                "server-lags",
                "it is catching up, or its disk or network is too slow: check again in a minute",
            ),
            Kind::MemberWithoutVote => (
                Severity::Problem,
                "server-without-vote",
                "it becomes a voter when it has caught up; `caravel member promote` promotes it now",
            ),
            Kind::StoreStopped => (
                Severity::Problem,
                "store-stopped",
                "check its log for a disk error, and restart it. If it does not start, join it again as a new server",
            ),
            Kind::DiskSlow => (
                Severity::Problem,
                "disk-slow",
                "every write waits for this disk: move the server's data to a faster disk that nothing else uses heavily",
            ),
            Kind::DiskHung => (
                Severity::Problem,
                "disk-hung",
                "check the disk of --server-data-dir and the kernel's log. If the cluster has a quorum without this server, stop it meanwhile",
            ),
            Kind::MemberDistant => (
                Severity::Notice,
                "server-distant",
                "the cluster works, but requests wait for a majority: keep most servers close together. If the leader is the distant one, run `caravel member transfer-leadership`",
            ),
            Kind::DiskNearlyFull => (
                Severity::Problem,
                "disk-nearly-full",
                "free up space on the file system of --server-data-dir: writes are refused when it is full",
            ),
            Kind::RotationWaits => (
                Severity::Problem,
                "rotation-waits",
                "start that server, or remove it (`caravel member remove`): the key is used once all servers have it",
            ),
            Kind::EvenVoters => (
                Severity::Notice,
                "even-voters",
                "add a server with `caravel member add`",
            ),
            Kind::Unspecified => (Severity::Problem, "alarm", "see the server's journal"),
        };
        found.add(severity, code, subject, alarm.message, remedy);
    }
}

pub(super) const SET_CLOCK_REMEDY: &str = "synchronize its clock with NTP (systemd-timesyncd or chrony); certificates, tokens and leases depend on it";

fn clocks(facts: &Facts, found: &mut Findings) {
    for server in &facts.servers {
        let Some((ahead, uncertainty)) = server.skew else {
            continue;
        };
        if ahead.abs() - uncertainty > MAX_SKEW_MS {
            found.problem(
                "clock-skew",
                &server.member.name,
                format!(
                    "the clock of server {} is {} this machine's",
                    server.member.name,
                    describe_skew(ahead)
                ),
                SET_CLOCK_REMEDY,
            );
        }
    }
    for node in facts.nodes.iter().flatten() {
        let Some(ahead) = node.ahead_ms else {
            continue;
        };
        if !(-MAX_NODE_BEHIND_MS..=MAX_NODE_AHEAD_MS).contains(&ahead) {
            found.problem(
                "clock-skew",
                &node.name,
                format!(
                    "the clock of node {} is {} the servers'",
                    node.name,
                    describe_skew(ahead)
                ),
                SET_CLOCK_REMEDY,
            );
        }
    }
}

/// Describes a clock skew, such as `3.0 s ahead of` or `2 days behind`.
pub(super) fn describe_skew(ahead_ms: i64) -> String {
    let seconds = ahead_ms.abs() as f64 / 1000.0;
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    match seconds {
        ..3600.0 => format!("{seconds:.1} s {direction}"),
        ..172_800.0 => format!("{:.1} hours {direction}", seconds / 3600.0),
        _ => format!("{:.0} days {direction}", seconds / 86_400.0),
    }
}

fn is_ready(node: &NodeFacts) -> bool {
    node.ready
        .as_ref()
        .is_some_and(|(status, ..)| status == "True")
}

fn versions(facts: &Facts, found: &mut Findings) {
    let releases: BTreeSet<&str> = facts
        .servers
        .iter()
        .filter_map(|server| Some(server.health.as_ref().ok()?.version.as_str()))
        .collect();
    if releases.len() > 1 {
        found.problem(
            "version-skew",
            "",
            format!("the servers run different releases: {}", list(&releases)),
            "upgrade all servers to the same release; new storage formats are enabled once every server supports them",
        );
    }
    let kubelets: BTreeSet<&str> = facts
        .nodes
        .iter()
        .flatten()
        .filter(|node| node.is_caravel)
        .map(|node| node.version.as_str())
        .collect();
    if kubelets.len() > 1 {
        found.add(
            Severity::Notice,
            "version-skew",
            "",
            format!("the nodes run different releases: {}", list(&kubelets)),
            "upgrade all nodes to the servers' release",
        );
    }
}

fn list(all: &BTreeSet<&str>) -> String {
    all.iter().copied().collect::<Vec<_>>().join(", ")
}

fn nodes(facts: &Facts, found: &mut Findings) {
    let nodes = match &facts.nodes {
        Ok(nodes) => nodes,
        Err(why) => {
            if facts.members.is_ok() {
                found.problem(
                    "nodes-unknown",
                    "",
                    format!("the nodes cannot be listed: {why}"),
                    "fix the servers first",
                );
            }
            return;
        }
    };
    for node in nodes {
        if !is_ready(node) {
            let (status, reason, message) = node.ready.clone().unwrap_or_default();
            let state = match status.as_str() {
                "Unknown" => "does not send heartbeats",
                _ => "is not ready",
            };
            found.problem(
                "node-not-ready",
                &node.name,
                format!("node {} {state}: {reason} {message}", node.name),
                if node.is_caravel {
                    node_remedies::not_ready(&status, &message)
                } else {
                    node_remedies::stock_not_ready(&status, &message)
                },
            );
        }
        for pressure in &node.pressures {
            let remedy = node_remedies::pressure(pressure, node.is_caravel);
            found.problem(
                "node-pressure",
                &node.name,
                format!("node {} reports {pressure}", node.name),
                remedy,
            );
        }
    }
}

fn certificates(facts: &Facts, found: &mut Findings) {
    let in_kubeconfig = facts.certificates.iter().map(|(whose, validity)| {
        (
            whose.clone(),
            validity,
            "get a new kubeconfig in the same way as this one. An administrator issues a user's with `caravel kubeconfig --user NAME --group GROUP`",
        )
    });
    let servers = facts
        .servers
        .iter()
        .filter(|server| server.health.is_ok())
        .map(|server| {
            let whose = format!("server {}", server.member.name);
            (
                whose,
                &server.certificate,
                "servers renew their certificates automatically: check its clock. If it runs a release before 0.4.0, restart it",
            )
        });
    let nodes = facts.nodes.iter().flatten().filter(|node| is_ready(node));
    // Skip a stock kubelet whose certificate could not be read, because the finding
    // `node-unreachable` covers it.
    let nodes = nodes.filter(|node| node.is_caravel || node.certificate.is_ok());
    let nodes = nodes.map(|node| {
        let remedy = if node.is_caravel {
            "nodes renew their certificates automatically: check its log, and restart it"
        } else {
            "a stock kubelet's renewal needs your approval: see `kubectl get csr`, and run `kubectl certificate approve NAME`"
        };
        (format!("node {}", node.name), &node.certificate, remedy)
    });
    for (whose, validity, remedy) in in_kubeconfig.chain(servers).chain(nodes) {
        let name = display_name(&whose);
        match validity {
            Ok(validity) if is_overdue(validity, facts.now) => {
                let days = (validity.until - facts.now).div_euclid(86_400);
                let expiry = match days < 0 {
                    true => "has expired".to_owned(),
                    false => format!("expires in {days} days"),
                };
                found.problem(
                    "certificate-ends",
                    &whose,
                    format!("the certificate of {name} {expiry}"),
                    remedy,
                );
            }
            Ok(_) => {}
            Err(why) => found.problem(
                "certificate-unseen",
                &whose,
                format!("the certificate of {name} cannot be checked: {why}"),
                "check that its daemon is running and that its port is reachable from here. If both are true, restart it",
            ),
        }
    }
}

fn is_overdue(validity: &Span, now: i64) -> bool {
    let left = validity.until - now;
    left < RENEWAL_MARGIN_SECONDS && left < (validity.until - validity.from) / LIFETIME_DIVISOR
}

fn backups(facts: &Facts, found: &mut Findings) {
    let mut healths = facts
        .servers
        .iter()
        .filter_map(|server| server.health.as_ref().ok());
    let Some(health) = healths.next() else { return };
    let now = u64::try_from(facts.now).unwrap_or(0);
    let message = match &health.last_snapshot {
        None => {
            "no snapshot of the cluster's datastore has been saved since it was created or restored"
                .to_owned()
        }
        Some(saved) if now.saturating_sub(saved.created) > MAX_SNAPSHOT_AGE_SECONDS => format!(
            "the newest snapshot of the cluster's datastore is {} days old",
            now.saturating_sub(saved.created) / 86_400
        ),
        Some(_) => return,
    };
    found.add(
        Severity::Notice,
        "no-backup",
        "",
        message,
        "run `caravel snapshot save FILE`, and store the file and the encryption keys on another machine. Servers also save one every --snapshot-interval",
    );
}

#[cfg(test)]
pub(super) mod tests;
