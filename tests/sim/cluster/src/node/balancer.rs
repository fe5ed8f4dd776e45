//! Simulates the load balancer through which a node reaches the API. It chooses a ready server, and
//! closes the connection when that server is no longer ready.

use std::sync::Arc;
use std::time::Duration;

use caravel_apiserver::ApiServer;
use rand::seq::IteratorRandom as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::world::{State, World};
use crate::host::{HostId, system::now};

/// The interval between health checks. The real load balancer needs two failed checks to give up on
/// a server, which takes about this long in total.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub struct Connection {
    pub server: u64,
    pub api: Arc<ApiServer>,
    pub closed: CancellationToken,
}

impl Connection {
    /// Whether the server still runs the process that accepted this connection.
    pub fn is_same_process(&self, state: &State) -> bool {
        state
            .apis
            .get(&self.server)
            .is_some_and(|api| Arc::ptr_eq(api, &self.api))
    }

    fn is_ready(&self, state: &State, node: HostId) -> bool {
        let server = HostId::Server(self.server);
        self.is_same_process(state)
            // This is true while the server is in contact with a leader that has a quorum.
            && *self.api.store().contact().borrow()
            && state.network.connects(node, server)
            && state
                .paused_until
                .get(&server)
                .is_none_or(|until| *until <= now())
    }
}

/// Keeps a connection to a ready server in `current`, or `None` if there is no such server.
pub async fn run(world: World, node: HostId, current: watch::Sender<Option<Connection>>) {
    loop {
        current.send_modify(|current| {
            let state = world.lock();
            if let Some(failed) = current.take_if(|connection| !connection.is_ready(&state, node)) {
                failed.closed.cancel();
            }
            let all = state.apis.iter().map(|(server, api)| Connection {
                server: *server,
                api: api.clone(),
                closed: CancellationToken::new(),
            });
            let ready = all.filter(|connection| connection.is_ready(&state, node));
            *current = current.take().or_else(|| ready.choose(&mut rand::rng()));
        });
        sleep(CHECK_INTERVAL).await;
    }
}
