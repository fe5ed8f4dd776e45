//! A server without sockets or files, for the simulated clusters of `tests/sim/cluster`. It runs
//! the API server and the *components*, the supervised loops such as the controllers. The released
//! program does not include it.

use crate::config::ServerConfig;
use crate::control_loops::executor::ApiExecutor;
use crate::start::assembly::{Assembly, retry_temporary};
use crate::start::bootstrap::bootstrap;
use crate::{authority, components};
use anyhow::Result;
use caravel_apiserver::ApiServer;
use caravel_controllers::Executor;
use caravel_controllers::autoscaling::Api;
use caravel_store::Store;
use caravel_supervisor::Statuses;
use caravel_tunnel::Dialer;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub use caravel_tunnel::fake::Nodes;

const RETRY: Duration = Duration::from_millis(500);
/// A fixed quota, because the default depends on the machine's memory.
const DATASTORE_QUOTA: u64 = 1 << 30;

/// Wraps an `Assembly`: a server whose parts are built, but not started yet.
pub struct Server(Box<Assembly>);

impl Server {
    /// Waits for a quorum, and creates the built-in objects. The server's requests to the nodes'
    /// APIs go to the fakes in `nodes`, provided that the node has reported an address.
    pub fn start(store: Store, nodes: Nodes) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            while store.fresh_snapshot().await.is_err() {
                sleep(RETRY).await;
            }
            // Take the cluster's CAs from the local replica, if it already has them.
            let authority = Arc::new(match authority::local(&store)? {
                Some(authority) => authority,
                None => authority::load_or_create(&store).await?,
            });
            let config = ServerConfig {
                datastore_quota: Some(DATASTORE_QUOTA),
                ..ServerConfig::default()
            };
            let dialer = Dialer::new(authority::kubelet_client(&authority)?).with_fake(nodes);
            let admin_service = None;
            let server = Box::new(Assembly::new(
                config,
                &store,
                authority,
                dialer,
                admin_service,
            )?);
            let create = || bootstrap(&server.api, &server.config, &server.authority).boxed();
            retry_temporary(create).await?;
            Ok(Self(server))
        })
    }

    pub fn api(&self) -> Arc<ApiServer> {
        self.0.api.clone()
    }

    /// The statuses of the components, which are listed while [`Self::run`] runs.
    pub fn statuses(&self) -> Statuses {
        self.0.config.components.clone()
    }

    /// Returns the executor, which performs the controllers' writes on this server's API.
    pub fn executor(&self) -> Arc<impl Executor + Api + use<>> {
        Arc::new(ApiExecutor { api: self.api() })
    }

    /// Runs the components, which write through `executor`. The caller may pass a wrapper around
    /// [`Self::executor`].
    ///
    /// # Errors
    /// The store has stopped.
    pub async fn run(self, executor: Arc<impl Executor + Api>) -> Result<()> {
        let list = components::in_memory(&self.0, executor)?;
        components::run(list, &self.statuses(), CancellationToken::new()).await
    }
}
