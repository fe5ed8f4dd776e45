//! Serves `pods/proxy` and `services/proxy`: forwards HTTP to a port of a pod, named as
//! `[scheme:]name[:port]`.
//!
//! The server connects only to the addresses of pods, so a user cannot reach other hosts by writing
//! an EndpointSlice. The pod receives no credentials. Upstream: `ResourceLocation` in
//! pkg/registry/core/{pod,service}.

use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::LongRunning;
use crate::forwarding::proxy::links::Links;
use crate::forwarding::proxy::path::{parse_target, redirect_to_trailing_slash};
use crate::outbound::kubelet::{self, ClientHost, Endpoint};
use crate::outbound::nodes::Nodes;
use crate::outbound::pod_network;
use crate::request::context::RequestContext;
use crate::request::target::Target;
use caravel_api::{ApiError, Kind, ObjectName};
use caravel_store::Snapshot;
use http::uri::Authority;
use http::{HeaderValue, Request, Response, header};
use k8s_openapi::api::core::v1::{Pod, Service};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod's IP and port, and the name of its node.
type PodEndpoint = (SocketAddr, String);

pub(crate) async fn proxy(
    nodes: &Nodes,
    context: &RequestContext,
    target: &Target,
    mut request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let wanted = parse_target(&target.name).ok_or_else(|| {
        let (kind, name) = (&target.resource_type.singular, &target.name);
        ApiError::bad_request(format!("invalid {kind} request {name:?}"))
    })?;
    let name = ObjectName::new(target.namespace.as_str(), wanted.name);
    let (address, node) = match target.resource_type.plural.as_str() {
        "pods" => of_pod(&nodes.store.snapshot(), &name, wanted.port)?,
        _ => of_service(&nodes.store.snapshot(), &name, wanted.port)?,
    };
    // Redirect `.../proxy` to `.../proxy/`, so that a page's relative links work.
    if let Some(redirect) = redirect_to_trailing_slash(context, &request) {
        return Ok(redirect);
    }
    let query = request.uri().query().map(|query| format!("?{query}"));
    let path = format!("/{}{}", context.info.rest, query.unwrap_or_default());
    if let Ok(original_path) = HeaderValue::from_str(request.uri().path()) {
        request
            .headers_mut()
            .insert("x-forwarded-uri", original_path);
    }
    // The client's `Host` is kept: web applications compare it with `Origin` and build URLs from
    // it.
    let host = request.headers().get(header::HOST);
    let host = (host.and_then(|host| host.to_str().ok()))
        .or(request.uri().authority().map(Authority::as_str))
        .map(str::to_owned);
    if let Some(host) = &host {
        request.extensions_mut().insert(ClientHost(host.clone()));
    }
    let sent = Box::pin(send(nodes, address, &node, wanted.secure, &path, request)).await;
    let response = sent.map_err(|error| {
        ApiError::unavailable(format!("error trying to reach service: {error}"))
    })?;
    let root = format!(
        "/api/v1/namespaces/{}/{}/{}/proxy",
        target.namespace, target.resource_type.plural, target.name
    );
    // Rewrite the pod's redirects and HTML links, so that they lead through this proxy.
    let mut response = Links {
        pod: address,
        host,
        root,
    }
    .rewrite(response);
    // Pass a slow client's back-pressure on to the pod, instead of disconnecting that client.
    response.extensions_mut().insert(LongRunning::Proxied);
    Ok(response)
}

fn stored<K: Kind>(snapshot: &Snapshot, name: &ObjectName) -> Result<Arc<K>, ApiError> {
    let found = snapshot.get(name).map_err(ApiError::internal)?;
    found.ok_or_else(|| ApiError::not_found(K::resource_type(), &name.name))
}

fn of_pod(snapshot: &Snapshot, name: &ObjectName, port: &str) -> Result<PodEndpoint, ApiError> {
    let pod = stored::<Pod>(snapshot, name)?;
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    let number = match port {
        "" => Some(ports.next().map_or(80, |first| first.container_port)),
        _ => port.parse().ok().or_else(|| {
            let named = ports.find(|candidate| candidate.name.as_deref() == Some(port));
            named.map(|named| named.container_port)
        }),
    };
    let number = number
        .and_then(|number| u16::try_from(number).ok())
        .ok_or_else(|| ApiError::bad_request(format!("pod {} has no port {port:?}", name.name)))?;
    let ip = pod
        .status
        .as_ref()
        .and_then(|status| status.pod_ip.as_ref());
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    // A terminated pod keeps its IP in its status, although another pod may have that IP now.
    match (ip.and_then(|ip| ip.parse::<IpAddr>().ok()), node) {
        (Some(ip), Some(node)) if !caravel_pod::status::is_terminal(&pod) => {
            Ok((SocketAddr::new(ip, number), node))
        }
        _ => Err(ApiError::bad_request(format!(
            "pod {} is not running",
            name.name
        ))),
    }
}

fn of_service(snapshot: &Snapshot, name: &ObjectName, port: &str) -> Result<PodEndpoint, ApiError> {
    let service = stored::<Service>(snapshot, name)?;
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref());
    let chosen = match ports.unwrap_or_default() {
        [only] if port.is_empty() => Some(only),
        all => all.iter().find(|candidate| {
            candidate.name.as_deref() == Some(port) || port.parse() == Ok(candidate.port)
        }),
    };
    let service_name = &name.name;
    let chosen = chosen.ok_or_else(|| {
        ApiError::unavailable(format!(
            "no service port {port:?} found for service {service_name:?}"
        ))
    })?;
    let port_name = chosen.name.as_deref().unwrap_or_default();
    pod_network::endpoints(snapshot, name, port_name)
        .into_iter()
        .filter_map(|endpoint| {
            Some((
                endpoint.host_port.parse::<SocketAddr>().ok()?,
                endpoint.node?,
            ))
        })
        .find(|(address, node)| is_pod_of(snapshot, &name.namespace, node, address.ip()))
        .ok_or_else(|| {
            ApiError::unavailable(format!(
                "no endpoints available for service {service_name:?}"
            ))
        })
}

/// Whether a pod of this namespace on this node has the IP. A user who may write endpoints in one
/// namespace must not be able to use those endpoints to reach the pods of another namespace.
fn is_pod_of(snapshot: &Snapshot, namespace: &str, node: &str, ip: IpAddr) -> bool {
    let (pod_prefix, ip) = (Pod::resource_type().prefix(None).start, ip.to_string());
    let has_ip = |status: &k8s_openapi::api::core::v1::PodStatus| {
        let all = status.pod_ips.iter().flatten().map(|pod_ip| &pod_ip.ip);
        all.chain(&status.pod_ip).any(|pod_ip| *pod_ip == ip)
    };
    snapshot
        .on_node(node)
        .filter(|entry| {
            entry.meta.namespace == namespace && entry.key.kind_prefix() == pod_prefix.as_str()
        })
        .filter_map(|entry| entry.decode::<Pod>().ok())
        .filter(|pod| !caravel_pod::status::is_terminal(pod))
        .any(|pod| pod.status.as_ref().is_some_and(has_ip))
}

async fn send(
    nodes: &Nodes,
    address: SocketAddr,
    node: &str,
    secure: bool,
    path: &str,
    request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let stream = pod_network::connect(nodes, node, &address.to_string()).await?;
    let to = Endpoint {
        host: address.ip().to_string(),
        port: address.port(),
    };
    // Despite its module's name, `forward_over` sends a request over any open connection.
    if !secure {
        return Ok(kubelet::forward_over(stream, &to, path, request).await?);
    }
    // As in upstream, the pod's certificate is not verified, because no CA issues certificates for
    // pod IPs.
    let config = caravel_http::Tls {
        skip_verify: true,
        ..Default::default()
    }
    .config()?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = timeout(
        HANDSHAKE_TIMEOUT,
        connector.connect(address.ip().into(), stream),
    )
    .await??;
    Ok(kubelet::forward_over(stream, &to, path, request).await?)
}
