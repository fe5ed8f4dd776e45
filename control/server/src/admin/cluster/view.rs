//! The state of the cluster as one server sees it: members, leader and alarms. This module does no
//! I/O.
//!
//! The members come from the *roster*, the datastore's record of every server that has ever joined.
//! A server that has reserved an ID in the roster, but is not a Raft member yet, is *invited*.

use caravel_peers::Member as RosterEntry;
use caravel_rpc::cluster::v1::alarm::Kind;
use caravel_rpc::cluster::v1::member::Role;
use caravel_rpc::cluster::v1::{Alarm, Member, Replication, SavedSnapshot};
use caravel_store::Replica;
use std::collections::BTreeMap;
use std::time::Duration;

/// A server that lacks more Raft log entries than this is far behind.
const MAX_LAG: u64 = 10_000;
/// A server that has been silent this long is down.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// A disk whose flushes take this long on average delays all writes.
const SLOW_FLUSH: Duration = Duration::from_millis(100);
/// A disk that takes this long for one write is considered hung.
const HUNG_WRITE: Duration = Duration::from_secs(10);
/// A file system is nearly full if its free space is below [`MIN_FREE_BYTES`], or below its size
/// divided by [`MIN_FREE_DIVISOR`].
const MIN_FREE_BYTES: u64 = 1 << 30;
const MIN_FREE_DIVISOR: u64 = 50;

/// The cluster's state at one moment. The admin API reports it in health responses and in its
/// stream of events.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct View {
    /// The leader's ID, or 0 if none is known.
    pub leader: u64,
    pub term: u64,
    pub members: Vec<Member>,
    pub alarms: Vec<Alarm>,
    pub snapshots: Vec<SavedSnapshot>,
    /// The ID of the cluster's current encryption key.
    pub key: u32,
}

/// This server's own status.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalStatus {
    pub id: u64,
    /// Whether this server's datastore has stopped.
    pub stopped: bool,
    /// Why writes are refused, if the disk is full.
    pub full: Option<String>,
    /// The leader's ID, or 0 if none is known.
    pub leader: u64,
    /// The mean duration of recent disk flushes, if there were enough of them.
    pub flush: Option<Duration>,
    /// How long the current write to the disk has taken so far.
    pub disk_busy: Duration,
    /// On the leader, the round-trip time to each server whose network latency is high.
    pub distant: BTreeMap<u64, Duration>,
    pub disk_bytes: u64,
    pub disk_free: u64,
    /// The ID of the encryption key that a rotation is distributing.
    pub next_key: Option<u32>,
}

/// Joins the roster of known servers with Raft's membership and replication progress.
pub(crate) fn members(
    known: Vec<RosterEntry>,
    replicas: &[Replica],
    lags: &[Replication],
) -> Vec<Member> {
    known
        .into_iter()
        .map(|known| {
            let replica = replicas.iter().find(|replica| replica.id == known.id);
            let progress = lags.iter().find(|progress| progress.id == known.id);
            let role = match replica {
                Some(replica) if replica.voter => Role::Voter,
                Some(_) => Role::Learner,
                None if known.removed => Role::Removed,
                None => Role::Invited,
            };
            Member {
                id: known.id,
                // The highest feature level (version of the log entry formats) that the server
                // supports.
                supports: known.supports().0,
                name: known.name,
                role: role.into(),
                peer_address: known.peer_address,
                api_url: known.api_url,
                lag: progress.and_then(|progress| progress.lag),
                silent_ms: progress.and_then(|progress| progress.silent_ms),
            }
        })
        .collect()
}

/// The alarms about this server and the other members. An alarm about the whole cluster has the
/// member ID 0.
pub(crate) fn alarms(members: &[Member], own: &LocalStatus) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    let mut raise = |kind: Kind, member: u64, message: String| {
        alarms.push(Alarm {
            kind: kind.into(),
            member,
            message,
        });
    };
    if own.stopped {
        raise(
            Kind::StoreStopped,
            own.id,
            "this server's store has stopped".into(),
        );
    }
    if own.leader == 0 {
        let message = "there is no leader with a quorum: writes are refused";
        raise(Kind::NoQuorum, 0, message.into());
    }
    if let Some(mean) = own.flush.filter(|mean| *mean >= SLOW_FLUSH) {
        let message = format!(
            "server {}: a flush of its disk takes {} ms on average",
            own.id,
            mean.as_millis()
        );
        raise(Kind::DiskSlow, own.id, message);
    }
    if own.disk_busy >= HUNG_WRITE {
        let (id, seconds) = (own.id, own.disk_busy.as_secs());
        let message = format!("server {id}: a write to its disk has not finished for {seconds} s");
        raise(Kind::DiskHung, id, message);
    }
    if let Some(why) = &own.full {
        raise(
            Kind::DiskNearlyFull,
            own.id,
            format!("server {}: {why}", own.id),
        );
    } else if own.disk_bytes > 0
        && own.disk_free < MIN_FREE_BYTES.max(own.disk_bytes / MIN_FREE_DIVISOR)
    {
        let message = format!(
            "server {}: {} MiB are free on its data disk",
            own.id,
            own.disk_free >> 20
        );
        raise(Kind::DiskNearlyFull, own.id, message);
    }
    for member in members {
        let (id, name) = (member.id, &member.name);
        let silent = member.silent_ms.map(Duration::from_millis);
        if let Some(silent) = silent.filter(|silent| *silent > MAX_SILENCE) {
            let seconds = silent.as_secs();
            let message = format!("server {id} ({name}) has not responded for {seconds} s");
            raise(Kind::MemberSilent, id, message);
            if let Some(key) = own.next_key {
                let message =
                    format!("the new encryption key {key} waits for server {id} ({name})");
                raise(Kind::RotationWaits, id, message);
            }
        } else if let Some(lag) = member.lag.filter(|lag| *lag > MAX_LAG) {
            let message = format!("server {id} ({name}) is {lag} log entries behind the leader");
            raise(Kind::MemberLags, id, message);
        } else if silent.is_some()
            && let Some(round_trip) = own.distant.get(&id)
        {
            let millis = round_trip.as_millis();
            let message =
                format!("a round trip from the leader to server {id} ({name}) takes {millis} ms");
            raise(Kind::MemberDistant, id, message);
        }
        if member.role() == Role::Learner {
            let message = format!("server {id} ({name}) is still a learner");
            raise(Kind::MemberWithoutVote, id, message);
        }
    }
    let voters = members
        .iter()
        .filter(|member| member.role() == Role::Voter)
        .count();
    if voters > 1 && voters % 2 == 0 {
        let message = format!(
            "{voters} voters tolerate no more failures than {}: add one or remove one",
            voters - 1
        );
        raise(Kind::EvenVoters, 0, message);
    }
    alarms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> LocalStatus {
        LocalStatus {
            id: 1,
            leader: 1,
            flush: Some(Duration::from_millis(2)),
            disk_bytes: 100 << 30,
            disk_free: 50 << 30,
            ..LocalStatus::default()
        }
    }

    #[test]
    fn each_fault_raises_its_alarm() {
        let known = |id: u64, removed: bool| RosterEntry {
            id,
            name: format!("s{id}"),
            incarnation: 1,
            removed,
            ..RosterEntry::default()
        };
        let replica = |id: u64, voter: bool| Replica {
            id,
            address: String::new(),
            voter,
            matched: None,
            silent: None,
        };
        let lag = |id: u64, lag: u64, silent_ms: u64| Replication {
            id,
            lag: Some(lag),
            silent_ms: Some(silent_ms),
        };
        let members = members(
            vec![
                known(1, false),
                known(2, false),
                known(3, false),
                known(4, true), // This server was removed.
                known(5, false),
            ],
            &[replica(1, true), replica(2, true), replica(3, false)],
            // Server 2 has been silent for 9 s, and server 3 is 20,000 entries behind.
            &[lag(1, 0, 0), lag(2, 10, 9_000), lag(3, 20_000, 0)],
        );
        let roles: Vec<Role> = members.iter().map(|member| member.role()).collect();
        assert_eq!(
            roles,
            [
                Role::Voter,
                Role::Voter,
                Role::Learner,
                Role::Removed,
                Role::Invited
            ]
        );
        assert_eq!(members[1].lag, Some(10));
        let own = LocalStatus {
            leader: 0,
            flush: Some(Duration::from_millis(210)),
            disk_free: 100 << 20,
            next_key: Some(2),
            disk_busy: Duration::from_secs(30),
            distant: BTreeMap::from([(1, Duration::from_millis(80))]),
            ..healthy()
        };
        let raised = alarms(&members, &own);
        for (kind, expected) in [
            (Kind::NoQuorum, "there is no leader"),
            (
                Kind::MemberSilent,
                "server 2 (s2) has not responded for 9 s",
            ),
            (Kind::RotationWaits, "key 2 waits for server 2 (s2)"),
            (
                Kind::MemberLags,
                "server 3 (s3) is 20000 log entries behind",
            ),
            (Kind::MemberWithoutVote, "server 3 (s3) is still a learner"),
            (Kind::EvenVoters, "2 voters"),
            (Kind::DiskSlow, "takes 210 ms"),
            (Kind::DiskHung, "has not finished for 30 s"),
            (Kind::MemberDistant, "to server 1 (s1) takes 80 ms"),
            (Kind::DiskNearlyFull, "100 MiB are free"),
        ] {
            assert!(
                raised
                    .iter()
                    .any(|alarm| alarm.kind() == kind && alarm.message.contains(expected)),
                "{expected}: {raised:?}"
            );
        }
        assert!(alarms(&members[..1], &healthy()).is_empty());
    }
}
