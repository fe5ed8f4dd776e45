//! Tests the election of a virtual IP's owner, with three machines on a simulated network segment.

use super::*;

/// The simulated time of one step.
const STEP_MS: u32 = 50;
/// An owner repeats its claim to the address every 300 ms.
const STEPS_PER_ADVERTISEMENT: u32 = 300 / STEP_MS;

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

impl Condition {
    fn fitness(self) -> Fitness {
        if self == Self::Poor {
            Fitness::Poor
        } else {
            Fitness::Good
        }
    }

    fn is_online(self) -> bool {
        matches!(self, Self::Healthy | Self::Poor)
    }
}

struct Machine {
    election: Election,
    condition: Condition,
}

/// The owners of the address during a run. Only online machines count.
#[derive(Debug, PartialEq)]
struct Owners {
    at_end: Vec<usize>,
    most_at_once: usize,
}

impl Owners {
    /// The machine `id` owns the address at the end, and there were never two owners.
    fn only(id: usize) -> Self {
        Self {
            at_end: vec![id],
            most_at_once: 1,
        }
    }
}

struct Segment {
    now: Instant,
    steps: u32,
    /// The machines, by ID.
    machines: Vec<Machine>,
    /// The cluster generation of each machine, by its ID. A restored cluster has a higher
    /// generation than the original.
    generations: [u64; 3],
}

impl Segment {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let machine = |id: u64| {
            // The factors are arbitrary. They give the machines different timeouts.
            let skew_seed = seed.wrapping_mul(id * 37 + 1) % 977;
            Machine {
                election: Election::new(id, skew_seed, now),
                condition: Condition::Healthy,
            }
        };
        let machines = (0..3).map(machine).collect();
        Self {
            now,
            steps: 0,
            machines,
            generations: [0; 3],
        }
    }

    fn run_ms(&mut self, ms: u32) -> Owners {
        let mut owners = Owners {
            at_end: Vec::new(),
            most_at_once: 0,
        };
        for _ in 0..ms / STEP_MS {
            self.now += Duration::from_millis(STEP_MS.into());
            self.steps += 1;
            let claims = self.tick();
            self.deliver(&claims);
            owners.at_end = self.online_owners();
            owners.most_at_once = owners.most_at_once.max(owners.at_end.len());
        }
        owners
    }

    /// Ticks every running machine. Returns the claims that are sent, each with its sender's ID.
    fn tick(&mut self) -> Vec<(u64, Claim)> {
        let is_periodic_step = self.steps.is_multiple_of(STEPS_PER_ADVERTISEMENT);
        let mut claims = Vec::new();
        for Machine {
            election,
            condition,
        } in &mut self.machines
        {
            if *condition == Condition::Frozen {
                continue;
            }
            let step = election.tick(self.now);
            let sends = (step.advertise || is_periodic_step) && condition.is_online();
            if sends && let Some(claim) = election.claim(condition.fitness()) {
                claims.push((election.id, claim));
            }
        }
        claims
    }

    /// Passes each claim to every online machine but its sender.
    fn deliver(&mut self, claims: &[(u64, Claim)]) {
        for Machine {
            election,
            condition,
        } in &mut self.machines
        {
            for &(sender, claim) in claims {
                if !condition.is_online() || sender == election.id {
                    continue;
                }
                let own_generation = self.generations[election.id as usize];
                let generation_order = self.generations[sender as usize].cmp(&own_generation);
                election.on_advertisement(
                    (sender, generation_order),
                    claim,
                    condition.fitness(),
                    self.now,
                );
            }
        }
    }

    fn online_owners(&self) -> Vec<usize> {
        self.machines
            .iter()
            .filter(|machine| machine.election.is_owner() && machine.condition.is_online())
            .map(|machine| machine.election.id as usize)
            .collect()
    }
}

#[test]
fn an_address_has_one_owner_within_two_seconds_of_any_fault() {
    for seed in 0..200 {
        for fault in [Condition::Poor, Condition::Unplugged, Condition::Frozen] {
            let mut segment = Segment::new(seed);
            // One owner is elected, and keeps the address while nothing fails.
            let elected = segment.run_ms(2000);
            assert_eq!(elected.at_end.len(), 1, "seed {seed}");
            let first = elected.at_end[0];
            assert_eq!(elected.most_at_once, 1, "seed {seed}");
            assert_eq!(segment.run_ms(5000), Owners::only(first), "seed {seed}");
            // The owner fails. Another machine must take over, and there must never be two owners.
            segment.machines[first].condition = fault;
            let failed_over = segment.run_ms(2000);
            assert_eq!(failed_over.at_end.len(), 1, "seed {seed}");
            let second = failed_over.at_end[0];
            assert_eq!(failed_over.most_at_once, 1, "seed {seed}");
            assert_ne!(second, first, "seed {seed}");
            // The first owner recovers.
            segment.machines[first].condition = Condition::Healthy;
            let recovered = segment.run_ms(400);
            // The address stays with the second owner. The exception is a first owner that was
            // unplugged: it returns with an equal claim, so either machine may win.
            assert_eq!(recovered.at_end.len(), 1, "seed {seed}");
            let third = recovered.at_end[0];
            assert!(
                third == second || fault == Condition::Unplugged,
                "seed {seed}"
            );
            assert_eq!(segment.run_ms(5000), Owners::only(third), "seed {seed}");
        }
    }
}

#[test]
fn the_newer_generation_takes_the_address_and_keeps_it() {
    for seed in 0..200_u64 {
        // The machines take turns at having the newer generation.
        let newer = seed as usize % 3;
        let mut segment = Segment::new(seed);
        segment.generations[newer] = 1;
        // The machine of the newer generation is absent at first, so an older one becomes the
        // owner.
        segment.machines[newer].condition = Condition::Frozen;
        assert_eq!(segment.run_ms(2000).at_end.len(), 1, "seed {seed}");
        // That machine now starts, and must take the address from the healthy owner.
        segment.machines[newer] = Machine {
            election: Election::new(newer as u64, seed, segment.now),
            condition: Condition::Healthy,
        };
        assert_eq!(segment.run_ms(2000), Owners::only(newer), "seed {seed}");
        assert_eq!(segment.run_ms(5000), Owners::only(newer), "seed {seed}");
    }
}

#[test]
fn the_owner_keeps_its_address_when_all_machines_have_poor_fitness() {
    for seed in 0..200 {
        let mut segment = Segment::new(seed);
        let before = segment.run_ms(2000);
        for machine in &mut segment.machines {
            machine.condition = Condition::Poor;
        }
        assert_eq!(segment.run_ms(5000), before, "seed {seed}");
    }
}
