//! Checks the servers before an upgrade. [`observe`] collects [`Facts`] about them, and
//! [`report_server_problems`] judges those facts.

use super::release::Version;
use super::report::Report;
use super::report::Severity::{Blocker, Warning};
use crate::member;
use caravel_client::{Config, describe, grpc};
use caravel_rpc::cluster::v1::alarm::Kind;
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::{
    CaStatusRequest, HealthRequest, HealthResponse, MembersRequest, SealingRequest,
};
use caravel_store::Level;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(15);
/// The leader counts as in contact with a member that it has heard from within this time.
const MAX_SILENCE_MS: u64 = 3000;
const RECENT_BACKUP_HOURS: u64 = 24;
const MAX_SKEW_DAYS: u64 = 30;
/// The start of 2025 in Unix time. An earlier time means that a server's clock was never set. Such
/// a server takes the time from the other servers when it starts, so its clock does not count as
/// skewed.
const EARLIEST_VALID_TIME: u64 = 1_735_689_600;
/// The subject of a finding that is not about one server.
const CLUSTER: &str = "cluster";

#[derive(Debug, Default)]
pub struct Facts {
    /// Each server's name and health response.
    servers: Vec<(String, Result<HealthResponse, String>)>,
    /// Names of the servers that the leader is in contact with.
    in_contact: BTreeSet<String>,
    /// Whether the key for encryption at rest is being rotated.
    rotates_key: bool,
    rotates_ca: bool,
    /// Whether the servers lack an RPC that this binary has, which reveals an older build.
    pub lacks_rpcs: bool,
}

impl Facts {
    fn healths(&self) -> impl Iterator<Item = &HealthResponse> {
        self.servers
            .iter()
            .filter_map(|(_, health)| health.as_ref().ok())
    }

    pub fn versions(&self) -> impl Iterator<Item = Version> {
        self.healths()
            .filter_map(|health| Version::parse(&health.version))
    }

    /// The time on each server's clock, in Unix seconds.
    fn clocks(&self) -> impl Iterator<Item = u64> {
        self.healths().map(|health| health.unix_ms / 1000)
    }
}

async fn call<T>(
    rpc: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> anyhow::Result<T> {
    let response = tokio::time::timeout(TIMEOUT, rpc).await?;
    Ok(response
        .map_err(|status| member::refused(&status))?
        .into_inner())
}

pub async fn observe(config: &Config) -> anyhow::Result<Facts> {
    let mut client = ClusterClient::new(grpc::channel(config).await?);
    let members = call(client.members(MembersRequest {})).await?;
    let connected_health = call(client.health(HealthRequest {})).await?;
    let mut in_contact = BTreeSet::new();
    for member in &members.members {
        let was_heard_recently = member.silent_ms.is_some_and(|ms| ms < MAX_SILENCE_MS);
        if member.id == members.leader || was_heard_recently {
            in_contact.insert(member.name.clone());
        }
    }
    // Request each current server's health at its own URL. The connected one has responded already.
    let current_members = members
        .members
        .into_iter()
        .filter(member::is_voter_or_learner);
    let health_requests = current_members.map(async |member| {
        if member.id == connected_health.id {
            return (member.name, Ok(connected_health.clone()));
        }
        let config = Config {
            servers: vec![member.api_url],
            ..config.clone()
        };
        let health = async {
            let mut client = ClusterClient::new(grpc::channel(&config).await?);
            call(client.health(HealthRequest {})).await
        };
        (member.name, health.await.map_err(|error| describe(&error)))
    });
    let servers = join_all(health_requests).await;
    // Check for a rotation of the encryption key (the RPC `sealing`) or of the CA. An error counts
    // as none: an old release has no such rotation, and other failures show in the servers' health.
    let encryption_keys = call(client.sealing(SealingRequest {})).await;
    let rotates_key = encryption_keys.is_ok_and(|keys| {
        let is_distributing_next_key = keys.next > 0;
        let is_reencrypting = keys.members.iter().any(|member| member.resealing);
        is_distributing_next_key || is_reencrypting
    });
    let (mut rotates_ca, mut lacks_rpcs) = (false, false);
    match tokio::time::timeout(TIMEOUT, client.ca_status(CaStatusRequest {})).await {
        Ok(Ok(response)) => rotates_ca = !response.get_ref().previous_ca.is_empty(),
        Ok(Err(status)) => lacks_rpcs = status.code() == tonic::Code::Unimplemented,
        Err(_timed_out) => {}
    }
    Ok(Facts {
        servers,
        in_contact,
        rotates_key,
        rotates_ca,
        lacks_rpcs,
    })
}

/// Checks each server, and then the whole cluster.
pub fn report_server_problems(facts: &Facts, report: &mut Report) {
    check_each_server(facts, report);
    check_datastore_level(facts, report);
    check_alarms(facts, report);
    check_voters_and_versions(facts, report);
    check_clocks(facts, report);
    check_backups(facts, report);
    check_rotations(facts, report);
}

fn check_each_server(facts: &Facts, report: &mut Report) {
    for (name, health) in &facts.servers {
        let subject = format!("server {name}");
        match health {
            // The leader reaches this server, so it counts for the quorum, and does not block.
            Err(why) if facts.in_contact.contains(name) => {
                let why =
                    format!("it is in the quorum, but its version cannot be read from here: {why}");
                report.add(Warning, "server-unreachable", subject, why);
            }
            Err(why) => {
                let why = format!("start or remove it before you restart another server: {why}");
                report.add(Blocker, "server-unreachable", subject, why);
            }
            Ok(health) => {
                // The report counts the servers that run each version.
                *report.servers.entry(health.version.clone()).or_default() += 1;
                if Version::parse(&health.version).is_some_and(|version| version > Version::own()) {
                    let why = format!("it runs the newer release {}", health.version);
                    report.add(Blocker, "downgrade", subject, why);
                }
            }
        }
    }
}

/// The datastore's *level* is the version of its log entry formats. It rises once all servers
/// support a higher one, and is never lowered.
fn check_datastore_level(facts: &Facts, report: &mut Report) {
    let reported = facts.healths().map(|health| health.level).max();
    // Releases without levels report 0, which stands for the first level.
    let level = Level::from_reported(reported.unwrap_or(0));
    if level > Level::HIGHEST {
        let highest = Level::HIGHEST;
        let why =
            format!("the datastore is of level {level}, and this binary reads up to {highest}");
        report.add(Blocker, "datastore-level", CLUSTER, why);
    } else if level < Level::HIGHEST {
        let why = "once all servers are upgraded, the datastore switches to a format that the running release cannot read";
        report.add(Warning, "datastore-level", CLUSTER, why);
    }
}

fn check_alarms(facts: &Facts, report: &mut Report) {
    // Several servers may report the same alarm, which is listed once.
    let mut seen = BTreeSet::new();
    for alarm in facts.healths().flat_map(|health| &health.alarms) {
        let is_new = seen.insert((alarm.kind, alarm.member));
        if !is_new {
            continue;
        }
        let severity = match alarm.kind() {
            Kind::StoreStopped | Kind::NoQuorum | Kind::MemberSilent | Kind::MemberLags => Blocker,
            _ => Warning,
        };
        report.add(severity, "alarm", CLUSTER, &alarm.message);
    }
}

fn check_voters_and_versions(facts: &Facts, report: &mut Report) {
    if facts.healths().any(|health| health.voters < 3) {
        let why = "with fewer than three voters, the API is down while a server restarts; pods keep running";
        report.add(Warning, "api-downtime", CLUSTER, why);
    }
    if facts.versions().min() != facts.versions().max() {
        let why = "the servers run different releases";
        report.add(Warning, "mixed-versions", CLUSTER, why);
    }
}

fn check_clocks(facts: &Facts, report: &mut Report) {
    let valid_clocks = facts
        .clocks()
        .filter(|seconds| *seconds >= EARLIEST_VALID_TIME);
    let (Some(earliest), Some(latest)) = (valid_clocks.min(), facts.clocks().max()) else {
        return;
    };
    if latest - earliest > MAX_SKEW_DAYS * 86_400 {
        let why = format!(
            "the servers' clocks differ by more than {MAX_SKEW_DAYS} days, so one may not rejoin after a restart: `caravel doctor` names it"
        );
        report.add(Blocker, "clock-skew", CLUSTER, why);
    }
}

/// A backup is a saved snapshot of the datastore.
fn check_backups(facts: &Facts, report: &mut Report) {
    // The latest of the servers' clocks serves as the current time.
    let now = facts.clocks().max();
    let snapshots = facts
        .healths()
        .filter_map(|health| health.last_snapshot.as_ref());
    let last_saved = snapshots.map(|snapshot| snapshot.created).max();
    let has_recent_backup = match (now, last_saved) {
        (Some(now), Some(saved)) => now.saturating_sub(saved) <= RECENT_BACKUP_HOURS * 3600,
        _ => false,
    };
    if !has_recent_backup {
        let why = format!(
            "no snapshot was saved in the last {RECENT_BACKUP_HOURS} hours: run `caravel snapshot save` with the running release"
        );
        report.add(Warning, "no-recent-backup", CLUSTER, why);
    }
}

fn check_rotations(facts: &Facts, report: &mut Report) {
    if facts.rotates_key {
        let why = "an encryption key is being rotated: wait until `caravel certificate keys` shows one key";
        report.add(Warning, "key-rotation", CLUSTER, why);
    }
    if facts.rotates_ca {
        let why = "the CA is being rotated: finish that first, unless it waits for nodes of an older release";
        report.add(Warning, "ca-rotation", CLUSTER, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_rpc::cluster::v1::{Alarm, SavedSnapshot};

    const BLOCKS: bool = true;
    const PASSES: bool = false;

    #[test]
    fn a_clock_skew_of_months_blocks_the_upgrade_but_an_unset_clock_does_not() {
        let (today, day) = (EARLIEST_VALID_TIME + 100 * 86_400, 86_400);
        // The first server's clock shows `today`, and the second server's shows `other`.
        for (other, blocked) in [
            (today + day, PASSES),
            (today + 200 * day, BLOCKS),
            // This clock was never set, and shows 2 January 1970.
            (day, PASSES),
        ] {
            let server = |seconds: u64| {
                let health = HealthResponse {
                    unix_ms: seconds * 1000,
                    ..HealthResponse::default()
                };
                (String::new(), Ok(health))
            };
            let facts = Facts {
                servers: [today, other].map(server).into(),
                ..Facts::default()
            };
            let mut report = Report::default();
            report_server_problems(&facts, &mut report);
            assert_eq!(report.is_blocked(), blocked, "{other}");
        }
    }

    #[test]
    fn only_some_findings_block_an_upgrade() {
        fn alarm(kind: Kind) -> Vec<Alarm> {
            vec![Alarm {
                kind: kind.into(),
                ..Alarm::default()
            }]
        }
        // A change to a healthy server, the codes of the expected findings, and whether they block
        // the upgrade.
        type Case = (fn(&mut HealthResponse), &'static [&'static str], bool);
        #[rustfmt::skip] // a table
        let cases: [Case; 8] = [
            (|_| (), &[], PASSES),
            (|health| health.version = "99.0.0".into(), &["downgrade"], BLOCKS),
            (|health| health.level += 1, &["datastore-level"], BLOCKS),
            (|health| health.level = 0, &["datastore-level"], PASSES),
            (|health| health.alarms = alarm(Kind::NoQuorum), &["alarm"], BLOCKS),
            (|health| health.alarms = alarm(Kind::DiskSlow), &["alarm"], PASSES),
            (|health| health.voters = 1, &["api-downtime"], PASSES),
            // The last snapshot was saved at time 0, which is now 25 hours ago.
            (|health| health.unix_ms = 25 * 3_600_000, &["no-recent-backup"], PASSES),
        ];
        for (change, codes, blocked) in cases {
            let mut health = HealthResponse {
                version: "0.1.0".into(),
                level: Level::HIGHEST.0,
                voters: 3,
                last_snapshot: Some(SavedSnapshot::default()),
                ..HealthResponse::default()
            };
            change(&mut health);
            let facts = Facts {
                servers: vec![("a".into(), Ok(health))],
                ..Facts::default()
            };
            let mut report = Report::default();
            report_server_problems(&facts, &mut report);
            let found = Vec::from_iter(report.findings.iter().map(|finding| finding.code));
            assert_eq!((&found[..], report.is_blocked()), (codes, blocked));
        }
    }
}
