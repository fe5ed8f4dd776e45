//! Keeps a listener open at the node port of each Gateway's port, and serves its connections.

use std::collections::HashSet;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Config, HANDSHAKE, Server, Stop, requests};
use crate::connection::{Connection, Entrance};
use crate::gateway::{self, Accepted};
use crate::socket::Socket;
use crate::state::State;

impl Server {
    /// Returns after `stop`, once every port is closed.
    pub(super) async fn gateway_ports(self: &Arc<Self>, config: &Config, stop: &Stop) {
        let mut states = self.current.subscribe();
        let (mut serving, mut numbers) = (FuturesUnordered::new(), HashSet::new());
        while !stop.token.is_cancelled() {
            let state = states.borrow_and_update().clone();
            for &number in state.iter().flat_map(|state| state.gateways.ports.keys()) {
                if numbers.insert(number) {
                    let is_wanted = move |state: &State| state.gateways.ports.contains_key(&number);
                    serving.push(Box::pin(async move {
                        self.port(number, config, stop, is_wanted).await;
                        number
                    }));
                }
            }
            drop(state);
            tokio::select! {
                () = stop.token.cancelled() => {}
                _ = states.changed() => {}
                Some(number) = serving.next() => {
                    numbers.remove(&number);
                }
            }
        }
        serving.count().await;
    }

    pub(super) async fn gateway_connection(
        self: Arc<Self>,
        stream: TcpStream,
        mut connection: Connection,
        node_port: u16,
    ) -> Option<()> {
        let stream = Socket::new(stream, connection.account.clone());
        let gateways = self.current.borrow().as_ref()?.gateways.clone();
        let frontend = gateways.ports.get(&node_port)?.clone();
        (connection.client.port, connection.client.is_tls) = (frontend.number(), frontend.is_tls());
        let (http, current, draining) = (&self.http, &self.current, &self.draining);
        if !frontend.is_tls() {
            drop(gateways);
            connection.gateway = Some(Entrance {
                frontend,
                listener: None,
            });
            Box::pin(requests::serve(
                http,
                stream,
                connection.into(),
                current,
                draining,
            ))
            .await;
            return None;
        }
        let accept = gateway::accept(stream, (&gateways, &frontend), &self.shared.certificates);
        let accepted = timeout(HANDSHAKE, Box::pin(accept)).await.ok()??;
        // A connection must not keep an old table in memory.
        drop(gateways);
        match accepted {
            Accepted::Https(stream, listener) => {
                connection.gateway = Some(Entrance {
                    frontend,
                    listener: Some(listener),
                });
                Box::pin(requests::serve(
                    http,
                    stream,
                    connection.into(),
                    current,
                    draining,
                ))
                .await;
                None
            }
            Accepted::Tunnel(tunnel) => Box::pin(tunnel.run(&connection)).await,
        }
    }
}
