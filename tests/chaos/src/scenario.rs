//! The chaos scenarios. Each is a list of [`Step`]s, which `field.rs` carries out on a test cluster
//! while clients keep reading and writing (the *load*). A step names a server by its *role*: 0 is
//! the server that was the leader at the last `Step::Roles`, and the other servers are numbered
//! from 1 in the order of their names.

use crate::faults::How;
use std::time::Duration;

mod distance;
mod partitions;

pub const LEADER: usize = 0;
/// The roles of the first and the second follower.
pub const FIRST: usize = 1;
pub const SECOND: usize = 2;
const ALL: [usize; 3] = [LEADER, FIRST, SECOND];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waits for a leader, and assigns the roles anew.
    Roles,
    Kill(Vec<usize>),
    /// Shuts the server down gracefully.
    Stop(usize),
    Start(Vec<usize>),
    Pause(usize),
    /// Resumes a paused server, which must then respond to the reads and writes that were sent to
    /// it during the pause.
    Resume(usize),
    /// Cuts these network links, each in the direction (from, to).
    Cut(Vec<(usize, usize)>),
    /// Gives each pair of servers a round trip of 300 ms, with jitter and 2 % loss, until `Heal`.
    Delay(Vec<(usize, usize)>),
    /// Checks that the leader has not changed since `Roles`.
    SameLeader,
    /// Heals all links. If a link of the leader was cut, also checks that the cuts really dropped
    /// packets.
    Heal,
    /// Waits until the leader has changed since `Roles`.
    OtherLeader,
    /// Waits until this many new writes are acknowledged.
    Written(usize),
    /// Checks for this long that no write is acknowledged, because there is no quorum.
    Unwritten(Duration),
    /// Waits until all running servers are ready.
    Ready,
    /// Lets the load run for this long.
    Load(Duration),
    /// Removes the server from the Raft cluster.
    Remove(usize),
    /// Joins a removed server again as a new member, with an empty disk and a new token.
    Rejoin(usize),
    /// Opens a watch on the server, for a later `OutOfTouch`.
    Watch(usize),
    /// Checks that a partitioned server is unready, serves nothing, and has closed the watch that
    /// `Watch` opened.
    OutOfTouch(usize),
    /// Sets the server's clock this many seconds ahead.
    Clock(usize, i64),
    /// Moves the servers' data to FUSE disks, which `Slow`, `PowerCut` and `PowerLost` need.
    Loose(Vec<usize>),
    /// Makes each `fsync` of the server take this long.
    Slow(usize, Duration),
    /// Kills the servers, and discards a random part of their unsynced writes.
    PowerCut(Vec<usize>),
    /// Kills the servers, and discards all their unsynced writes.
    PowerLost(Vec<usize>),
    /// Moves the server's data to a small disk, which `Fill` fills and `Free` frees again.
    Small(usize),
    Fill(usize),
    Free(usize),
    /// Checks that writes are refused for lack of disk space, and that reads succeed.
    Refused,
    /// Stops the server, damages one of its files and starts it, `trials` times.
    Damage {
        who: usize,
        how: How,
        trials: usize,
    },
    /// Empties the server's disk. The server must return as a new member, and not under its old ID.
    Wipe(usize),
    /// Heals only the links between these two servers.
    Mend(usize, usize),
    /// Saves a backup under load, and records which objects it must contain.
    Backup,
    /// Kills all servers, and restores the backup on the given server. A server with the old data
    /// must be refused. The other two servers then join as new members.
    Restore(usize),
    /// Writes until the leader has purged log entries that this partitioned follower lacks.
    Outgrow(usize),
    /// Heals all links, and kills the leader while it sends this follower a snapshot. The kill is
    /// *late* if the snapshot is already installed.
    Installing(usize),
    /// Runs `round`, which contains an `Installing` step. If that step's kill is late, repeats the
    /// round, up to `tries` times.
    InTime {
        round: Vec<Step>,
        tries: usize,
    },
    /// Waits until this partitioned leader tries to mark a node as not ready, because it sees no
    /// heartbeats. All nodes must stay ready.
    Overdue(usize),
    /// Checks for this long that all nodes are ready.
    NodesStay(Duration),
    /// Waits up to this long for the server to report that it is the leader. The step succeeds even
    /// if the server never does.
    Claims(usize, Duration),
}

/// The durations and the numbers of repetitions of the scenarios.
#[derive(Clone, Copy, Debug)]
pub struct Length {
    pub kills: usize,
    /// The most combinations of cut links to try.
    pub cuts: usize,
    /// How long the leader is paused.
    pub pause: Duration,
    /// How long other faults last.
    pub hold: Duration,
    /// The number of power failures.
    pub power: usize,
    /// The number of trials for each kind of file damage.
    pub damages: usize,
}

pub struct Scenario {
    pub name: &'static str,
    pub why: &'static str,
    /// The number of servers that the cluster must have.
    pub servers: usize,
    pub steps: fn(&Length) -> Vec<Step>,
}

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "leader-killed",
        why: "kill -9 of the leader, repeatedly",
        servers: 3,
        steps: |length| {
            let round = [
                Step::Roles,
                Step::Kill(vec![LEADER]),
                Step::OtherLeader,
                Step::Written(20),
                Step::Start(vec![LEADER]),
                Step::Ready,
                Step::Written(20),
            ];
            vec![round; length.kills].concat()
        },
    },
    Scenario {
        name: "leader-isolated",
        why: "the leader is partitioned: the others keep writing, and it serves no stale reads",
        servers: 3,
        steps: |length| {
            vec![
                Step::Roles,
                Step::Watch(LEADER),
                Step::Cut(vec![
                    (LEADER, FIRST),
                    (FIRST, LEADER),
                    (LEADER, SECOND),
                    (SECOND, LEADER),
                ]),
                Step::OtherLeader,
                Step::Written(20),
                Step::Load(length.hold),
                Step::OutOfTouch(LEADER),
                Step::Heal,
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "leader-paused",
        why: "the leader is paused, and resumes believing that it is still the leader",
        servers: 3,
        steps: |length| {
            vec![
                Step::Roles,
                Step::Pause(LEADER),
                Step::OtherLeader,
                Step::Load(length.pause),
                Step::Written(20),
                Step::Resume(LEADER),
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "cuts",
        why: "every combination of one-way cuts between three servers, relative to the leader",
        servers: 3,
        steps: |length| {
            // Each mask is a nonempty subset of the six `LINKS`.
            sample((1..=63).collect(), length.cuts)
                .flat_map(|mask| cut_round(mask, length))
                .collect()
        },
    },
    Scenario {
        name: "all-killed",
        why: "kill -9 of all servers at once",
        servers: 3,
        steps: |_| {
            let round = [
                Step::Roles,
                Step::Kill(ALL.to_vec()),
                Step::Start(ALL.to_vec()),
                Step::Ready,
                Step::Written(20),
            ];
            vec![round; 3].concat()
        },
    },
    Scenario {
        name: "rolling-restart",
        why: "each server is restarted gracefully, the leader last",
        servers: 3,
        steps: |_| {
            let restart = |who| {
                vec![
                    Step::Stop(who),
                    Step::Start(vec![who]),
                    Step::Ready,
                    Step::Written(20),
                ]
            };
            [
                vec![Step::Roles],
                restart(FIRST),
                restart(SECOND),
                restart(LEADER),
            ]
            .concat()
        },
    },
    Scenario {
        name: "member-removed-while-cut",
        why: "a server is removed while it is partitioned, learns of that later, and joins as a new member",
        servers: 3,
        steps: |length| {
            vec![
                Step::Roles,
                Step::Cut(vec![
                    (LEADER, FIRST),
                    (FIRST, LEADER),
                    (FIRST, SECOND),
                    (SECOND, FIRST),
                ]),
                Step::Load(length.hold),
                Step::Remove(FIRST),
                Step::Written(20),
                Step::Heal,
                Step::Load(length.hold),
                Step::Written(20),
                Step::Rejoin(FIRST),
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "disk-wiped",
        why: "a server that lost its disk must not return under its old member ID, and joins as a new member",
        servers: 3,
        steps: |_| {
            vec![
                Step::Roles,
                Step::Wipe(FIRST),
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "clocks-jump",
        why: "the leader's clock jumps by an hour, ahead and back, and a follower's the other way; all nodes stay ready",
        servers: 3,
        steps: |length| {
            let mut steps = vec![Step::Roles];
            // Only the servers that this program starts read the clock file, so restart all.
            for who in [FIRST, SECOND, LEADER] {
                steps.extend([Step::Stop(who), Step::Start(vec![who]), Step::Ready]);
            }
            steps.push(Step::Roles);
            for seconds in [3600, -3600, 0] {
                steps.extend([
                    Step::Clock(LEADER, seconds),
                    Step::Clock(FIRST, -seconds),
                    Step::NodesStay(length.hold.max(Duration::from_secs(12))),
                    Step::Written(20),
                    Step::Ready,
                ]);
            }
            steps
        },
    },
    Scenario {
        name: "slow-disk",
        why: "every sync of a follower takes 200 ms, then every sync of the leader",
        servers: 3,
        steps: |length| {
            let slow = Duration::from_millis(200);
            vec![
                Step::Roles,
                Step::Loose(vec![FIRST]),
                Step::Slow(FIRST, slow),
                Step::Load(length.hold),
                Step::Written(20),
                Step::Slow(FIRST, Duration::ZERO),
                Step::Loose(vec![LEADER]),
                Step::Slow(LEADER, slow),
                Step::Load(length.hold),
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "power-cut",
        why: "all servers lose their power at once, and unsynced writes are torn",
        servers: 3,
        steps: |length| {
            let round = [
                Step::Written(40),
                Step::PowerCut(ALL.to_vec()),
                Step::Start(ALL.to_vec()),
                Step::Ready,
            ];
            let begin = vec![Step::Roles, Step::Loose(ALL.to_vec())];
            [begin, vec![round; length.power].concat()].concat()
        },
    },
    Scenario {
        name: "disk-full",
        why: "the leader's disk is full: another server takes over; with all disks full, writes are refused and reads succeed until space is freed",
        servers: 3,
        steps: |_| {
            vec![
                Step::Roles,
                Step::Small(FIRST),
                Step::Small(SECOND),
                Step::Small(LEADER),
                Step::Roles,
                Step::Fill(LEADER),
                Step::OtherLeader,
                Step::Written(20),
                Step::Fill(FIRST),
                Step::Fill(SECOND),
                Step::Refused,
                Step::Free(LEADER),
                Step::Free(FIRST),
                Step::Free(SECOND),
                Step::Written(20),
                Step::Ready,
            ]
        },
    },
    Scenario {
        name: "followers-full",
        why: "the disks of both followers are full: the leader refuses writes with the reason, until space is freed",
        servers: 3,
        steps: |_| {
            vec![
                Step::Roles,
                Step::Small(FIRST),
                Step::Small(SECOND),
                Step::Roles,
                Step::Fill(FIRST),
                Step::Written(20),
                Step::Fill(SECOND),
                Step::Refused,
                Step::Free(FIRST),
                Step::Written(20),
                Step::Free(SECOND),
                Step::Written(20),
                Step::Ready,
            ]
        },
    },
    Scenario {
        name: "leader-killed-behind",
        why: "a follower is so far behind that it needs a snapshot, and the leader is killed while it gets one",
        servers: 3,
        steps: |length| {
            let round = vec![
                Step::Roles,
                Step::Cut(vec![
                    (LEADER, FIRST),
                    (FIRST, LEADER),
                    (SECOND, FIRST),
                    (FIRST, SECOND),
                ]),
                Step::Outgrow(FIRST),
                Step::Installing(FIRST),
                Step::OtherLeader,
                Step::Written(20),
                Step::Start(vec![LEADER]),
                Step::Ready,
                Step::Written(20),
            ];
            vec![Step::InTime { round, tries: 5 }; length.kills.clamp(1, 10)]
        },
    },
    Scenario {
        name: "restore",
        why: "all servers are killed and a backup taken under load is restored to one: exactly its objects return, every client relists, the old cluster's servers are refused, and containers keep running",
        servers: 3,
        steps: |_| {
            vec![
                Step::Roles,
                Step::Backup,
                Step::Written(100),
                Step::Restore(FIRST),
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "vote-forgotten",
        why: "a voter loses power before its vote is on its disk, and then reconnects to the former leader",
        servers: 3,
        steps: |length| {
            // Cutting `voter` off first leaves `voter` with a shorter log, so only `candidate` can
            // win the election. If `voter` granted its vote before syncing the vote to disk, the
            // power failure would erase the vote. `voter` would then follow the old leader again,
            // and two leaders would each have a majority.
            let (candidate, voter) = (FIRST, SECOND);
            vec![
                Step::Roles,
                Step::Loose(vec![voter]),
                Step::Roles,
                Step::Written(20),
                Step::Cut(vec![(LEADER, voter)]),
                Step::Load(Duration::from_millis(300)),
                Step::Slow(voter, Duration::from_secs(8)),
                Step::Cut(vec![(LEADER, candidate), (candidate, LEADER)]),
                Step::Claims(candidate, Duration::from_secs(5)),
                Step::PowerLost(vec![voter]),
                Step::Cut(vec![(candidate, voter), (voter, candidate)]),
                Step::Mend(LEADER, voter),
                Step::Slow(voter, Duration::ZERO),
                Step::Start(vec![voter]),
                Step::Load(length.hold.max(Duration::from_secs(5))),
                Step::Heal,
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "loop-deposed",
        why: "the leader is partitioned until it considers the nodes dead, and reconnected while that write is pending: the write must fail",
        servers: 3,
        steps: |_| {
            vec![
                // Let the nodes renew their Leases under this leader, so that the nodes' grace
                // period counts from those renewals and not from the leader's election.
                Step::Load(Duration::from_secs(15)),
                Step::Roles,
                Step::Cut(vec![
                    (LEADER, FIRST),
                    (FIRST, LEADER),
                    (LEADER, SECOND),
                    (SECOND, LEADER),
                ]),
                Step::Overdue(LEADER),
                Step::OtherLeader,
                Step::Heal,
                Step::NodesStay(Duration::from_secs(8)),
                Step::Ready,
                Step::Written(20),
            ]
        },
    },
    Scenario {
        name: "files-damaged",
        why: "each file of a stopped server gets flipped bits and is truncated: the damage is detected or harmless",
        servers: 3,
        steps: |length| {
            let damage = |how| Step::Damage {
                who: FIRST,
                how,
                trials: length.damages,
            };
            vec![
                Step::Roles,
                damage(How::Flip),
                Step::Written(20),
                damage(How::Truncate),
                Step::Written(20),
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

/// Picks `count` evenly spaced items, or all if there are no more than that.
fn sample<T>(all: Vec<T>, count: usize) -> impl Iterator<Item = T> {
    let length = all.len();
    let picked_before = move |i: usize| i * count.min(length) / length;
    let numbered = all.into_iter().enumerate();
    numbered.filter_map(move |(i, item)| (picked_before(i + 1) > picked_before(i)).then_some(item))
}

/// The six directed links. Bit `i` of a `mask` says whether link `i` is cut.
const LINKS: [(usize, usize); 6] = [
    (LEADER, FIRST),
    (FIRST, LEADER),
    (LEADER, SECOND),
    (SECOND, LEADER),
    (FIRST, SECOND),
    (SECOND, FIRST),
];

fn cut_round(mask: u8, length: &Length) -> Vec<Step> {
    let cut = LINKS
        .iter()
        .enumerate()
        .filter(|(bit, _)| mask & (1 << bit) != 0);
    vec![
        Step::Roles,
        Step::Cut(cut.map(|(_, link)| *link).collect()),
        Step::Load(length.hold),
        Step::Heal,
        Step::Ready,
        Step::Written(20),
    ]
}

#[cfg(test)]
mod tests;
