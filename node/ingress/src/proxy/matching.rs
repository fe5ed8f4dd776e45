//! Finds a request's route. It first decides whether the Ingresses or a Gateway own the request's
//! host on this port, and then finds the matching rule.
//!
//! A *frontend* is one port of a Gateway. `state.gateways.ports` has the frontends by node port.

use caravel_gateway::config::Mode;
use caravel_gateway::path;
use caravel_ingress_rules::{Variables, acme};
use http::Response;
use http::request::Parts;

use crate::proxy::body::Body;
use crate::proxy::headers::Client;
use crate::proxy::page::{ErrorPage, MISDIRECTED, NOT_FOUND};
use crate::routing::route::{Matched, gateway, ingress};
use crate::routing::shared_ports;
use crate::server::connection::{Connection, Handshake};
use crate::source::state::State;

/// Returns the connection's direct peer, with the port that the peer connected to. For a Gateway,
/// that is the listener's port, and not the node port on which the proxy accepted the connection.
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
) -> Result<Matched<'a>, ErrorPage> {
    let path = path::normal(request.head.uri.path());
    // A backend might interpret the path in other ways, such as `%2F` as a slash. None of these
    // `interpretations` may match a rule with stricter access restrictions.
    let interpretations = path::other_readings(&path);
    // If no frontend serves the host, the Ingresses do.
    let Some(frontend) = shared_ports::gateway_frontend(state, connection.port, request.host)
    else {
        if matches!(connection.handshake, Some(Handshake::Gateway(..))) {
            return Err(MISDIRECTED);
        }
        return ingress::find(&state.routes, request, &path, &interpretations);
    };
    let listener = frontend.port.listener(request.host).ok_or(NOT_FOUND)?;
    // The connection's TLS handshake must fit this listener. Otherwise a client could skip the
    // listener's check of client certificates by sending another listener's SNI.
    let fits_listener = match &connection.handshake {
        None => listener.mode == Mode::Http,
        // The handshake was for an Ingress, but the host has since moved to the Gateway.
        Some(Handshake::Ingress) => {
            listener.mode == Mode::Https && frontend.port.client_ca.is_none()
        }
        // The port must still have the same Gateway and client CA as at the handshake.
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
    listener.find(request, &path, &interpretations)
}
