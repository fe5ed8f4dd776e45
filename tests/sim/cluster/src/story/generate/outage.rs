//! Generates an outage of the node that runs a test database, often with a second fault during the
//! failover. The steps become part of a *story*, the script of one simulated run.
//!
//! A database may be *fenced*: a node that cannot renew its Lease stops the database's pod. After
//! about 20 s the leader then *revokes* the pod, which lets the database start on another node.
//!
//! A `Generator` wraps a random number generator, `self.0`. Its method `pick` chooses an element of
//! a list, so a value that is listed twice is twice as likely.

use rand::RngExt as _;

use super::{Generator, KINDS_OF_DISRUPTION};
use crate::cluster::world::LEASE_WRITER;
use crate::story::{Fault, Operation, Step, Victim, WriteFault};
use crate::workload::apps;

impl Generator {
    /// Returns the steps of an outage, each with its delay in seconds, and the number of seconds
    /// after which the story continues.
    pub(super) fn outage(&mut self, app: &str, servers: u64) -> (Vec<(u64, Step)>, u64) {
        let host = Victim::NodeOf(app.to_owned());
        // An outage of 10 to 25 s provokes races: it ends just when the node has to stop the pod,
        // or just when the leader revokes the pod.
        let racy_seconds = self.0.random_range(10..25);
        let seconds = self.pick(&[4, racy_seconds, racy_seconds, 45, 90]);
        let mut steps = Vec::new();
        if self.0.random_ratio(1, 3) {
            // The node also loses its connection to the shared file system.
            let extra_seconds = self.pick(&[0, 0, 20]);
            let storage = Fault::Storage {
                host: host.clone(),
                seconds: seconds + extra_seconds,
            };
            steps.push((0, Step::Fault(storage)));
        }
        let delay = self.pick(&[0, 2]);
        steps.push((delay, Step::Fault(self.make_unresponsive(host, seconds))));
        if self.0.random_ratio(2, 3) {
            let later = self.0.random_range(1..25);
            let delay = self.pick(&[0, later]);
            steps.push((delay, self.complication(app, servers)));
        }
        // Each further step during the outage would extend the time that the simulation's checks
        // allow for a failover. To keep those checks strict, the story usually waits until the
        // outage is over.
        let continue_after = self.pick(&[0, seconds, seconds]);
        (steps, continue_after)
    }

    fn make_unresponsive(&mut self, host: Victim, seconds: u64) -> Fault {
        // `Crash` is a power failure, `Kill` affects only the daemon, and `Cut` is a partition.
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

    /// Returns a second fault, or a user's operation, to happen during the failover.
    fn complication(&mut self, app: &str, servers: u64) -> Step {
        let app_host = Victim::NodeOf(app.to_owned());
        let seconds = self.seconds();
        match self.0.random_range(0..8) {
            0 => Step::Fault(self.make_unresponsive(Victim::Leader, seconds)),
            1 => Step::Fault(self.make_unresponsive(app_host, seconds)),
            2 => {
                let host = if self.0.random() {
                    app_host
                } else {
                    Victim::Leader
                };
                let ahead = self.pick(&[-25, 25]);
                Step::Fault(Fault::Clock { host, ahead })
            }
            // Half of the API writes of one component fail or are slow.
            3 | 4 => {
                let writer = self.pick(&[LEASE_WRITER, "kubelet", "fencing", "attach"]);
                let write_fault = self.pick(&WriteFault::ALL);
                Step::Fault(Fault::Writes {
                    of: writer.into(),
                    are: write_fault,
                    seconds,
                })
            }
            // The user turns fencing off for a while.
            5 if apps::manifest_opts_in_to_fencing(app) => {
                let app = app.to_owned();
                Step::User(Operation::OptOut { app, seconds })
            }
            6 => Step::User(self.operation(apps::workload(app))),
            // Any of the disruptions that also occur outside an outage.
            _ => {
                let kind = self.0.random_range(0..KINDS_OF_DISRUPTION);
                self.disruption(kind, servers)
            }
        }
    }
}
