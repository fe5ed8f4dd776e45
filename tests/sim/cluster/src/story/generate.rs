//! Generates a *story* from a seed: the user operations and faults of one simulated run, each with
//! the second at which it begins.
//!
//! Each story uses only a few applications and a few kinds of *disruption* (a fault, a drain, a
//! taint or a quota). The story repeats these few often, so that even rare sequences of them occur.

mod outage;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::host::HostId;
use crate::invariants::objects::Object;
use crate::story::{Fault, NODES, Operation, Setup, Step, Story, Victim, WriteFault};
use crate::workload::apps::{self, AUTOSCALED, BROKEN_IMAGE};

const STORY_SECONDS: u64 = 360;
/// [`Generator::disruption`] maps each number below this to a kind of disruption.
const KINDS_OF_DISRUPTION: u8 = 15;

/// The random number generator, with methods that draw the parts of a story.
struct Generator(StdRng);

/// Generates the story of `seed`. The workloads are created at second 0. The story then repeatedly
/// advances the time, picks a workload, and adds steps.
pub fn story(seed: u64) -> Story {
    let mut generator = Generator(StdRng::seed_from_u64(seed));
    let servers = generator.pick(&[3, 3, 3, 5]);
    let workloads = generator.some_workloads();
    let kinds = generator.some_kinds_of_disruption();
    let mut at: u64 = 0;
    let mut steps = Vec::from_iter(workloads.iter().map(|workload| (at, creation(workload))));
    while at < STORY_SECONDS {
        at += generator.pick(&[0, 0, 1, 2, 5, 10, 25, 45]);
        let workload = generator.pick(&workloads);
        if apps::is_database(&workload["spec"]["template"]) && generator.chance(1, 3) {
            // An outage of the database's node is a sequence of steps, each with its delay.
            let (outage, seconds) = generator.outage(workload.name(), servers);
            steps.extend(outage.into_iter().map(|(delay, step)| (at + delay, step)));
            at += seconds;
            continue;
        }
        let step = generator.step(workload, &kinds, servers);
        // A deleted workload is created again a little later.
        if matches!(step, Step::User(Operation::Delete { .. })) {
            steps.push((at + generator.pick(&[1, 5, 20]), creation(workload)));
        }
        steps.push((at, step));
        for following in generator.disruption_between_writes(&kinds, servers) {
            steps.push((at, following));
        }
    }
    // The sort is stable, so a `Wait` stays before the step that it delays.
    steps.sort_by_key(|(at, _)| *at);
    Story {
        setup: Setup {
            seed,
            servers,
            // The cluster has no deliberate defect.
            sabotage: None,
        },
        steps,
    }
}

fn creation(workload: &Object) -> Step {
    Step::User(Operation::Create {
        app: workload.name().into(),
    })
}

impl Generator {
    /// Returns true in `times` of `out_of` cases.
    fn chance(&mut self, times: u32, out_of: u32) -> bool {
        self.0.random_ratio(times, out_of)
    }

    /// Picks one of `choices`. Repeating a choice makes it more likely.
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    fn some_workloads(&mut self) -> Vec<&'static Object> {
        let all = Vec::from_iter(apps::workloads());
        let count = self.pick(&[1, 2, 3]);
        all.sample(&mut self.0, count).copied().collect()
    }

    /// Each kind of disruption is used in one story of three.
    fn some_kinds_of_disruption(&mut self) -> Vec<u8> {
        let mut kinds = Vec::new();
        for kind in 0..KINDS_OF_DISRUPTION {
            if self.chance(1, 3) {
                kinds.push(kind);
            }
        }
        kinds
    }

    /// Returns a disruption of one of `kinds`, a fault of one of the workload's processes, or a
    /// user's operation on the workload.
    fn step(&mut self, workload: &Object, kinds: &[u8], servers: u64) -> Step {
        if let Some(&kind) = kinds.choose(&mut self.0)
            && self.chance(1, 3)
        {
            self.disruption(kind, servers)
        } else if self.chance(1, 5) {
            Step::Fault(self.process_fault(workload))
        } else {
            Step::User(self.operation(workload))
        }
    }

    /// One time in four, returns steps that wait for a few API writes and then begin a disruption.
    /// A fault at a random second would seldom fall between two related writes of a controller or
    /// a node.
    fn disruption_between_writes(&mut self, kinds: &[u8], servers: u64) -> Vec<Step> {
        let Some(&kind) = kinds.choose(&mut self.0) else {
            return Vec::new();
        };
        if !self.chance(1, 4) {
            return Vec::new();
        }
        let writes = self.0.random_range(1..25);
        let disruption = self.disruption(kind, servers);
        let interruption = self.interruption(&disruption);
        let mut steps = vec![Step::Wait { writes }, disruption];
        steps.extend(interruption);
        steps
    }

    /// A duration for a fault. There are choices both shorter and longer than each of these: the
    /// election timeout, the pods' toleration of 30 s, and the nodes' grace period of 50 s.
    fn seconds(&mut self) -> u64 {
        self.pick(&[1, 4, 10, 25, 45, 60, 100])
    }

    fn operation(&mut self, workload: &Object) -> Operation {
        let app = workload.name().to_owned();
        let replicas = self.0.random_range(0..=5);
        // A random digit selects the operation, so the pattern `1..=4` matches 4 times out of 10.
        // If the selected operation does not suit the workload, a pod is deleted instead.
        let digit = self.0.random_range(0..10);
        match (workload.kind(), digit) {
            ("Job", 0..=2) | ("CronJob", 0) => Operation::Delete {
                app,
                propagation: self.pick(&["Background", "Foreground"]).into(),
            },
            (_, 0) => Operation::Delete {
                app,
                propagation: self.pick(&["Background", "Foreground", "Orphan"]).into(),
            },
            // `Protect` makes an admission policy refuse the deletion of finished Jobs.
            ("CronJob", 1..=2) if app == "backup" => Operation::Protect { app },
            // `Load` sets the traffic to the amount that `pods` pods can serve.
            ("Deployment", 1..=4) if app == AUTOSCALED => Operation::Load { pods: replicas },
            // A workload with one replica has a volume that only one pod may use, so it is not
            // scaled.
            ("Deployment" | "StatefulSet", 1..=4) if workload["spec"]["replicas"] != 1 => {
                Operation::Scale { app, replicas }
            }
            // An ordered StatefulSet does not always recover from a broken image by itself, so it
            // gets only working images.
            ("StatefulSet", 5..=7) if workload["spec"]["podManagementPolicy"] != "Parallel" => {
                Operation::RollOut {
                    app,
                    image: self.pick(&["v1", "v2", "v3"]).into(),
                }
            }
            ("Deployment" | "DaemonSet" | "StatefulSet", 5..=7) => Operation::RollOut {
                app,
                image: self.pick(&["v1", "v2", BROKEN_IMAGE]).into(),
            },
            ("Deployment" | "Job" | "CronJob", 8) => Operation::Suspend {
                app,
                seconds: self.seconds(),
            },
            _ => Operation::DeletePod { app },
        }
    }

    fn process_fault(&mut self, workload: &Object) -> Fault {
        let app = workload.name().to_owned();
        // A process may hang only if it has a liveness probe, or it would never be restarted.
        let probe = workload.pointer("/spec/template/spec/containers/0/livenessProbe");
        if probe.is_some() && self.0.random() {
            Fault::Hang { app }
        } else {
            Fault::Exit { app }
        }
    }

    /// Half of the time, returns steps that kill a node's daemon while the daemon handles
    /// `disruption`. `BusyNode` is the node of the pod or claim that was written last.
    fn interruption(&mut self, disruption: &Step) -> Vec<Step> {
        if self.chance(1, 2) {
            return Vec::new();
        }
        let host = match disruption {
            Step::Fault(Fault::Shutdown { node, .. } | Fault::Pressure { node, .. }) => {
                Victim::Host(HostId::Node(*node))
            }
            Step::Fault(Fault::Writes { .. } | Fault::Starts { .. }) => Victim::BusyNode,
            _ => return Vec::new(),
        };
        let (writes, seconds) = (self.0.random_range(1..7), self.pick(&[1, 4]));
        vec![
            Step::Wait { writes },
            Step::Fault(Fault::Kill { host, seconds }),
        ]
    }

    /// Returns a disruption with a random victim and duration. Kinds are plain numbers, so that
    /// they can be drawn at random, and this function alone gives them a meaning.
    fn disruption(&mut self, kind: u8, servers: u64) -> Step {
        let (seconds, node) = (self.seconds(), self.0.random_range(1..=NODES));
        let host = match self.0.random_range(0..10) {
            0 => Victim::AllServers,
            1..=3 => Victim::Leader,
            4 => Victim::Host(HostId::Server(self.0.random_range(1..=servers))),
            5..=7 => Victim::BusyNode,
            _ => Victim::Host(HostId::Node(node)),
        };
        match kind {
            0 => Step::User(Operation::Drain { node, seconds }),
            1 => Step::User(Operation::Taint { node, seconds }),
            2 => Step::User(Operation::Quota {
                pods: self.0.random_range(2..15),
            }),
            3 => Step::Fault(Fault::Crash { host, seconds }),
            4 => Step::Fault(Fault::Replace { node }),
            5 => Step::Fault(Fault::Pause { host, seconds }),
            6 => Step::Fault(Fault::Cut {
                host,
                one_way: self.0.random(),
                seconds,
            }),
            // The skew, in seconds, stays small. Servers would correct a larger skew over their
            // peer port, which is not simulated.
            7 => Step::Fault(Fault::Clock {
                host,
                ahead: self.pick(&[-25, -3, 0, 3, 25]),
            }),
            8 => Step::Fault(Fault::Kill { host, seconds }),
            9 => Step::Fault(Fault::Panic {
                host,
                component: self.0.random_range(0..100),
            }),
            10 => Step::Fault(Fault::Shutdown { node, seconds }),
            11 => Step::Fault(Fault::Pressure { node, seconds }),
            // Half of all container starts fail or time out.
            12 => Step::Fault(Fault::Starts { seconds }),
            // The numbers 13 and 14 both select this kind, so it is twice as likely as the others.
            _ => Step::Fault(Fault::Writes {
                // API writes fail or are slow, in the way that `are` says. This affects the writers
                // whose name contains `of`, so "" selects all.
                of: self
                    .pick(&["", "", "", "set", "scheduler", "job", "node", "kubelet"])
                    .into(),
                are: self.pick(&WriteFault::ALL),
                seconds,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_story_round_trips_through_its_text() {
        for story in (0..50).map(story) {
            assert_eq!(story.to_string().parse::<Story>().unwrap(), story);
        }
    }
}
