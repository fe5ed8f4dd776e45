//! The simulated cluster and its event loop.
//!
//! Each server, each node and the administrator's machine is a *host*: a Tokio runtime of its own.
//! All hosts take turns on one thread. When no host has work, simulated time jumps to the next
//! timer or message. The [`World`] holds the state outside the hosts, such as the network.

pub mod faults;
pub mod network;
pub mod panics;
mod tick;
pub mod world;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use caravel_store::simulation::Disk;
use futures::FutureExt as _;

use crate::host::system::{now, set_clocks};
use crate::host::{Host, HostId};
use crate::invariants::Violation;
use crate::invariants::fencing::Fencing;
use crate::invariants::observer::Observer;
use crate::node::machine::Machine;
use crate::node::programs::NodePrograms;
use crate::story::{NODES, Setup};
use crate::workload::client::Client;
use crate::{node, server};
use world::{Exit, World};

const NO_SKEW: i64 = 0;

pub struct Cluster {
    pub world: World,
    /// Checks the invariants after each committed write.
    pub observer: Observer,
    /// The hosts that are powered on.
    pub hosts: BTreeMap<HostId, Host>,
    setup: Setup,
    /// The servers' disks, by server ID.
    disks: BTreeMap<u64, Disk>,
    /// Checks that the pods of a failed node are stopped and replaced correctly.
    fencing: Fencing,
    next_tick: Duration,
}

impl Cluster {
    /// Boots all hosts. The nodes keep their files in `directory`. If `print` is set, the
    /// simulation's trace is printed.
    pub fn new(setup: Setup, directory: &Path, print: bool) -> Self {
        set_clocks(Duration::ZERO, NO_SKEW);
        let mut cluster = Self {
            world: World::default(),
            observer: Observer::new(directory, print),
            hosts: BTreeMap::new(),
            setup,
            disks: BTreeMap::new(),
            fencing: Fencing::default(),
            next_tick: Duration::ZERO,
        };
        for node in 1..=NODES {
            let programs = NodePrograms {
                world: cluster.world.clone(),
                node,
            };
            let machine = Machine::new(node, directory, programs, setup.sabotage);
            cluster.world.lock().machines.insert(node, machine);
        }
        cluster.all().for_each(|id| cluster.boot(id));
        cluster
    }

    pub fn servers(&self) -> impl Iterator<Item = HostId> + use<> {
        (1..=self.setup.servers).map(HostId::Server)
    }

    pub fn all(&self) -> impl Iterator<Item = HostId> + use<> {
        self.servers()
            .chain((1..=NODES).map(HostId::Node))
            .chain([HostId::User])
    }

    /// Starts the host's daemon. If the host is off, this powers it on first.
    pub fn boot(&mut self, id: HostId) {
        let world = self.world.clone();
        set_clock_of(&world, id);
        let daemon = match id {
            HostId::Server(number) => {
                let disk = self.disks.entry(number).or_default().clone();
                server::run(world.clone(), number, disk, self.setup).boxed()
            }
            HostId::Node(number) => {
                // If only the daemon was killed, the machine keeps its containers and mounts.
                if !self.hosts.contains_key(&id) {
                    world
                        .lock()
                        .machines
                        .entry(number)
                        .and_modify(Machine::reboot);
                }
                node::run(world.clone(), number, self.setup).boxed()
            }
            // The administrator's machine has no daemon.
            HostId::User => std::future::pending().boxed(),
        };
        let _entered = self.hosts.entry(id).or_insert_with(Host::boot).enter();
        tokio::spawn(daemon.map(move |result| {
            let error = result.expect_err("nothing stops a daemon");
            world.lock().exits.push((id, Exit::Failed(error)));
        }));
    }

    /// Cuts a host's power. A server's disk keeps a random part of its unflushed writes.
    pub fn cut_power(&mut self, id: HostId) {
        match id {
            HostId::Server(number) => {
                let disk = self.disks[&number].clone();
                disk.kill();
                self.remove(id);
                self.world.lock().stores.remove(&number);
                self.world.lock().apis.remove(&number);
                disk.restore(rand::random_range(0..=disk.unflushed()));
            }
            HostId::Node(number) => {
                self.remove(id);
                let mut state = self.world.lock();
                state.processes.power_off(number);
                for database in state.databases.values_mut() {
                    database.power_off(number);
                }
            }
            HostId::User => {}
        }
    }

    /// Kills a host's daemon. A node stays on, as a host without tasks, so its containers keep
    /// running. For a server, this is the same as a crash.
    pub fn kill_daemon(&mut self, id: HostId) {
        if let HostId::Server(_) = id {
            return self.cut_power(id);
        }
        self.remove(id);
        self.hosts.insert(id, Host::boot());
    }

    /// Drops a host's tasks, and removes its daemon from the shared state.
    fn remove(&mut self, id: HostId) {
        if let Some(host) = self.hosts.remove(&id) {
            host.kill();
        }
        let mut state = self.world.lock();
        state.running_daemons.remove(&id);
        state.paused_until.remove(&id);
        state.exits.retain(|(host, _)| *host != id);
        if let HostId::Node(number) = id {
            state.node_apis.remove(&number);
            state.drains.remove(&number);
        }
    }

    /// Starts a task of the cluster's administrator.
    pub fn spawn_user<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Client) -> F,
    ) {
        let client = Client::new(self.world.clone(), self.setup.servers);
        let _entered = self.hosts.get_mut(&HostId::User).map(Host::enter);
        tokio::spawn(task(client));
    }

    /// Runs the event loop for `duration` of simulated time. Each iteration handles one instant:
    ///
    /// 1. If a *tick* is due, it does the periodic work outside the hosts, such as checking the
    ///    invariants.
    /// 2. It delivers the messages that have arrived.
    /// 3. It runs the hosts that have work.
    /// 4. It advances the clock to the next timer, tick or message.
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = now() + duration;
        while now() < end {
            if self.next_tick <= now() {
                self.next_tick += tick::PERIOD;
                self.tick()?;
            }
            self.deliver();
            let timer = self.run_due_hosts()?.min(end).min(self.next_tick);
            let arrival = self.world.lock().network.next_arrival();
            let next = arrival.map_or(timer, |arrival| arrival.min(timer));
            set_clocks(next.max(now()), NO_SKEW);
        }
        Ok(())
    }

    /// Delivers the messages that have arrived. Those for a host that is off are dropped.
    fn deliver(&mut self) {
        let arrived = std::iter::from_fn(|| self.world.lock().network.take_arrived());
        for (to, message) in arrived {
            if let Some(_entered) = self.hosts.get_mut(&to).map(Host::enter) {
                set_clock_of(&self.world, to);
                message();
            }
        }
    }

    /// Runs each host that has work to do now. Returns the next time at which a host has work.
    fn run_due_hosts(&mut self) -> Result<Duration, Violation> {
        let now = now();
        let mut next = Duration::MAX;
        for (id, host) in &mut self.hosts {
            // A paused host is not due until its pause ends. That lookup locks the world, and this
            // loop runs at every simulated instant, so it is done only for a host that has work.
            let mut due = host.due();
            if due <= now {
                due = *self.world.lock().paused_until.get(id).unwrap_or(&due);
            }
            if due > now {
                next = next.min(due);
                continue;
            }
            set_clock_of(&self.world, *id);
            host.run();
            let mut state = self.world.lock();
            // If this server has applied writes that the observer has not checked, check them.
            if let HostId::Server(number) = id
                && let Some(store) = state.stores.get(number).cloned()
                && store.snapshot().revision() > self.observer.revision
            {
                let _entered = host.enter();
                self.observer.follow(&store, &mut state)?;
            }
            next = next.min(host.due());
        }
        Ok(next)
    }
}

/// Sets the thread's wall clock to that of host `id`, which may be skewed.
fn set_clock_of(world: &World, id: HostId) {
    set_clocks(
        now(),
        world.lock().skews.get(&id).copied().unwrap_or_default(),
    );
}
