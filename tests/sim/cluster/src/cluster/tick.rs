//! Every half second of simulated time, runs the parts of each node that work without its daemon,
//! and checks their invariants. These parts are:
//! - The *enforcer*, which *fences* pods. A pod can opt in to run only while its node renews its
//!   Lease. If no renewal comes before the pod's deadline, the enforcer stops the pod.
//! - The test databases, each of which appends to a log on a shared volume.
//! - The clients of the shared file system, which may lose their connection.
//!
//! `Cluster` is the whole simulation. Its field `world` is the state that the hosts share, and
//! `fencing` checks the invariants of fencing.

use std::time::Duration;

use super::{Cluster, set_clock_of};
use crate::host::{HostId, system::now};
use crate::invariants::{Violation, fencing, require};
use crate::story::{Invariant, NODES};

/// The interval between ticks, which is the longest that an enforcer takes to notice a deadline.
pub const PERIOD: Duration = Duration::from_millis(500);

impl Cluster {
    pub(super) fn tick(&mut self) -> Result<(), Violation> {
        self.fencing
            .observe_hosts(&self.world.lock(), self.setup.servers);
        (1..=NODES).try_for_each(|node| self.enforce(node))?;
        let state = &mut *self.world.lock();
        for (node, end) in &state.storage_lost_until {
            let mounter = &state.machines[node].mounter;
            mounter.set_shares_reachable(*end <= now());
        }
        for (app, database) in &mut state.databases {
            let processes = &state.processes;
            require(
                Invariant::SingleWriter,
                database.check_single_writer(processes),
            )?;
            let previous_node = database.recent_commit_node();
            require(
                Invariant::Durability,
                database.advance(processes, &state.storage_lost_until),
            )?;
            if let Some(node) = database
                .recent_commit_node()
                .filter(|node| Some(*node) != previous_node)
            {
                let trace = &mut self.observer.trace;
                trace.line(now(), format_args!("{app} commits on node-{node}"));
            }
        }
        let mut apps = state.databases.keys();
        apps.try_for_each(|app| {
            require(Invariant::Failover, self.fencing.check_failover(state, app))
        })
    }

    /// Runs a node's enforcer if a deadline has passed. Checks that each pod that the enforcer
    /// stops has opted in, and that the node really could not renew its Lease.
    fn enforce(&mut self, node: u64) -> Result<(), Violation> {
        let id = HostId::Node(node);
        let enforcer = self.world.lock().machines[&node].enforcer.clone();
        let is_due = enforcer.next_deadline().is_some_and(|at| at <= now());
        let Some(host) = self.hosts.get_mut(&id).filter(|_| is_due) else {
            return Ok(());
        };
        let running_before = Vec::from_iter(
            (self.world.lock().processes.running.iter())
                .map(|(container, process)| (container.clone(), process.pod.clone())),
        );
        let _entered = host.enter();
        set_clock_of(&self.world, id);
        enforcer.enforce();
        let state = self.world.lock();
        for (container, pod) in running_before {
            if state.processes.running.contains_key(&container) {
                continue;
            }
            let trace = &mut self.observer.trace;
            trace.line(now(), format_args!("node-{node} fences {pod}"));
            require(Invariant::Bystander, fencing::check_opted_in(&state, &pod))?;
            require(
                Invariant::NeedlessFencing,
                self.fencing.check_justified(&state, node, &pod),
            )?;
        }
        Ok(())
    }
}
