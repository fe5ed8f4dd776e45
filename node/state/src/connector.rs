//! Creates a node's API clients, which connect over the network or to a simulated cluster.

use async_trait::async_trait;
use caravel_client::ConnectError;
use kube::Client;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// One HTTP/2 connection for all requests and watches.
    Multiplexed,
    /// HTTP/1.1, where a request that times out closes its connection. The renewal of the node's
    /// Lease uses this transport, so that it need not wait for an HTTP/2 ping to detect a dead
    /// connection.
    Exclusive,
}

#[async_trait]
pub trait Connector: Send + Sync {
    /// Returns a client that shares no connection with earlier ones.
    async fn connect(&self, transport: Transport) -> Result<Client, ConnectError>;

    /// Whether a new client may reach a different server than the last one did.
    fn has_several_servers(&self) -> bool;
}

#[async_trait]
impl Connector for caravel_client::Config {
    async fn connect(&self, transport: Transport) -> Result<Client, ConnectError> {
        match transport {
            Transport::Multiplexed => caravel_client::connect_multiplexed(self).await,
            Transport::Exclusive => caravel_client::connect(self).await,
        }
    }

    fn has_several_servers(&self) -> bool {
        self.servers.len() > 1
    }
}
