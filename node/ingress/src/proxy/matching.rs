//! Finds a request's route: first whether the Ingresses or a Gateway own its host on this port, and
//! then the matching rule.

use caravel_gateway::config::Mode;
use caravel_gateway::path;
use caravel_ingress_rules::{Variables, acme};
use http::Response;
use http::request::Parts;

use crate::proxy::body::Body;
use crate::proxy::headers::Client;
use crate::proxy::page::{MISDIRECTED, NOT_FOUND, Page};
use crate::routing::route::{Matched, gateway, ingress};
use crate::routing::shared_ports;
use crate::server::connection::{Connection, Handshake};
use crate::source::state::State;

/// Returns the connection's direct peer. The proxy serves a Gateway on a node port, so that port is
/// replaced by the listener's port, which is the one that the peer connected to.
pub(super) fn peer(connection: &Connection, state: &State) -> Client {
    let mut peer = connection.client;
    if let Some(frontend) = state.gateways.ports.get(&peer.port) {
        peer.port = frontend.port.port;
    }
    peer
}

/// Answers the cluster's own ACME challenges, which take precedence over every rule.
pub(super) async fn challenge(
    connection: &Connection,
    state: &State,
    host: &str,
    head: &Parts,
) -> Option<Response<Body>> {
    if !head.uri.path().starts_with(acme::PATH) {
        return None;
    }
    let gateway = state
        .gateways
        .ports
        .get(&connection.port)
        .map(|frontend| &*frontend.uid);
    Box::pin(
        connection
            .shared
            .challenges
            .respond(&connection.account, gateway, host, head),
    )
    .await
}

/// Matches the request. `port` is the port as the client sees it.
pub(super) fn find<'a>(
    connection: &'a Connection,
    state: &'a State,
    request: &Variables<'_>,
    port: u16,
) -> Result<Matched<'a>, Page> {
    let path = path::normal(request.head.uri.path());
    // These are the other ways in which a backend might interpret the path, such as `%2F` as a
    // slash. They must not match a rule with stricter access restrictions.
    let readings = path::other_readings(&path);
    // A frontend is one port of a Gateway. Without one, the Ingresses serve the host.
    let Some(frontend) = shared_ports::frontend(state, connection.port, request.host) else {
        if matches!(connection.handshake, Some(Handshake::Gateway(..))) {
            return Err(MISDIRECTED);
        }
        return ingress::find(&state.routes, request, &path, &readings);
    };
    let listener = frontend.port.listener(request.host).ok_or(NOT_FOUND)?;
    // The connection must have been set up as this listener requires. Otherwise a client could skip
    // its certificate check by sending another SNI.
    let fits_listener = match &connection.handshake {
        None => listener.mode == Mode::Http,
        // The host has moved to the Gateway since the handshake.
        Some(Handshake::Ingress) => {
            listener.mode == Mode::Https && frontend.port.client_ca.is_none()
        }
        Some(Handshake::Gateway(earlier, name)) => {
            listener.mode == Mode::Https
                && listener.name == *name
                && frontend.accepts_clients_of(earlier)
        }
    };
    if !fits_listener {
        return Err(MISDIRECTED);
    }
    let listener = gateway::Listener {
        gateways: &state.gateways,
        frontend,
        name: &listener.name,
        port,
        certificates: &connection.shared.certificates,
    };
    listener.find(request, &path, &readings)
}
