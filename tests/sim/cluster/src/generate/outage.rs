//! Faults that are aimed at a database's node, and at the moments of its failover.

use rand::RngExt as _;

use super::{Dice, KINDS_OF_DISRUPTION};
use crate::apps;
use crate::story::{Fault, Operation, Step, Victim, WriteFault};
use crate::world::LEASE_WRITER;

impl Dice {
    /// The steps, each with its delay, and the seconds until the story goes on.
    pub(super) fn outage(&mut self, app: &str, servers: u64) -> (Vec<(u64, Step)>, u64) {
        let host = Victim::NodeOf(app.to_owned());
        // In the middle range, the node returns as its lease ends, or as the leader revokes it.
        let close = self.0.random_range(10..25);
        let seconds = self.pick(&[4, close, close, 45, 90]);
        let mut steps = Vec::new();
        if self.0.random_ratio(1, 3) {
            let storage = Fault::Storage {
                host: host.clone(),
                seconds: seconds + self.pick(&[0, 0, 20]),
            };
            steps.push((0, Step::Fault(storage)));
        }
        let begins = self.pick(&[0, 2]);
        steps.push((begins, Step::Fault(self.silence(host, seconds))));
        if self.0.random_ratio(2, 3) {
            let later = self.0.random_range(1..25);
            steps.push((self.pick(&[0, later]), self.complication(app, servers)));
        }
        // Other steps postpone the deadline of a failover.
        (steps, self.pick(&[0, seconds, seconds]))
    }

    fn silence(&mut self, host: Victim, seconds: u64) -> Fault {
        match self.0.random_range(0..4) {
            0 => Fault::Crash { host, seconds },
            1 => Fault::Kill { host, seconds },
            2 => Fault::Pause { host, seconds },
            _ => Fault::Cut {
                host,
                one_way: self.0.random(),
                seconds,
            },
        }
    }

    fn complication(&mut self, app: &str, servers: u64) -> Step {
        let (node, seconds) = (Victim::NodeOf(app.to_owned()), self.seconds());
        Step::Fault(match self.0.random_range(0..8) {
            0 => self.silence(Victim::Leader, seconds),
            1 => self.silence(node, seconds),
            2 => Fault::Clock {
                host: if self.0.random() {
                    node
                } else {
                    Victim::Leader
                },
                ahead: self.pick(&[-25, 25]),
            },
            3 | 4 => Fault::Writes {
                of: self
                    .pick(&[LEASE_WRITER, "kubelet", "fencing", "attach"])
                    .into(),
                are: self.pick(&WriteFault::ALL),
                seconds,
            },
            5 if apps::is_fenced(app) => {
                let app = app.to_owned();
                return Step::User(Operation::OptOut { app, seconds });
            }
            6 => return Step::User(self.operation(apps::workload(app))),
            _ => {
                let kind = self.0.random_range(0..KINDS_OF_DISRUPTION);
                return self.disruption(kind, servers);
            }
        })
    }
}
