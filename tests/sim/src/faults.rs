//! The faults of the Raft simulation, and their schedule, which is generated from the seed before
//! the run begins.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

/// The longest time from one fault to the next.
const MAX_GAP: Duration = Duration::from_millis(2_900);

/// A fault. The machines that it affects are chosen when it begins.
///
/// `down` is how long a crashed machine stays off, and `lasts` is the duration of any other fault.
/// If `leader` is true, the fault affects the leader, and otherwise a follower.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// A machine loses power: at once, or after `writes` more writes to its disk.
    Crash {
        leader: bool,
        writes: Option<u64>,
        down: Duration,
    },
    /// All machines lose power.
    CrashAll { down: Duration },
    /// The leader loses power, and so does the next machine that grants a vote, right after it has
    /// responded.
    CrashVoter { down: Duration },
    /// The next follower that acknowledges log entries loses power right after it has responded.
    CrashFollower { down: Duration },
    /// One machine is partitioned from all others.
    Isolate { leader: bool, lasts: Duration },
    /// The messages to and from the leader are held back and then delivered, as in the socket
    /// buffers of a paused process.
    Stall { lasts: Duration },
    /// The link between the leader and one follower is cut in one direction.
    OneWay { from_leader: bool, lasts: Duration },
    /// The machines are partitioned into two random groups.
    Split { lasts: Duration },
    /// The network is unreliable. Of every thousand messages, `lost` are dropped, `doubled` are
    /// duplicated, and `delayed` are delayed by up to `late`.
    Weather {
        lost: u32,
        doubled: u32,
        delayed: u32,
        late: Duration,
        lasts: Duration,
    },
    /// The links of one machine, or of all machines, have the round-trip time `round_trip`.
    Distance {
        round_trip: Duration,
        lasts: Duration,
    },
    /// The writes to one machine's disk take about `times` times as long.
    SlowDisk { times: u32, lasts: Duration },
    /// One machine's disk completes no write.
    HungDisk { lasts: Duration },
    /// The link to one follower carries only `rate` bytes per second.
    SlowLink { rate: u64, lasts: Duration },
    /// A follower is partitioned for so long that it needs a snapshot to catch up.
    Lag { lasts: Duration },
    /// The leader transfers its leadership.
    Transfer,
    /// A new machine joins, and then an old one is removed for good.
    Replace,
    /// A machine joins if there are fewer than five. Otherwise one is removed.
    Resize,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A fault whose parameters are not chosen yet.
#[derive(Clone, Copy)]
enum Kind {
    CrashLeader,
    CrashDuringWrites,
    CrashAll,
    CrashVoter,
    CrashFollower,
    Isolate,
    OneWay,
    Split,
    Lag,
    Replace,
    Transfer,
    Resize,
    Stall,
    SlowDiskOrWeather,
    Distance,
    HungDisk,
    SlowLink,
}

const ALL_KINDS: [Kind; 17] = [
    Kind::CrashLeader,
    Kind::CrashDuringWrites,
    Kind::CrashAll,
    Kind::CrashVoter,
    Kind::CrashFollower,
    Kind::Isolate,
    Kind::OneWay,
    Kind::Split,
    Kind::Lag,
    Kind::Replace,
    Kind::Transfer,
    Kind::Resize,
    Kind::Stall,
    Kind::SlowDiskOrWeather,
    Kind::Distance,
    Kind::HungDisk,
    Kind::SlowLink,
];

/// Every run has these faults, in a random order.
const REQUIRED_KINDS: [Kind; 8] = [
    Kind::Lag,
    Kind::Replace,
    Kind::Transfer,
    Kind::Resize,
    Kind::CrashAll,
    Kind::CrashVoter,
    Kind::CrashFollower,
    Kind::Stall,
];

/// Returns the faults of a run, each with its start time relative to the start of the load.
pub fn plan(random: &mut StdRng, seconds: u64) -> Vec<(Duration, Fault)> {
    let mut plan = Vec::new();
    let mut at = Duration::from_millis(1_500);
    let mut required = REQUIRED_KINDS.to_vec();
    while at < Duration::from_secs(seconds) {
        // Whether the remaining time is only just enough for the required faults.
        let is_last_chance = at + MAX_GAP * required.len() as u32 >= Duration::from_secs(seconds);
        let kind = if !required.is_empty() && (random.random_bool(0.4) || is_last_chance) {
            required.remove(random.random_range(0..required.len()))
        } else {
            ALL_KINDS[random.random_range(0..ALL_KINDS.len() as u32) as usize]
        };
        plan.push((at, fault(random, kind)));
        at += Duration::from_millis(random.random_range(600..MAX_GAP.as_millis() as u64));
    }
    plan
}

/// Generates a fault of the given kind, with random parameters.
fn fault(random: &mut StdRng, kind: Kind) -> Fault {
    let mut time = |from: u64, to: u64| Duration::from_millis(random.random_range(from..to));
    let (down, lasts) = (time(50, 4_000), time(300, 6_000));
    match kind {
        Kind::CrashLeader => Fault::Crash {
            leader: true,
            writes: None,
            down,
        },
        Kind::CrashDuringWrites => Fault::Crash {
            leader: random.random_bool(0.5),
            writes: Some(random.random_range(0..12)),
            down,
        },
        Kind::CrashAll => Fault::CrashAll { down },
        Kind::CrashVoter => Fault::CrashVoter {
            down: time(20, 400),
        },
        Kind::CrashFollower => Fault::CrashFollower {
            down: time(20, 400),
        },
        Kind::Isolate => Fault::Isolate {
            leader: random.random_bool(0.6),
            lasts,
        },
        Kind::OneWay => Fault::OneWay {
            from_leader: random.random_bool(0.5),
            lasts,
        },
        Kind::Split => Fault::Split { lasts },
        Kind::Lag => Fault::Lag {
            lasts: time(5_000, 9_000),
        },
        Kind::Replace => Fault::Replace,
        Kind::Transfer => Fault::Transfer,
        Kind::Resize => Fault::Resize,
        Kind::Stall => Fault::Stall {
            lasts: time(1_500, 3_000),
        },
        Kind::Distance => Fault::Distance {
            round_trip: time(20, 600),
            lasts,
        },
        Kind::HungDisk => Fault::HungDisk {
            lasts: time(1_000, 12_000),
        },
        Kind::SlowLink => Fault::SlowLink {
            lasts: time(3_000, 15_000),
            rate: random.random_range(1_000..30_000),
        },
        Kind::SlowDiskOrWeather if random.random_bool(0.5) => Fault::SlowDisk {
            times: random.random_range(10..100),
            lasts,
        },
        Kind::SlowDiskOrWeather => Fault::Weather {
            lost: random.random_range(0..200),
            doubled: random.random_range(0..200),
            delayed: random.random_range(0..500),
            late: Duration::from_millis(random.random_range(10..800)),
            lasts,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn every_plan_has_many_faults_and_the_required_kinds() {
        for seed in 0..200 {
            let plan = plan(&mut StdRng::seed_from_u64(seed), 60);
            assert!(plan.len() >= 20, "seed {seed} has {}", plan.len());
            let has = |is_kind: fn(&Fault) -> bool| plan.iter().any(|(_, fault)| is_kind(fault));
            assert!(has(|fault| matches!(fault, Fault::Replace | Fault::Resize)));
            assert!(has(|fault| matches!(fault, Fault::Lag { .. })));
            assert!(has(|fault| matches!(fault, Fault::Transfer)));
            assert!(has(|fault| matches!(fault, Fault::Stall { .. })));
            assert!(has(|fault| matches!(fault, Fault::CrashAll { .. })));
        }
    }
}
