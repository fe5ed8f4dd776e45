//! The state that lies outside every host: the network, the active faults, and the facts that the invariants check.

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

use crate::database::Database;
use crate::host::{HostId, system::now};
use crate::network::Network;
use crate::node::machine::Machine;
use crate::node::processes::Processes;
use crate::objects::Objects;
use crate::story::WriteFault;

/// The name under which nodes' renewals suffer faults.
pub const LEASE_WRITER: &str = "lease";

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
    pub objects: Objects,
    pub machines: BTreeMap<u64, Machine>,
    /// The HTTPS handlers of the running node daemons.
    pub node_apis: BTreeMap<u64, caravel_node_server::Server>,
    pub drains: BTreeMap<u64, caravel_agent::Drain>,
    /// The directories that a PersistentVolume has ever named.
    pub volumes: BTreeSet<PathBuf>,
    /// The objects whose status a story has overwritten.
    pub forged: BTreeSet<String>,
    pub processes: Processes,
    /// The key is the application.
    pub databases: BTreeMap<String, Database>,
    /// The UIDs of the pods that have ever opted out of fencing.
    pub opted_out: BTreeSet<String>,
    pub components: BTreeMap<HostId, Statuses>,
    /// The hosts whose daemons have exited by themselves.
    pub exits: Vec<(HostId, Exit)>,
    pub starts_fail_until: Duration,
    /// For each node, whether its runtime hangs or fails, and until when.
    pub runtime_faults: BTreeMap<u64, (bool, Duration)>,
    pub storage_lost_until: BTreeMap<u64, Duration>,
    pub panicked_at: Option<Duration>,
    /// When a user last acted, or a fault other than a wrong clock began.
    pub last_step: Duration,
    pub paused_until: BTreeMap<HostId, Duration>,
    /// The controller that last tried to delete each UID, or `user`.
    pub deleters: BTreeMap<String, String>,
    /// Each is a part of writers' names, the fault of their writes, and its end.
    pub write_faults: Vec<(String, WriteFault, Duration)>,
    /// The seconds by which a host's wall clock is ahead.
    pub skews: BTreeMap<HostId, i64>,
    /// The number of pods that the autoscaled application's traffic would keep busy.
    pub load: i64,
}

impl State {
    /// Whether this write of a controller or a node is one that an active fault affects.
    pub fn suffers(&self, writer: &str, fault: WriteFault) -> bool {
        let mut faults = self.write_faults.iter();
        faults.any(|(name, active, until)| {
            *active == fault && now() < *until && writer.contains(name)
        }) && rand::random_ratio(1, 2)
    }
}

impl World {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.try_lock().expect("only one host runs at a time")
    }

    /// Runs `handler` on another host. `None` means that no response came in time; the handler may have run, or may yet.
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
        // The caller cannot know that its message was dropped.
        sleep_until(deadline).await;
        None
    }
}
