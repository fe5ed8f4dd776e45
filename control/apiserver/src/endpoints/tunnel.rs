//! Serves `/caravel/v1/tunnel` (ADR 64). This server cannot dial some nodes, such as those behind
//! NAT, so it reaches them through a connection that they open: a *tunnel*. Each node periodically
//! offers one. The server accepts with 101, or responds with 204 if it needs no new tunnel.
//!
//! Only the connection's client certificate identifies the node. A node's tunnel closes when the
//! Node is deleted.

use crate::connection::body::{Body, empty};
use crate::connection::peer::Peer;
use crate::connection::spawn;
use crate::outbound::nodes::Nodes;
use crate::outbound::pod_network;
use crate::request::context::RequestContext;
use caravel_api::{ApiError, Kind as _, ObjectName};
use caravel_auth::Authority;
use caravel_net::node::addresses;
use caravel_store::{Index, Snapshot, Store};
use caravel_tunnel::protocol::{self, Advice, Offer};
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks that the Node still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The label of the Nodes that run a control plane server. It can be trusted, because a node cannot
/// give itself this label.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The dependencies of this endpoint.
pub(crate) struct Tunnels {
    pub store: Store,
    pub nodes: Nodes,
    pub authority: Arc<Authority>,
    pub shutting_down: CancellationToken,
}

pub(crate) async fn serve(
    tunnels: &Tunnels,
    context: &RequestContext,
    mut request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let (name, source, peer) = caller(context, &request).ok_or_else(|| {
        let message = "only a node can open a tunnel, with its own client certificate";
        ApiError::new(403, "Forbidden", message)
    })?;
    let offer = Offer::parse(request.headers()).ok_or_else(|| {
        ApiError::bad_request(format!("an upgrade to {} is required", protocol::PROTOCOL))
    })?;
    // The error is not 404, because that would tell the node that this server does not support
    // tunnels.
    let uid = node_uid(&tunnels.store, name)
        .ok_or_else(|| ApiError::unavailable(format!("node {name:?} is not registered")))?;
    let node = tunnels.nodes.address(name)?;
    let advice = advice_for(&tunnels.store.snapshot(), &node.host, source);
    // The dialer reserves room for the tunnel, or returns `None` if no new tunnel is needed.
    let considered = tunnels
        .nodes
        .dialer
        .consider(&node, source, &offer, advice.period);
    let reservation = considered.await.map_err(|_| {
        ApiError::unavailable("this server has as many tunnels as its memory allows")
    })?;
    let mut response = Response::new(empty());
    *response.headers_mut() = advice.headers();
    let Some(reservation) = reservation else {
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    };
    let upgrade = hyper::upgrade::on(&mut request);
    // This future completes when a CA rotation stops trusting the node's certificate.
    let distrusted = tunnels.authority.revoked(peer.certificates);
    let (store, shutting_down) = (tunnels.store.clone(), tunnels.shutting_down.clone());
    spawn::drive(async move {
        let must_close = async {
            tokio::select! {
                () = deleted(&store, &node.name, &uid) => {}
                () = distrusted => {}
                () = shutting_down.cancelled() => {}
            }
        };
        if let Ok(Ok(io)) = tokio::time::timeout(UPGRADE_TIMEOUT, upgrade).await {
            Box::pin(reservation.run(TokioIo::new(io), must_close)).await;
        }
    });
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().extend(protocol::upgrade_headers());
    Ok(response)
}

/// The name, source address and TLS peer of the calling node. It is `None` unless the connection's
/// client certificate is that node's, so a token or impersonation is not enough.
fn caller<'a>(
    context: &'a RequestContext,
    request: &Request<Body>,
) -> Option<(&'a str, IpAddr, Peer)> {
    let (name, peer) = (context.user.as_node()?, request.extensions().get::<Peer>()?);
    let source = peer.address?.ip().to_canonical();
    let certificate_user = peer.cached_user()?;
    (certificate_user.as_node() == Some(name)).then(|| (name, source, peer.clone()))
}

fn node_uid(store: &Store, node: &str) -> Option<String> {
    let snapshot = store.snapshot();
    let entry = snapshot.entry(&Node::resource_type().key("", node))?;
    Some(entry.meta.uid.to_string())
}

/// Completes when the Node with the UID `original` no longer exists.
async fn deleted(store: &Store, node: &str, original: &str) {
    while node_uid(store, node).is_some_and(|uid| uid == original) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The instructions in the response to an offer: when to offer again, and the servers' public URLs
/// if the node needs them.
fn advice_for(snapshot: &Snapshot, host: &str, source: IpAddr) -> Advice {
    let nodes = snapshot.count(&Node::resource_type().prefix(None));
    let mut servers = Vec::new();
    if is_outside(host, source) {
        servers = public_urls(snapshot);
    }
    Advice {
        period: protocol::period(nodes),
        servers,
    }
}

/// Whether a node with the address `host` connects from outside the servers' private network. It
/// does if the connection's `source` is public, or differs from `host` because of NAT. Only such
/// nodes are sent public addresses.
fn is_outside(host: &str, source: IpAddr) -> bool {
    let is_private = match source {
        IpAddr::V4(source) => source.is_private(),
        IpAddr::V6(source) => source.is_unique_local(),
    };
    !source.is_loopback() && (!is_private || host.parse() != Ok(source))
}

/// The API's URLs at the external IPs of the servers' Nodes.
fn public_urls(snapshot: &Snapshot) -> Vec<String> {
    // The index lists every server's Node under the empty key.
    static SERVERS: Index<Node> = Index::of_meta(|meta| {
        Vec::from_iter(meta.labels.get(CONTROL_PLANE).map(|_| String::new()))
    });
    let api = ObjectName::new("default", "kubernetes");
    let endpoints = pod_network::endpoints(snapshot, &api, "https").into_iter();
    let endpoints: Vec<SocketAddr> = endpoints
        .flat_map(|endpoint| endpoint.host_port.parse())
        .collect();
    let nodes = (snapshot.lookup(&SERVERS, None, "")).flat_map(|entry| entry.decode::<Node>());
    nodes.flat_map(|node| urls_of(&node, &endpoints)).collect()
}

/// The API's URLs at a Node's external IPs, if those IPs come from the machine's own configuration.
/// An external IP that a cloud controller has set may be missing from the API's certificate, or may
/// not route to the API's port.
fn urls_of(node: &Node, endpoints: &[SocketAddr]) -> Vec<String> {
    let annotations = node.metadata.annotations.as_ref();
    let is_configured = annotations.is_some_and(|all| all.contains_key(protocol::SETS_EXTERNAL_IP));
    if !is_configured {
        return Vec::new();
    }
    let internal = addresses(node, "InternalIP");
    let endpoint = endpoints
        .iter()
        .find(|candidate| internal.contains(&candidate.ip()));
    let Some(endpoint) = endpoint else {
        return Vec::new();
    };
    let url = |ip| format!("https://{}", SocketAddr::new(ip, endpoint.port()));
    addresses(node, "ExternalIP").into_iter().map(url).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_outside_the_private_network_learn_public_addresses() {
        for (host, source, expected) in [
            ("10.0.0.5", "10.0.0.5", false),
            ("fd00::5", "fd00::5", false),
            ("10.0.0.5", "127.0.0.1", false),
            // The next two nodes are behind NAT, and the last one has a public address.
            ("192.168.1.5", "203.0.113.5", true),
            ("192.168.1.5", "10.0.0.1", true),
            ("203.0.113.5", "203.0.113.5", true),
        ] {
            let found = is_outside(host, source.parse().unwrap());
            assert_eq!(found, expected, "{host} from {source}");
        }
    }

    #[test]
    fn only_a_configured_external_ip_is_a_servers_url() {
        let endpoints = ["10.0.0.1:7443".parse().unwrap()];
        for (annotation, expected) in [
            (protocol::SETS_EXTERNAL_IP, &["https://192.0.2.1:7443"][..]),
            ("other", &[]),
        ] {
            let node = serde_json::json!({"metadata": {"annotations": {annotation: "true"}}, "status": {"addresses": [
                {"type": "InternalIP", "address": "10.0.0.1"},
                {"type": "ExternalIP", "address": "192.0.2.1"},
            ]}});
            let node = serde_json::from_value(node).unwrap();
            assert_eq!(urls_of(&node, &endpoints), expected);
        }
    }
}
