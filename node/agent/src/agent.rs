//! The agent's entry points: [`run`] for this machine, and [`Agent::assemble`] for any platform.
//!
//! The agent consists of *components*, which are named tasks that a supervisor watches and
//! restarts. A *platform* provides the container runtime, the network and the API connection,
//! either real or simulated.

use caravel_node_server::Server;
use caravel_node_state::api::{Api, Transport};
use caravel_supervisor::{Component, Statuses, supervise};
use tokio_util::sync::CancellationToken;

use crate::assembly::{Assembly, AssemblyError};
use crate::components;
use crate::config::NodeConfig;
use crate::platform::Platform;

/// An agent that has not started yet.
pub struct Agent {
    pub components: Vec<Component>,
    /// The component statuses to pass to `supervise` together with `components`.
    pub statuses: Statuses,
    /// The kubelet API's server. It can handle requests without a listening socket.
    pub server: Server,
}

impl Agent {
    /// Waits for an API client, and reads the state files in the data directory. It starts nothing,
    /// and does not touch the kernel. `stop` must be the same token that is later passed to
    /// `supervise`.
    pub async fn assemble(
        config: NodeConfig,
        platform: Platform,
        stop: CancellationToken,
    ) -> Result<Self, AssemblyError> {
        let statuses = config.daemon.statuses.clone();
        let api = Api::connect(platform.connector.clone(), Transport::Multiplexed).await;
        let assembly = caravel_host::blocking(|| Assembly::new(config, platform, api, stop))?;
        Ok(Self {
            components: components::all(&assembly),
            statuses,
            server: assembly.server,
        })
    }

    /// Removes the components that a simulation cannot run, because they program the kernel's
    /// network or use real sockets.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn drop_kernel_components(&mut self) {
        let dropped = [
            &caravel_network_sync::fake::REPLACED[..],
            components::SOCKET_COMPONENTS,
        ]
        .concat();
        self.components
            .retain(|component| !dropped.contains(&component.name()));
    }
}

/// Runs the node agent until `stop` is cancelled. The node's containers keep running after that.
///
/// # Errors
/// The machine lacks a prerequisite, or a component that cannot be restarted has exited. An
/// unreachable API server is not an error: the agent waits.
pub async fn run(config: NodeConfig, stop: CancellationToken) -> anyhow::Result<()> {
    let platform = Platform::local(&config).await?;
    let assembling = Box::pin(Agent::assemble(config, platform, stop.clone()));
    if let Some(agent) = stop.run_until_cancelled(assembling).await.transpose()? {
        supervise(agent.components, &agent.statuses, stop).await?;
    }
    Ok(())
}
