//! The chaos scenarios. Each is a list of [`Step`]s, which `field.rs` carries out on a test cluster
//! while clients keep reading and writing (the *load*).
//!
//! A step names a server by its *role*, a `usize`. [`LEADER`] is the server that was the leader at
//! the last `Step::AssignRoles`, even if it has been killed since. The other servers are numbered
//! from 1 in the order of their names.

use crate::faults::DamageKind;
use std::time::Duration;

mod distance;
mod partitions;

pub const LEADER: usize = 0;
pub const FOLLOWER_1: usize = 1;
pub const FOLLOWER_2: usize = 2;
const ALL_SERVERS: [usize; 3] = [LEADER, FOLLOWER_1, FOLLOWER_2];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waits for a leader, and assigns the roles anew.
    AssignRoles,
    Kill(Vec<usize>),
    /// Shuts the server down gracefully.
    Stop(usize),
    Start(Vec<usize>),
    Pause(usize),
    /// Resumes a paused server, which must then respond to the reads and writes that were sent to
    /// it during the pause.
    Resume(usize),
    /// Cuts these network links, each in the direction (from, to).
    CutLinks(Vec<(usize, usize)>),
    /// Gives each pair of servers a round trip of 300 ms, jitter and 2 % loss, until `HealAll`.
    DelayLinks(Vec<(usize, usize)>),
    /// Checks that the leader has not changed since `AssignRoles`.
    ExpectSameLeader,
    /// Heals all links. If a link of the leader was cut, also checks that the cuts really dropped
    /// packets.
    HealAll,
    /// Waits until the leader has changed since `AssignRoles`.
    AwaitOtherLeader,
    /// Waits until this many new writes are acknowledged.
    AwaitWrites(usize),
    /// Checks for this long that no write is acknowledged, because there is no quorum.
    ExpectNoWrites(Duration),
    /// Waits until all running servers are ready.
    AwaitReady,
    /// Lets the load run for this long.
    RunLoad(Duration),
    /// Removes the server from the Raft cluster.
    RemoveMember(usize),
    /// Joins a removed server again as a new member, with an empty disk and a new token.
    Rejoin(usize),
    /// Opens a watch on the server, for a later `ExpectPartitioned`.
    OpenWatch(usize),
    /// Checks that a partitioned server is unready, serves nothing, and has closed the watch that
    /// `OpenWatch` opened.
    ExpectPartitioned(usize),
    /// Sets the server's clock this many seconds ahead.
    MoveClock(usize, i64),
    /// Moves the servers' data to FUSE disks, which can delay syncs and lose unsynced writes.
    UseFuseDisks(Vec<usize>),
    /// Makes each `fsync` of the server take this long.
    DelaySyncs(usize, Duration),
    /// Kills the servers, and discards a random part of their unsynced writes.
    CutPowerLosingSome(Vec<usize>),
    /// Kills the servers, and discards all their unsynced writes.
    CutPowerLosingAll(Vec<usize>),
    /// Moves the server's data to a small disk, which `FillDisk` fills and `FreeDisk` frees again.
    UseSmallDisk(usize),
    FillDisk(usize),
    FreeDisk(usize),
    /// Checks that writes are refused for lack of disk space, and that reads succeed.
    ExpectWritesRefused,
    /// Stops the server, damages one of its files and starts it, `trials` times.
    DamageFiles {
        role: usize,
        kind: DamageKind,
        trials: usize,
    },
    /// Empties the server's disk. The server must return as a new member, and not under its old ID.
    WipeDisk(usize),
    /// Heals only the links between these two servers.
    HealPair(usize, usize),
    /// Saves a backup under load, and records which objects it must contain.
    SaveBackup,
    /// Kills all servers, and restores the backup on the given server. A server with the old data
    /// must be refused. The other two servers then join as new members.
    RestoreBackup(usize),
    /// Writes until the leader has purged log entries that this partitioned follower lacks.
    WriteUntilLogPurged(usize),
    /// Heals all links, and kills the leader while it sends this follower a snapshot.
    KillLeaderDuringSnapshot(usize),
    /// Runs `round`, which contains a `KillLeaderDuringSnapshot`. If the snapshot was already
    /// installed when that step killed the leader, repeats the round, up to `tries` times.
    RetryIfKillIsLate {
        round: Vec<Step>,
        tries: usize,
    },
    /// Waits until this partitioned leader tries to mark a node as not ready, because it sees no
    /// heartbeats. All nodes must stay ready.
    AwaitNotReadyWrite(usize),
    /// Checks for this long that all nodes are ready.
    ExpectNodesReady(Duration),
    /// Waits up to this long for the server to report that it is the leader. The step succeeds even
    /// if the server never does.
    AwaitLeaderClaim(usize, Duration),
}

/// The usual check that the cluster accepts writes.
const WRITES_SUCCEED: Step = Step::AwaitWrites(20);

/// The durations and the numbers of repetitions of the scenarios.
#[derive(Clone, Copy, Debug)]
pub struct Parameters {
    /// How many times the leader is killed.
    pub kills: usize,
    /// The most combinations of cut links to try.
    pub cuts: usize,
    /// How long the leader is paused.
    pub pause: Duration,
    /// How long a fault other than a pause lasts.
    pub fault_duration: Duration,
    pub power_cuts: usize,
    /// The number of trials for each kind of file damage.
    pub damages: usize,
}

pub struct Scenario {
    pub name: &'static str,
    pub why: &'static str,
    /// The number of servers that the cluster must have.
    pub servers: usize,
    pub steps: fn(&Parameters) -> Vec<Step>,
}

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "leader-killed",
        why: "kill -9 of the leader, repeatedly",
        servers: 3,
        steps: |parameters| {
            let round = [
                Step::AssignRoles,
                Step::Kill(vec![LEADER]),
                Step::AwaitOtherLeader,
                WRITES_SUCCEED,
                Step::Start(vec![LEADER]),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ];
            vec![round; parameters.kills].concat()
        },
    },
    Scenario {
        name: "leader-isolated",
        why: "the leader is partitioned: the others keep writing, and it serves no stale reads",
        servers: 3,
        steps: |parameters| {
            vec![
                Step::AssignRoles,
                Step::OpenWatch(LEADER),
                Step::CutLinks(vec![
                    (LEADER, FOLLOWER_1),
                    (FOLLOWER_1, LEADER),
                    (LEADER, FOLLOWER_2),
                    (FOLLOWER_2, LEADER),
                ]),
                Step::AwaitOtherLeader,
                WRITES_SUCCEED,
                Step::RunLoad(parameters.fault_duration),
                Step::ExpectPartitioned(LEADER),
                Step::HealAll,
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "leader-paused",
        why: "the leader is paused, and resumes believing that it is still the leader",
        servers: 3,
        steps: |parameters| {
            vec![
                Step::AssignRoles,
                Step::Pause(LEADER),
                Step::AwaitOtherLeader,
                Step::RunLoad(parameters.pause),
                WRITES_SUCCEED,
                Step::Resume(LEADER),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "cuts",
        why: "every combination of one-way cuts between three servers, relative to the leader",
        servers: 3,
        steps: |parameters| {
            // Each mask is a nonempty subset of the six `LINKS`.
            sample((0b00_0001..=0b11_1111).collect(), parameters.cuts)
                .flat_map(|mask| cut_round(mask, parameters))
                .collect()
        },
    },
    Scenario {
        name: "all-killed",
        why: "kill -9 of all servers at once",
        servers: 3,
        steps: |_| {
            let round = [
                Step::AssignRoles,
                Step::Kill(ALL_SERVERS.to_vec()),
                Step::Start(ALL_SERVERS.to_vec()),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ];
            vec![round; 3].concat()
        },
    },
    Scenario {
        name: "rolling-restart",
        why: "each server is restarted gracefully, the leader last",
        servers: 3,
        steps: |_| {
            let restart = |role| {
                vec![
                    Step::Stop(role),
                    Step::Start(vec![role]),
                    Step::AwaitReady,
                    WRITES_SUCCEED,
                ]
            };
            [
                vec![Step::AssignRoles],
                restart(FOLLOWER_1),
                restart(FOLLOWER_2),
                restart(LEADER),
            ]
            .concat()
        },
    },
    Scenario {
        name: "member-removed-while-cut",
        why: "a server is removed while it is partitioned, learns of that later, and joins as a new member",
        servers: 3,
        steps: |parameters| {
            vec![
                Step::AssignRoles,
                Step::CutLinks(vec![
                    (LEADER, FOLLOWER_1),
                    (FOLLOWER_1, LEADER),
                    (FOLLOWER_1, FOLLOWER_2),
                    (FOLLOWER_2, FOLLOWER_1),
                ]),
                Step::RunLoad(parameters.fault_duration),
                Step::RemoveMember(FOLLOWER_1),
                WRITES_SUCCEED,
                Step::HealAll,
                Step::RunLoad(parameters.fault_duration),
                WRITES_SUCCEED,
                Step::Rejoin(FOLLOWER_1),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "disk-wiped",
        why: "a server that lost its disk must not return under its old member ID, and joins as a new member",
        servers: 3,
        steps: |_| {
            vec![
                Step::AssignRoles,
                Step::WipeDisk(FOLLOWER_1),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "clocks-jump",
        why: "the leader's clock jumps by an hour, ahead and back, and a follower's the other way; all nodes stay ready",
        servers: 3,
        steps: |parameters| {
            let mut steps = vec![Step::AssignRoles];
            // `MoveClock` writes an offset to a file. A server reads that file only if this program
            // has started the server, so restart all of them.
            for role in [FOLLOWER_1, FOLLOWER_2, LEADER] {
                steps.extend([Step::Stop(role), Step::Start(vec![role]), Step::AwaitReady]);
            }
            steps.push(Step::AssignRoles);
            for seconds in [3600, -3600, 0] {
                steps.extend([
                    Step::MoveClock(LEADER, seconds),
                    Step::MoveClock(FOLLOWER_1, -seconds),
                    Step::ExpectNodesReady(parameters.fault_duration.max(Duration::from_secs(12))),
                    WRITES_SUCCEED,
                    Step::AwaitReady,
                ]);
            }
            steps
        },
    },
    Scenario {
        name: "slow-disk",
        why: "every sync of a follower takes 200 ms, then every sync of the leader",
        servers: 3,
        steps: |parameters| {
            let slow = Duration::from_millis(200);
            vec![
                Step::AssignRoles,
                Step::UseFuseDisks(vec![FOLLOWER_1]),
                Step::DelaySyncs(FOLLOWER_1, slow),
                Step::RunLoad(parameters.fault_duration),
                WRITES_SUCCEED,
                Step::DelaySyncs(FOLLOWER_1, Duration::ZERO),
                Step::UseFuseDisks(vec![LEADER]),
                Step::DelaySyncs(LEADER, slow),
                Step::RunLoad(parameters.fault_duration),
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "power-cut",
        why: "all servers lose their power at once, and unsynced writes are torn",
        servers: 3,
        steps: |parameters| {
            let round = [
                Step::AwaitWrites(40),
                Step::CutPowerLosingSome(ALL_SERVERS.to_vec()),
                Step::Start(ALL_SERVERS.to_vec()),
                Step::AwaitReady,
            ];
            let begin = vec![Step::AssignRoles, Step::UseFuseDisks(ALL_SERVERS.to_vec())];
            [begin, vec![round; parameters.power_cuts].concat()].concat()
        },
    },
    Scenario {
        name: "disk-full",
        why: "the leader's disk is full: another server takes over; with all disks full, writes are refused and reads succeed until space is freed",
        servers: 3,
        steps: |_| {
            vec![
                Step::AssignRoles,
                Step::UseSmallDisk(FOLLOWER_1),
                Step::UseSmallDisk(FOLLOWER_2),
                Step::UseSmallDisk(LEADER),
                Step::AssignRoles,
                Step::FillDisk(LEADER),
                Step::AwaitOtherLeader,
                WRITES_SUCCEED,
                Step::FillDisk(FOLLOWER_1),
                Step::FillDisk(FOLLOWER_2),
                Step::ExpectWritesRefused,
                Step::FreeDisk(LEADER),
                Step::FreeDisk(FOLLOWER_1),
                Step::FreeDisk(FOLLOWER_2),
                WRITES_SUCCEED,
                Step::AwaitReady,
            ]
        },
    },
    Scenario {
        name: "followers-full",
        why: "the disks of both followers are full: the leader refuses writes with the reason, until space is freed",
        servers: 3,
        steps: |_| {
            vec![
                Step::AssignRoles,
                Step::UseSmallDisk(FOLLOWER_1),
                Step::UseSmallDisk(FOLLOWER_2),
                Step::AssignRoles,
                Step::FillDisk(FOLLOWER_1),
                WRITES_SUCCEED,
                Step::FillDisk(FOLLOWER_2),
                Step::ExpectWritesRefused,
                Step::FreeDisk(FOLLOWER_1),
                WRITES_SUCCEED,
                Step::FreeDisk(FOLLOWER_2),
                WRITES_SUCCEED,
                Step::AwaitReady,
            ]
        },
    },
    Scenario {
        name: "leader-killed-behind",
        why: "a follower is so far behind that it needs a snapshot, and the leader is killed while it gets one",
        servers: 3,
        steps: |parameters| {
            let round = vec![
                Step::AssignRoles,
                Step::CutLinks(vec![
                    (LEADER, FOLLOWER_1),
                    (FOLLOWER_1, LEADER),
                    (FOLLOWER_2, FOLLOWER_1),
                    (FOLLOWER_1, FOLLOWER_2),
                ]),
                Step::WriteUntilLogPurged(FOLLOWER_1),
                Step::KillLeaderDuringSnapshot(FOLLOWER_1),
                Step::AwaitOtherLeader,
                WRITES_SUCCEED,
                Step::Start(vec![LEADER]),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ];
            vec![Step::RetryIfKillIsLate { round, tries: 5 }; parameters.kills.clamp(1, 10)]
        },
    },
    Scenario {
        name: "restore",
        why: "all servers are killed and a backup taken under load is restored to one: exactly its objects return, every client relists, the old cluster's servers are refused, and containers keep running",
        servers: 3,
        steps: |_| {
            vec![
                Step::AssignRoles,
                Step::SaveBackup,
                Step::AwaitWrites(100),
                Step::RestoreBackup(FOLLOWER_1),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "vote-forgotten",
        why: "a voter loses power before its vote is on its disk, and then reconnects to the former leader",
        servers: 3,
        steps: |parameters| {
            // A server must sync its vote to disk before it responds. Otherwise a power failure
            // would erase the vote, `voter` would follow the old leader again, and two leaders
            // would each have a majority.
            let (candidate, voter) = (FOLLOWER_1, FOLLOWER_2);
            vec![
                Step::AssignRoles,
                Step::UseFuseDisks(vec![voter]),
                Step::AssignRoles,
                WRITES_SUCCEED,
                // Let the log of `voter` fall behind, so that only `candidate` can win an election.
                Step::CutLinks(vec![(LEADER, voter)]),
                Step::RunLoad(Duration::from_millis(300)),
                // Force an election. A sync takes 8 s, so `candidate` can win within 5 s only if
                // `voter` responds before its vote is on the disk.
                Step::DelaySyncs(voter, Duration::from_secs(8)),
                Step::CutLinks(vec![(LEADER, candidate), (candidate, LEADER)]),
                Step::AwaitLeaderClaim(candidate, Duration::from_secs(5)),
                // Erase the unsynced vote, and restart `voter` connected only to the old leader.
                Step::CutPowerLosingAll(vec![voter]),
                Step::CutLinks(vec![(candidate, voter), (voter, candidate)]),
                Step::HealPair(LEADER, voter),
                Step::DelaySyncs(voter, Duration::ZERO),
                Step::Start(vec![voter]),
                // If there are two leaders now, the clients' operations will show it.
                Step::RunLoad(parameters.fault_duration.max(Duration::from_secs(5))),
                Step::HealAll,
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    // A "loop" is a controller. Here it is the node controller of a leader that has been deposed.
    Scenario {
        name: "loop-deposed",
        why: "the leader is partitioned until it tries to mark the nodes as not ready, and reconnected while that write is pending: the write must fail",
        servers: 3,
        steps: |_| {
            vec![
                // Let the nodes renew their Leases under this leader, so that the nodes' grace
                // period counts from those renewals and not from the leader's election.
                Step::RunLoad(Duration::from_secs(15)),
                Step::AssignRoles,
                Step::CutLinks(vec![
                    (LEADER, FOLLOWER_1),
                    (FOLLOWER_1, LEADER),
                    (LEADER, FOLLOWER_2),
                    (FOLLOWER_2, LEADER),
                ]),
                Step::AwaitNotReadyWrite(LEADER),
                Step::AwaitOtherLeader,
                Step::HealAll,
                Step::ExpectNodesReady(Duration::from_secs(8)),
                Step::AwaitReady,
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "files-damaged",
        why: "each file of a stopped server gets flipped bits and is truncated: the damage is detected or harmless",
        servers: 3,
        steps: |parameters| {
            let damage = |kind| Step::DamageFiles {
                role: FOLLOWER_1,
                kind,
                trials: parameters.damages,
            };
            vec![
                Step::AssignRoles,
                damage(DamageKind::Flip),
                WRITES_SUCCEED,
                damage(DamageKind::Truncate),
                WRITES_SUCCEED,
            ]
        },
    },
    Scenario {
        name: "distant",
        why: "one server is far away, and then all are: the leader stays until it is killed",
        servers: 3,
        steps: distance::rounds,
    },
    Scenario {
        name: "partitions-of-five",
        why: "every partition of five servers into two groups or more, and links cut in one direction: only a majority writes",
        servers: 5,
        steps: partitions::rounds,
    },
];

/// Picks `count` evenly spaced items, or all if there are no more than that. For example, 3 of
/// `[a, b, c, d, e, f]` are `b`, `d` and `f`.
fn sample<T>(all: Vec<T>, count: usize) -> impl Iterator<Item = T> {
    let length = all.len();
    // The number of picks among the first `i` items. An item is picked if it raises that number.
    let picked_before = move |i: usize| i * count.min(length) / length;
    let numbered = all.into_iter().enumerate();
    numbered
        .filter(move |(i, _)| picked_before(*i + 1) > picked_before(*i))
        .map(|(_, item)| item)
}

/// The six directed links. Bit `i` of a `mask` says whether link `i` is cut.
const LINKS: [(usize, usize); 6] = [
    (LEADER, FOLLOWER_1),
    (FOLLOWER_1, LEADER),
    (LEADER, FOLLOWER_2),
    (FOLLOWER_2, LEADER),
    (FOLLOWER_1, FOLLOWER_2),
    (FOLLOWER_2, FOLLOWER_1),
];

fn cut_round(mask: u8, parameters: &Parameters) -> Vec<Step> {
    let cut = LINKS
        .iter()
        .enumerate()
        .filter(|(bit, _)| mask & (1 << bit) != 0);
    vec![
        Step::AssignRoles,
        Step::CutLinks(cut.map(|(_, link)| *link).collect()),
        Step::RunLoad(parameters.fault_duration),
        Step::HealAll,
        Step::AwaitReady,
        WRITES_SUCCEED,
    ]
}

#[cfg(test)]
mod tests;
