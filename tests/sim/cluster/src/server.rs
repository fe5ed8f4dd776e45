//! Runs a real server on a simulated machine: its Raft replica, API server, controllers, scheduler,
//! metrics and autoscaler. The `World` is the state that all simulated machines share.

mod executor;
mod sabotage;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use caravel_server::simulation::{Nodes, Server};
use caravel_store::simulation::Disk;
use caravel_store::{Store, StoreConfig, Timing};

use crate::cluster::world::World;
use crate::host::HostId;
use crate::node;
use crate::story::Setup;

/// Runs until the machine crashes.
pub async fn run(world: World, id: u64, disk: Disk, setup: Setup) -> anyhow::Result<()> {
    let address = |id| format!("server-{id}");
    let config = StoreConfig {
        node_id: id,
        cluster: Some(1),
        address: address(id),
        bootstrap: false,
        // With the default timing, heartbeats would be most of a run's work. The arguments are the
        // heartbeat interval and the election timeout, in milliseconds.
        timing: Timing::of(500, 2000),
        ..StoreConfig::memory()
    };
    let peers = Arc::new(transport::Peers {
        world: world.clone(),
        own: id,
    });
    let latency = Arc::new(|| Duration::from_millis(rand::random_range(1..4)));
    let store = Box::pin(Store::open_simulated(config, peers, &disk, latency)).await?;
    world.lock().stores.insert(id, store.clone());
    // The first server forms the cluster, unless it already did so before a restart. In that case,
    // its Raft log has a last entry.
    if id == 1 && store.log_position().last.is_none() {
        let members = (1..=setup.servers).map(|id| (id, address(id)));
        store.form(members.collect()).await?;
    }
    // As on real machines, the other servers start once the first has created the built-in objects,
    // of which the StorageClass is one.
    while id != 1 && world.lock().objects.list("StorageClass").count() == 0 {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let (host, network) = (HostId::Server(id), world.clone());
    let nodes = Nodes::new(move |name, request| node::call(network.clone(), host, name, request));
    let server = Server::start(store, nodes).await?;
    world.lock().running_daemons.insert(host, server.statuses());
    world.lock().apis.insert(id, server.api());
    // The controllers write through this executor, which injects write faults. `sabotage` adds a
    // deliberate defect, to show that an invariant's check detects it.
    let executor = executor::FaultyExecutor {
        real: server.executor(),
        world,
        sabotage: setup.sabotage,
    };
    server.run(Arc::new(executor)).await
}
