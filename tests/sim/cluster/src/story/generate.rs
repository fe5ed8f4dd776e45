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

pub fn story(seed: u64) -> Story {
    let mut generator = Generator(StdRng::seed_from_u64(seed));
    let servers = generator.pick(&[3, 3, 3, 5]);
    let (all_workloads, workload_count) = (
        Vec::from_iter(apps::workloads()),
        generator.pick(&[1, 2, 3]),
    );
    let workloads = Vec::from_iter(
        all_workloads
            .sample(&mut generator.0, workload_count)
            .copied(),
    );
    let disruptions =
        Vec::from_iter((0..KINDS_OF_DISRUPTION).filter(|_| generator.0.random_ratio(1, 3)));
    // Returns the step that creates a workload, at second 0.
    let create = |workload: &&Object| {
        (
            0,
            Step::User(Operation::Create {
                app: workload.name().into(),
            }),
        )
    };
    let mut steps = Vec::from_iter(workloads.iter().map(create));
    let mut at = 0;
    while at < STORY_SECONDS {
        at += generator.pick(&[0, 0, 1, 2, 5, 10, 25, 45]);
        let workload = generator.pick(&workloads);
        if apps::is_database(&workload["spec"]["template"]) && generator.0.random_ratio(1, 3) {
            // An outage is a prepared sequence of steps, each with its delay.
            let (outage, seconds) = generator.outage(workload.name(), servers);
            steps.extend(outage.into_iter().map(|(delay, step)| (at + delay, step)));
            at += seconds;
            continue;
        }
        let step = match disruptions.choose(&mut generator.0) {
            Some(kind) if generator.0.random_ratio(1, 3) => generator.disruption(*kind, servers),
            _ if generator.0.random_ratio(1, 5) => Step::Fault(generator.process_fault(workload)),
            _ => Step::User(generator.operation(workload)),
        };
        // A deleted workload is created again a little later.
        if matches!(step, Step::User(Operation::Delete { .. })) {
            steps.push((at + generator.pick(&[1, 5, 20]), create(&workload).1));
        }
        steps.push((at, step));
        // A fault at a random second would seldom fall between two related writes of a controller
        // or a node. So some disruptions are timed to come a few writes after this step.
        if let Some(kind) = disruptions
            .choose(&mut generator.0)
            .filter(|_| generator.0.random_ratio(1, 4))
        {
            steps.push((
                at,
                Step::Wait {
                    writes: generator.0.random_range(1..25),
                },
            ));
            let disruption = generator.disruption(*kind, servers);
            let interruption = generator.interruption(&disruption);
            steps.push((at, disruption));
            steps.extend(interruption.into_iter().map(|step| (at, step)));
        }
    }
    steps.sort_by_key(|(at, _)| *at);
    Story {
        setup: Setup {
            seed,
            servers,
            sabotage: None,
        },
        steps,
    }
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    /// A duration for a fault. There are choices both shorter and longer than each of these: the
    /// election timeout, the pods' toleration of 30 s, and the nodes' grace period of 50 s.
    fn seconds(&mut self) -> u64 {
        self.pick(&[1, 4, 10, 25, 45, 60, 100])
    }

    fn operation(&mut self, workload: &Object) -> Operation {
        let app = workload.name().to_owned();
        let replicas = self.0.random_range(0..=5);
        // The second value is a random digit, so each range is a probability in tenths.
        match (workload.kind(), self.0.random_range(0..10)) {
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
        let host = match disruption {
            _ if self.0.random_ratio(1, 2) => return Vec::new(),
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
