//! Stands in for a node's API load balancer: it chooses a ready server, and closes the connections to one that no longer responds.

use std::sync::Arc;
use std::time::Duration;

use caravel_apiserver::ApiServer;
use rand::seq::IteratorRandom as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::host::{HostId, system::now};
use crate::world::{State, World};

/// The real one needs about as long for two missed health checks.
const CHECK: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub struct Connection {
    pub server: u64,
    pub api: Arc<ApiServer>,
    pub closed: CancellationToken,
}

impl Connection {
    /// Whether the server's process is still the one that accepted it.
    pub fn is_known(&self, state: &State) -> bool {
        state
            .apis
            .get(&self.server)
            .is_some_and(|api| Arc::ptr_eq(api, &self.api))
    }

    fn is_ready(&self, state: &State, node: HostId) -> bool {
        let server = HostId::Server(self.server);
        self.is_known(state)
            && *self.api.store().contact().borrow()
            && state.network.connects(node, server)
            && state
                .paused_until
                .get(&server)
                .is_none_or(|until| *until <= now())
    }
}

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
        sleep(CHECK).await;
    }
}
