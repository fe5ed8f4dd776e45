//! Injects the faults of a *story*, the script of one simulated run, and boots hosts again when
//! their downtime is over. A *host* is a simulated server or node. `cluster.world` is the state
//! that the simulated hosts share. Most faults only set a deadline there, which the affected part
//! reads.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::IteratorRandom as _;

use crate::cluster::Cluster;
use crate::cluster::panics;
use crate::cluster::world::{Exit, World};
use crate::host::{Host, HostId, system::now};
use crate::invariants::objects::Object;
use crate::invariants::observer::node_of;
use crate::invariants::{Violation, require};
use crate::node;
use crate::node::processes::Process;
use crate::node::programs::NodePrograms;
use crate::story::{Fault, INJECTED_MESSAGE, Invariant, Victim};
use crate::workload::client::Request;

#[derive(Default)]
pub struct Faults {
    /// When each host that is off boots again.
    reboots: BTreeMap<HostId, Duration>,
    /// The nodes that are being replaced, each with the UID of its deleted Node object. Such a node
    /// stays off until its Node object and its pods are gone.
    replaced: BTreeMap<u64, String>,
    /// The time at which the last fault with a duration ends.
    pub end: Duration,
}

impl Faults {
    #[expect(clippy::too_many_lines, reason = "one arm for each fault")]
    pub fn begin(&mut self, cluster: &mut Cluster, fault: Fault) -> Result<(), Violation> {
        // Returns the time at which a fault of this duration ends, and records it.
        let mut ends_after = |seconds| {
            let end = now() + Duration::from_secs(seconds);
            self.end = self.end.max(end);
            end
        };
        match fault {
            Fault::Crash { host, seconds } => {
                for id in victims(cluster, host) {
                    cluster.cut_power(id);
                    self.reboots.insert(id, ends_after(seconds));
                }
            }
            // The machine dies and its Node is deleted. `boot_due_hosts` lets it join again later.
            Fault::Replace { node } => {
                let Some(object) = node_object(cluster, node) else {
                    return Ok(());
                };
                cluster
                    .world
                    .lock()
                    .machines
                    .entry(node)
                    .and_modify(|machine| machine.was_removed = true);
                cluster.cut_power(HostId::Node(node));
                self.reboots.remove(&HostId::Node(node));
                self.replaced.insert(node, delete(cluster, object));
            }
            // Only the daemon dies. A node's containers keep running.
            Fault::Kill { host, seconds } => {
                for id in victims(cluster, host) {
                    cluster.kill_daemon(id);
                    self.reboots.insert(id, ends_after(seconds));
                }
            }
            Fault::Shutdown { node, seconds } => {
                let end = ends_after(seconds);
                shut_down(cluster, node, end - now());
            }
            Fault::Panic { host, component } => {
                for id in victims(cluster, host) {
                    panics::inject(cluster, id, component)?;
                }
            }
            Fault::Exit { app } => affect_random_process(&cluster.world, &app, exit_with_failure),
            Fault::Hang { app } => affect_random_process(&cluster.world, &app, hang),
            // Half of all container starts fail or time out.
            Fault::Starts { seconds } => {
                cluster.world.lock().starts_fail_until = ends_after(seconds)
            }
            // The container runtime hangs or fails.
            Fault::Runtime {
                node,
                hangs,
                seconds,
            } => {
                let fault = (hangs, ends_after(seconds));
                cluster.world.lock().runtime_faults.insert(node, fault);
            }
            Fault::Pressure { node, seconds } => {
                *cluster.world.lock().machines[&node]
                    .hardware
                    .short_of_memory_until
                    .lock() = ends_after(seconds);
            }
            Fault::Pause { host, seconds } => {
                for id in victims(cluster, host) {
                    cluster
                        .world
                        .lock()
                        .paused_until
                        .insert(id, ends_after(seconds));
                }
            }
            // A network partition. With `one_way`, only the host's incoming messages are lost.
            Fault::Cut {
                host,
                one_way,
                seconds,
            } => {
                for id in victims(cluster, host) {
                    let network = &mut cluster.world.lock().network;
                    for other in cluster.all() {
                        network.cut(other, id, ends_after(seconds));
                        if !one_way {
                            network.cut(id, other, ends_after(seconds));
                        }
                    }
                }
            }
            // The node cannot reach the shared file system.
            Fault::Storage { host, seconds } => {
                for id in victims(cluster, host) {
                    if let HostId::Node(node) = id {
                        let mut state = cluster.world.lock();
                        state.storage_lost_until.insert(node, ends_after(seconds));
                        state.machines[&node].mounter.set_shares_reachable(false);
                    }
                }
            }
            Fault::Clock { host, ahead } => {
                for id in victims(cluster, host) {
                    cluster.world.lock().skews.insert(id, ahead);
                }
            }
            // Half of the API writes of the matching writers are slow, refused or lost.
            Fault::Writes {
                of: writer,
                are: write_fault,
                seconds,
            } => {
                cluster
                    .world
                    .lock()
                    .write_faults
                    .push((writer, write_fault, ends_after(seconds)));
            }
        }
        Ok(())
    }

    /// Handles the daemons that have exited, as systemd would. A daemon that failed because of an
    /// injected panic is restarted after two seconds. Any other failure fails the run.
    pub fn handle_exits(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        let world = cluster.world.clone();
        for (id, exit) in std::iter::from_fn(|| world.lock().exits.pop()) {
            let downtime = match exit {
                Exit::PowerOff(downtime) => {
                    cluster.cut_power(id);
                    downtime
                }
                Exit::Failed(error) if format!("{error:#}").contains(INJECTED_MESSAGE) => {
                    cluster.kill_daemon(id);
                    Duration::from_secs(2)
                }
                Exit::Failed(error) => {
                    return require(
                        Invariant::Panic,
                        Err(error.context(format!("{id:?} exited"))),
                    );
                }
            };
            self.reboots.insert(id, now() + downtime);
        }
        Ok(())
    }

    /// Boots the hosts whose downtime is over, and the replaced nodes whose Node and unfinished
    /// pods have been removed.
    pub fn boot_due_hosts(&mut self, cluster: &mut Cluster) {
        self.delete_recreated_nodes(cluster);
        let world = cluster.world.clone();
        let is_gone = |node: &u64, _deleted_uid: &mut String| {
            let objects = &world.lock().objects;
            let name = node::name(*node);
            objects.get("Node", &name).is_none()
                && objects
                    .list("Pod")
                    .all(|pod| pod.node() != name || pod.is_finished())
        };
        let ready_to_rejoin = self
            .replaced
            .extract_if(.., is_gone)
            .map(|(node, _)| HostId::Node(node));
        let due = self
            .reboots
            .extract_if(.., |_, at| *at <= now())
            .map(|(id, _)| id);
        for id in due.chain(ready_to_rejoin) {
            cluster
                .observer
                .trace
                .line(now(), format_args!("{id:?} boots"));
            cluster.boot(id);
        }
    }

    /// A delayed registration request can recreate the Node of a dead machine. This deletes such
    /// Nodes again.
    fn delete_recreated_nodes(&mut self, cluster: &mut Cluster) {
        for (node, deleted_uid) in &mut self.replaced {
            if let Some(object) =
                node_object(cluster, *node).filter(|object| object.uid() != deleted_uid)
            {
                *deleted_uid = delete(cluster, object);
            }
        }
    }
}

fn node_object(cluster: &Cluster, node: u64) -> Option<Object> {
    let world = cluster.world.lock();
    world.objects.get("Node", &node::name(node)).cloned()
}

/// Deletes `object` as the administrator, and returns its UID.
fn delete(cluster: &mut Cluster, object: Object) -> String {
    let uid = object.uid().to_owned();
    cluster.spawn_user(|mut client| async move {
        client.send(Request::delete(&object, "Background")).await;
    });
    uid
}

/// Begins a graceful node shutdown: the node stops its pods, and then powers off for `downtime`.
fn shut_down(cluster: &mut Cluster, node: u64, downtime: Duration) {
    let (world, id) = (cluster.world.clone(), HostId::Node(node));
    let Some(drain) = world.lock().drains.remove(&node) else {
        return;
    };
    // While this guard lives, tasks are spawned on the node's host.
    let _entered = cluster.hosts.get_mut(&id).map(Host::enter);
    tokio::spawn(async move {
        drain.run().await;
        world.lock().exits.push((id, Exit::PowerOff(downtime)));
    });
}

fn exit_with_failure(_: &mut Process) -> Option<i32> {
    Some(1)
}

/// Makes the process hang, unless it is `setup`, the command of init containers. They have no
/// liveness probe, so nothing would end their hang.
fn hang(process: &mut Process) -> Option<i32> {
    process.is_hung = process.program != "setup";
    None
}

/// Applies `fault` to a random process of the application. If `fault` returns a code, the process
/// exits with it.
fn affect_random_process(world: &World, app: &str, fault: fn(&mut Process) -> Option<i32>) {
    let chosen = (world.lock().processes.running.iter())
        .filter(|(_, process)| process.pod.starts_with(app))
        .map(|(id, process)| (id.clone(), process.node))
        .choose(&mut rand::rng());
    if let Some((id, node)) = chosen {
        NodePrograms {
            world: world.clone(),
            node,
        }
        .exit_after(&id, Duration::ZERO, fault);
    }
}

/// The hosts that `victim` selects, without those that are off.
fn victims(cluster: &Cluster, victim: Victim) -> Vec<HostId> {
    let mut hosts = match victim {
        Victim::Host(id) => vec![id],
        Victim::BusyNode => Vec::from_iter(cluster.observer.busy_node.map(HostId::Node)),
        Victim::NodeOf(app) => {
            let objects = &cluster.world.lock().objects;
            let pods = objects.of_app("Pod", &app).filter(|pod| !pod.is_finished());
            let nodes = pods.filter_map(node_of).map(HostId::Node);
            Vec::from_iter(nodes.take(1))
        }
        Victim::AllServers => cluster.servers().collect(),
        Victim::Leader => {
            let stores = &cluster.world.lock().stores;
            let epochs = stores
                .values()
                .filter_map(|store| *store.leadership().borrow());
            Vec::from_iter(epochs.max().map(|epoch| HostId::Server(epoch.node)))
        }
    };
    hosts.retain(|id| cluster.hosts.contains_key(id));
    hosts
}
