//! Runs a real node agent on a simulated machine, with fakes for everything that needs a kernel.
//!
//! `World` is the state that all simulated hosts share.

mod balancer;
mod config;
mod hardware;
pub mod machine;
pub mod processes;
pub mod programs;
mod transport;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_agent::Agent;
use caravel_auth::UserInfo;
use caravel_node_server::Caller;
use caravel_supervisor::supervise;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::world::World;
use crate::host::HostId;
use crate::story::{Invariant, Setup};
pub use machine::name;

/// The timeout of a request to the kubelet API. It is longer than the server's own timeouts.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the node's daemon until the machine crashes, or until a task fails that the daemon cannot
/// restart.
pub async fn run(world: World, id: u64, setup: Setup) -> anyhow::Result<()> {
    let host = HostId::Node(id);
    let (connection_sender, connection) = watch::channel(None);
    // The balancer keeps choosing the server to which the node's requests go.
    tokio::spawn(balancer::run(world.clone(), host, connection_sender));
    let transport = transport::NodeTransport {
        world: world.clone(),
        host,
        user: UserInfo::node(&name(id)),
        connection,
    };
    let mut config = config::of(id, world.lock().machines[&id].root())?;
    // A run can request a deliberate defect, to show that an invariant catches it. With so short a
    // lease, the node needlessly stops its pods during any brief outage.
    if setup.sabotage == Some(Invariant::NeedlessFencing) {
        config.fencing.lease = Duration::from_secs(3);
    }
    let platform = world.lock().machines[&id].platform(Arc::new(transport));
    // Register the handle with which the simulation starts this node's graceful shutdown.
    world.lock().drains.insert(id, config.drain.clone());
    let stop = CancellationToken::new();
    let mut agent = Box::pin(Agent::assemble(config, platform, stop.clone())).await?;
    agent.drop_kernel_components();
    world.lock().node_apis.insert(id, agent.server);
    world
        .lock()
        .running_daemons
        .insert(host, agent.statuses.clone());
    Ok(supervise(agent.components, &agent.statuses, stop).await?)
}

/// Carries a server's request to the kubelet API of a node.
pub async fn call(
    world: World,
    from: HostId,
    node_name: String,
    request: Request<Bytes>,
) -> io::Result<Response<Bytes>> {
    let id = node_name
        .trim_start_matches("node-")
        .parse()
        .map_err(io::Error::other)?;
    let handler_world = world.clone();
    let handler = Box::pin(async move {
        let api = handler_world.lock().node_apis.get(&id).cloned()?;
        let caller = Caller {
            name: "kube-apiserver-kubelet-client".into(),
            groups: vec!["system:masters".into()],
            ..Caller::default()
        };
        let (head, body) = Box::pin(api.handle(caller, request)).await.into_parts();
        Some(Response::from_parts(
            head,
            body.collect().await.ok()?.to_bytes(),
        ))
    });
    let response = world.call(from, HostId::Node(id), TIMEOUT, handler).await;
    response
        .flatten()
        .ok_or(io::ErrorKind::ConnectionReset.into())
}
