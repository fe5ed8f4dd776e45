//! The shared state of the simulated cluster: the network, the active faults, and the facts that
//! the invariants check.
//!
//! A *host* is one simulated machine. In a map, a `u64` key is the ID of a server or a node.
//! A `Duration` that marks a point in time counts from the start of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_apiserver::ApiServer;
use caravel_store::Store;
use caravel_supervisor::Statuses;
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cluster::network::Network;
use crate::host::{HostId, system::now};
use crate::invariants::objects::Objects;
use crate::node::machine::Machine;
use crate::node::processes::Processes;
use crate::story::WriteFault;
use crate::workload::database::Database;

/// A *write fault* disrupts the API writes of the *writers* (such as controllers) that it names.
/// This constant is the writer name of the nodes' Lease renewals.
pub const LEASE_WRITER: &str = "lease";

/// The reason why a daemon has exited.
pub enum Exit {
    Failed(anyhow::Error),
    /// The node has stopped its pods, and stays off for this long.
    PowerOff(Duration),
}

#[derive(Clone, Default)]
pub struct World(Arc<Mutex<State>>);

#[derive(Default)]
pub struct State {
    pub network: Network,
    /// The stores of the running servers.
    pub stores: BTreeMap<u64, Store>,
    /// The APIs of the servers that have finished starting.
    pub apis: BTreeMap<u64, Arc<ApiServer>>,
    /// The committed API objects.
    pub objects: Objects,
    /// The parts of each node that outlive its daemon.
    pub machines: BTreeMap<u64, Machine>,
    /// The kubelet APIs of the running node daemons.
    pub node_apis: BTreeMap<u64, caravel_node_server::Server>,
    /// The handles that begin each node's graceful shutdown.
    pub drains: BTreeMap<u64, caravel_agent::Drain>,
    /// Every directory that has been the path of a PersistentVolume.
    pub volumes: BTreeSet<PathBuf>,
    /// The names of the objects whose status the test itself has overwritten.
    pub forged_statuses: BTreeSet<String>,
    /// The simulated processes of all containers.
    pub processes: Processes,
    /// The test databases, by the name of their application.
    pub databases: BTreeMap<String, Database>,
    /// The UIDs of the pods that have ever opted out of fencing. Fencing stops a node's pods if the
    /// node cannot renew its Lease.
    pub opted_out: BTreeSet<String>,
    /// The statuses of each running daemon's supervised loops.
    pub running_daemons: BTreeMap<HostId, Statuses>,
    /// The hosts whose daemons have exited by themselves.
    pub exits: Vec<(HostId, Exit)>,
    /// Until this time, half of all container starts fail.
    pub starts_fail_until: Duration,
    /// The faults of each node's container runtime, with their end. The runtime hangs if the flag
    /// is true, and otherwise returns errors.
    pub runtime_faults: BTreeMap<u64, (bool, Duration)>,
    /// For each node, the time until which it cannot reach the shared file system.
    pub storage_lost_until: BTreeMap<u64, Duration>,
    /// The time of the last injected panic.
    pub panicked_at: Option<Duration>,
    /// The time of the last user action or fault, not counting clock faults.
    pub last_step_at: Duration,
    /// The time at which each paused host resumes.
    pub paused_until: BTreeMap<HostId, Duration>,
    /// For each object's UID, the controller that last tried to delete it, or `user`.
    pub deleters: BTreeMap<String, String>,
    /// Each write fault has a substring of the affected writers' names, the fault, and its end
    /// time.
    pub write_faults: Vec<(String, WriteFault, Duration)>,
    /// The seconds by which a host's wall clock is ahead.
    pub skews: BTreeMap<HostId, i64>,
    /// The number of pods that the autoscaled application's traffic would keep busy.
    pub needed_pods: i64,
}

impl State {
    /// Decides whether to inject `fault` into one write of `writer`. While the fault is active,
    /// half of the writes get it.
    pub fn injects(&self, writer: &str, fault: WriteFault) -> bool {
        let mut faults = self.write_faults.iter();
        let is_active = faults.any(|(name, listed, until)| {
            *listed == fault && now() < *until && writer.contains(name)
        });
        is_active && rand::random_ratio(1, 2)
    }
}

impl World {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.try_lock().expect("only one host runs at a time")
    }

    /// Runs `handler` on host `to`, as a remote call. Returns `None` if no response arrives in
    /// time. In that case the handler may have run anyway, or may run later.
    pub async fn call<T: Send + 'static>(
        &self,
        from: HostId,
        to: HostId,
        timeout: Duration,
        handler: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let deadline = Instant::now() + timeout;
        let (respond, response) = oneshot::channel();
        let world = self.clone();
        let serve = handler.map(move |output| {
            let message = Box::new(move || drop(respond.send(output)));
            world.lock().network.send(to, from, message);
        });
        let serve = serve.boxed();
        let request = Box::new(move || drop(tokio::spawn(serve)));
        self.lock().network.send(from, to, request);
        if let Ok(Ok(output)) = timeout_at(deadline, response).await {
            return Some(output);
        }
        // A real caller cannot know that a message was dropped, so wait for the whole timeout.
        sleep_until(deadline).await;
        None
    }
}
