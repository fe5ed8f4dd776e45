//! Tests the election of a virtual IP's owner, with three machines on a simulated network segment.
//! Time advances in steps of 50 ms.

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Condition {
    Healthy,
    /// The machine runs, but reports `Fitness::Poor`, as a node that is not ready does.
    Poor,
    /// The machine runs, but neither sends nor receives.
    Unplugged,
    /// The machine's process is paused.
    Frozen,
}

struct Segment {
    now: Instant,
    steps: u32,
    machines: Vec<(Election, Condition)>,
    /// The cluster generation of each machine, by its ID. A restored cluster has a higher
    /// generation than the original.
    generations: [u64; 3],
}

impl Segment {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let machine = |id: u64| {
            (
                // The second argument staggers the machines' timeouts.
                Election::new(id, seed.wrapping_mul(id * 37 + 1) % 977, now),
                Condition::Healthy,
            )
        };
        let machines = (0..3).map(machine).collect();
        Self {
            now,
            steps: 0,
            machines,
            generations: [0; 3],
        }
    }

    /// Runs for `ms` milliseconds. Returns the IDs of the online machines that own the address at
    /// the end, and the highest number of such owners at any one time.
    fn run(&mut self, ms: u32) -> (Vec<usize>, usize) {
        let fitness = |condition| {
            if condition == Condition::Poor {
                Fitness::Poor
            } else {
                Fitness::Good
            }
        };
        let is_online = |condition| matches!(condition, Condition::Healthy | Condition::Poor);
        let (mut owners, mut max_owners) = (Vec::new(), 0);
        for _ in 0..ms / 50 {
            (self.now, self.steps) = (self.now + Duration::from_millis(50), self.steps + 1);
            let mut sent = Vec::new();
            for (election, condition) in self
                .machines
                .iter_mut()
                .filter(|machine| machine.1 != Condition::Frozen)
            {
                // An owner also advertises its claim to the address every 300 ms, which is every
                // sixth step.
                let is_due = election.tick(self.now).advertise || self.steps.is_multiple_of(6);
                let claim = election.claim(fitness(*condition));
                sent.extend(
                    claim
                        .filter(|_| is_due && is_online(*condition))
                        .map(|claim| (election.id, claim)),
                );
            }
            for (election, condition) in self
                .machines
                .iter_mut()
                .filter(|machine| is_online(machine.1))
            {
                let id = election.id;
                for (sender, claim) in sent.iter().filter(|frame| frame.0 != id) {
                    let generation = |id: u64| self.generations[id as usize];
                    // The receiver learns the sender's ID, and how the sender's generation compares
                    // with its own.
                    let sender = (*sender, generation(*sender).cmp(&generation(id)));
                    election.on_advertisement(sender, *claim, fitness(*condition), self.now);
                }
            }
            let all = self.machines.iter().enumerate();
            owners = all
                .filter(|(_, machine)| machine.0.is_owner() && is_online(machine.1))
                .map(|machine| machine.0)
                .collect();
            max_owners = max_owners.max(owners.len());
        }
        (owners, max_owners)
    }
}

#[test]
fn an_address_has_one_owner_within_two_seconds_of_any_fault() {
    for seed in 0..200 {
        for fault in [Condition::Poor, Condition::Unplugged, Condition::Frozen] {
            let mut segment = Segment::new(seed);
            let (first, max_owners) = segment.run(2000);
            assert_eq!((first.len(), max_owners), (1, 1), "seed {seed}");
            assert_eq!(segment.run(5000), (first.clone(), 1), "seed {seed}");
            segment.machines[first[0]].1 = fault;
            let (second, max_owners) = segment.run(2000);
            assert!(
                second.len() == 1 && second != first && max_owners == 1,
                "seed {seed}"
            );
            segment.machines[first[0]].1 = Condition::Healthy;
            let (third, _) = segment.run(400);
            // The address stays with the second owner. The exception is a first owner that was
            // unplugged: it returns with an equal claim, so either machine may win.
            assert_eq!(third.len(), 1, "seed {seed}");
            assert!(
                third == second || fault == Condition::Unplugged,
                "seed {seed}"
            );
            assert_eq!(segment.run(5000), (third, 1), "seed {seed}");
        }
    }
}

#[test]
fn the_newer_generation_takes_the_address_and_keeps_it() {
    for (seed, newer) in (0..200).zip((0..3).cycle()) {
        let mut segment = Segment::new(seed);
        segment.generations[newer] = 1;
        segment.machines[newer].1 = Condition::Frozen;
        assert_eq!(segment.run(2000).0.len(), 1, "seed {seed}");
        segment.machines[newer] = (
            Election::new(newer as u64, seed, segment.now),
            Condition::Healthy,
        );
        assert_eq!(segment.run(2000), (vec![newer], 1), "seed {seed}");
        assert_eq!(segment.run(5000), (vec![newer], 1), "seed {seed}");
    }
}

#[test]
fn the_owner_keeps_its_address_when_all_machines_have_poor_fitness() {
    for seed in 0..200 {
        let mut segment = Segment::new(seed);
        let before = segment.run(2000);
        segment
            .machines
            .iter_mut()
            .for_each(|machine| machine.1 = Condition::Poor);
        assert_eq!(segment.run(5000), before, "seed {seed}");
    }
}
