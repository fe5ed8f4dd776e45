//! Checks the servers before an upgrade: their versions, the Raft quorum, backups, and key or CA
//! rotations in progress.
//!
//! It also checks the datastore's *level*, the version of its log entry formats. The level rises
//! once all servers support a higher one, and is never lowered.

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

#[derive(Debug, Default)]
pub struct Facts {
    /// Each server's name and health response.
    servers: Vec<(String, Result<HealthResponse, String>)>,
    /// Names of the servers that the leader is in contact with.
    in_contact: BTreeSet<String>,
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
}

async fn call<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> anyhow::Result<T> {
    let response = tokio::time::timeout(TIMEOUT, call).await?;
    Ok(response
        .map_err(|status| member::refused(&status))?
        .into_inner())
}

pub async fn observe(config: &Config) -> anyhow::Result<Facts> {
    let mut client = ClusterClient::new(grpc::channel(config).await?);
    let members = call(client.members(MembersRequest {})).await?;
    let connected = call(client.health(HealthRequest {})).await?;
    let mut in_contact = BTreeSet::new();
    for member in &members.members {
        if member.id == members.leader || member.silent_ms.is_some_and(|ms| ms < MAX_SILENCE_MS) {
            in_contact.insert(member.name.clone());
        }
    }
    // Only voters and learners are current servers.
    let servers = members.members.into_iter().filter(member::is_there);
    let servers = servers.map(async |member| {
        if member.id == connected.id {
            return (member.name, Ok(connected.clone()));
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
    let servers = join_all(servers).await;
    // Check for a rotation of the key for encryption at rest (the RPC `sealing`), and of the CA.
    // Errors are ignored: a release without the RPC has no such rotation, and any other failure
    // shows in the servers' health.
    let keys = call(client.sealing(SealingRequest {})).await;
    let ca = tokio::time::timeout(TIMEOUT, client.ca_status(CaStatusRequest {})).await;
    let ca = ca.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("")));
    Ok(Facts {
        servers,
        in_contact,
        // Either a new key is being distributed, or a server is still re-encrypting its records.
        rotates_key: keys
            .is_ok_and(|keys| keys.next > 0 || keys.members.iter().any(|member| member.resealing)),
        lacks_rpcs: (ca.as_ref()).is_err_and(|status| status.code() == tonic::Code::Unimplemented),
        rotates_ca: ca.is_ok_and(|response| !response.get_ref().previous_ca.is_empty()),
    })
}

pub fn report_server_problems(facts: &Facts, report: &mut Report) {
    for (name, health) in &facts.servers {
        let subject = format!("server {name}");
        match health {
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
                *report.servers.entry(health.version.clone()).or_default() += 1;
                if Version::parse(&health.version).is_some_and(|version| version > Version::own()) {
                    let why = format!("it runs the newer release {}", health.version);
                    report.add(Blocker, "downgrade", subject, why);
                }
            }
        }
    }
    let mut add = |severity, code, why: &str| report.add(severity, code, "cluster", why);
    // `Level::from_reported` maps 0, which releases without levels report, to the first level.
    let level = Level::from_reported(
        facts
            .healths()
            .map(|health| health.level)
            .max()
            .unwrap_or(0),
    );
    if level > Level::HIGHEST {
        let highest = Level::HIGHEST;
        let why =
            format!("the datastore is of level {level}, and this binary reads up to {highest}");
        add(Blocker, "datastore-level", &why);
    } else if level < Level::HIGHEST {
        let why = "once all servers are upgraded, the datastore switches to a format that the running release cannot read";
        add(Warning, "datastore-level", why);
    }
    let alarms = facts.healths().flat_map(|health| &health.alarms);
    let mut seen = BTreeSet::new();
    for alarm in alarms.filter(|alarm| seen.insert((alarm.kind, alarm.member))) {
        let severity = match alarm.kind() {
            Kind::StoreStopped | Kind::NoQuorum | Kind::MemberSilent | Kind::MemberLags => Blocker,
            _ => Warning,
        };
        add(severity, "alarm", &alarm.message);
    }
    if facts.healths().any(|health| health.voters < 3) {
        let why = "with fewer than three voters, the API is down while a server restarts; pods keep running";
        add(Warning, "api-downtime", why);
    }
    if facts.versions().min() != facts.versions().max() {
        add(
            Warning,
            "mixed-versions",
            "the servers run different releases",
        );
    }
    let now = facts.healths().map(|health| health.unix_ms / 1000).max();
    let valid_clocks = facts
        .healths()
        .map(|health| health.unix_ms / 1000)
        .filter(|seconds| *seconds >= EARLIEST_VALID_TIME);
    if now
        .zip(valid_clocks.min())
        .is_some_and(|(latest, earliest)| latest - earliest > MAX_SKEW_DAYS * 86_400)
    {
        let why = format!(
            "the servers' clocks differ by more than {MAX_SKEW_DAYS} days, so one may not rejoin after a restart: `caravel doctor` names it"
        );
        add(Blocker, "clock-skew", &why);
    }
    let saved = facts
        .healths()
        .filter_map(|health| health.last_snapshot.as_ref());
    let now_and_saved = now.zip(saved.map(|snapshot| snapshot.created).max());
    if now_and_saved
        .is_none_or(|(now, saved)| now.saturating_sub(saved) > RECENT_BACKUP_HOURS * 3600)
    {
        let why = format!(
            "no snapshot was saved in the last {RECENT_BACKUP_HOURS} hours: run `caravel snapshot save` with the running release"
        );
        add(Warning, "no-recent-backup", &why);
    }
    if facts.rotates_key {
        let why = "an encryption key is being rotated: wait until `caravel certificate keys` shows one key";
        add(Warning, "key-rotation", why);
    }
    if facts.rotates_ca {
        let why = "the CA is being rotated: finish that first, unless it waits for nodes of an older release";
        add(Warning, "ca-rotation", why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_rpc::cluster::v1::{Alarm, SavedSnapshot};

    #[test]
    fn a_clock_skew_of_months_blocks_the_upgrade_but_an_unset_clock_does_not() {
        let (today, day) = (EARLIEST_VALID_TIME + 100 * 86_400, 86_400);
        for (other, blocked) in [
            (today + day, false),
            (today + 200 * day, true),
            (day, false),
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
        let cases: [Case; 8] = [
            (|_| (), &[], false),
            (
                |health| health.version = "99.0.0".into(),
                &["downgrade"],
                true,
            ),
            (|health| health.level += 1, &["datastore-level"], true),
            (|health| health.level = 0, &["datastore-level"], false),
            (
                |health| health.alarms = alarm(Kind::NoQuorum),
                &["alarm"],
                true,
            ),
            (
                |health| health.alarms = alarm(Kind::DiskSlow),
                &["alarm"],
                false,
            ),
            (|health| health.voters = 1, &["api-downtime"], false),
            (
                |health| health.unix_ms = 90_000_000,
                &["no-recent-backup"],
                false,
            ),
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
