//! `/caravel/upgrade/`: passes the calls of `caravel upgrade apply` to this server, another server
//! or a node (ADR 57).
//!
//! These calls run a program as root, so the caller needs every permission, not only access to this path.

use crate::authorization;
use crate::connection::body::{self, Body};
use crate::encoding::respond;
use crate::forwarding::aggregation::computed::forward;
use crate::forwarding::aggregation::leader::Leader;
use crate::outbound::kubelet::{self, Endpoint};
use crate::outbound::nodes::Nodes;
use crate::request::context::RequestContext;
use crate::request::freshness;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_auth::Attributes;
use caravel_store::Store;
use caravel_upgrade::protocol::{Call, CallError, MAX_RESPONSE, ON_BEHALF_OF, PATH};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};

/// The dependencies of this endpoint.
pub(crate) struct Upgrades {
    pub store: Store,
    pub nodes: Nodes,
    /// Looks up the address of any server, not only the leader's, and has the TLS settings for it.
    pub leader: Leader,
}

/// Serves an upgrade call. `path` is what follows [`PATH`]: `servers/ID/CALL` or `nodes/NAME/CALL`.
pub(crate) async fn serve(
    upgrades: &Upgrades,
    context: &RequestContext,
    path: &str,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let everything = Attributes::resource(&context.user, "*", "*", "*", "");
    authorization::require_allowed(
        &everything,
        &authorization::decide(&upgrades.store, &everything),
    )?;
    let [kind, machine, call_name] = path.split('/').collect::<Vec<_>>()[..] else {
        return Err(ApiError::no_such_resource());
    };
    let query = request.uri().query().unwrap_or_default();
    let call = Call::parse(&context.method, call_name, query).map_err(refused)?;
    let body = body::read(request.into_body()).await?;
    let response_body = match (kind, machine.parse::<u64>()) {
        ("servers", Ok(id)) if id == upgrades.store.identity().node => {
            // Wait for a linearizable read first, so that a successful response also shows that
            // this server is in the quorum and has caught up.
            freshness::current(&upgrades.store).await?;
            let served = caravel_upgrade::installer::serve(&call, &body, &context.user.name);
            served.await.map_err(refused)?.into()
        }
        ("servers", Ok(id)) => {
            // A request that another server has already forwarded is not forwarded again.
            let address = (upgrades.leader.address)(id).filter(|_| !forward::is_forwarded(context));
            let unknown = || ApiError::unavailable(format!("server {id} has no known address"));
            let address = address.ok_or_else(unknown)?;
            let relay = Relay {
                machine: Machine::Server(Endpoint {
                    host: address.ip().to_string(),
                    port: address.port(),
                }),
                prefix: format!("{PATH}servers/{id}/"),
                headers: forward::of_user(&context.user).map_err(ApiError::internal)?,
            };
            relay.send(upgrades, &call, body).await?
        }
        ("nodes", _) => {
            let user = HeaderValue::from_bytes(context.user.name.as_bytes());
            let mut headers = HeaderMap::new();
            headers.insert(ON_BEHALF_OF, user.map_err(ApiError::internal)?);
            let relay = Relay {
                machine: Machine::Node(upgrades.nodes.address(machine)?),
                // The path has the node's name. If a different node has taken over the address, it
                // rejects the call.
                prefix: format!("/upgrade/{machine}/"),
                headers,
            };
            relay.send(upgrades, &call, body).await?
        }
        _ => return Err(ApiError::no_such_resource()),
    };
    Ok(respond::plain(
        StatusCode::OK,
        "application/json",
        response_body,
    ))
}

fn refused(error: CallError) -> ApiError {
    ApiError::new(error.code(), "UpgradeRefused", error.to_string())
}

enum Machine {
    Server(Endpoint),
    Node(caravel_tunnel::Node),
}

/// Forwards a call to another machine, below the path `prefix` and with additional `headers`.
struct Relay {
    machine: Machine,
    prefix: String,
    headers: HeaderMap,
}

impl Relay {
    async fn send(self, upgrades: &Upgrades, call: &Call, body: Bytes) -> Result<Bytes, ApiError> {
        let unreachable = |why: &dyn std::fmt::Display| ApiError::unavailable(why.to_string());
        let host = match &self.machine {
            Machine::Server(server) => caravel_net::host_port(&server.host, server.port),
            Machine::Node(node) => caravel_net::host_port(&node.host, node.port),
        };
        let mut request = Request::builder()
            .method(call.method())
            .uri(self.prefix + &call.target())
            .header(header::HOST, host)
            .body(body::full(body))
            .map_err(ApiError::internal)?;
        request.headers_mut().extend(self.headers);
        let response = match &self.machine {
            Machine::Server(server) => {
                kubelet::send_to_server(upgrades.leader.tls.clone(), server, request).await
            }
            Machine::Node(node) => kubelet::send(&upgrades.nodes.dialer, node, request).await,
        };
        let (head, body) = response.map_err(|error| unreachable(&error))?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE).collect().await;
        let body = body.map_err(|error| unreachable(&error))?.to_bytes();
        match head.status.as_u16() {
            200 => Ok(body),
            404 | 405 => Err(ApiError::not_implemented(
                "its release is too old for this command: upgrade it by hand",
            )),
            code => {
                // Every code but 409 becomes 503, so that the client does not mistake the other
                // machine's error for an error of this server.
                let code = if code == 409 { code } else { 503 };
                let message = respond::status_message(&body);
                Err(ApiError::new(code, "UpgradeRefused", message))
            }
        }
    }
}
