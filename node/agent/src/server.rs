//! The node's own HTTPS server, port 10250: logs, exec, attach, port-forward, statistics, health.
//!
//! Callers show a client certificate of the cluster's CA or a token; only the API server and whom it says may
//! are answered. Answers about pods come from [`Pods`] and the runtime; nothing is changed here but volumes and the program.
//! Paths, parameters and sentences follow `pkg/kubelet/server`.

pub(crate) mod service_health;
pub(crate) mod stats;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use caravel_exporter::Registry;
use caravel_runtime::Runtime;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use tokio_util::sync::CancellationToken;

use crate::Pods;
use crate::scraping::Scraped;

pub(crate) mod access;
#[cfg(test)]
mod admission_tests;
mod attributes;
pub(crate) mod commands;
mod connect;
mod connections;
pub(crate) mod forwarding;
mod identity;
mod images;
mod introspection;
mod listener;
mod log_reading;
mod log_search;
mod query;
pub(crate) mod running;
mod system_logs;
mod tls;
mod upgrade;
mod volume_list;
mod volumes;

pub(crate) use access::Access;
use connections::{Holder, Slot};
use identity::Caller;
pub(crate) use introspection::Introspection;
pub(crate) use log_search::LogSearch;
use query::Query;

pub(crate) type Body = UnsyncBoxBody<Bytes, std::io::Error>;

const HANDSHAKE: Duration = Duration::from_secs(10);
const HEADERS: Duration = Duration::from_secs(30);

/// What the server answers from.
pub(crate) struct State {
    pub node: String,
    pub pods: Pods,
    pub runtime: Arc<dyn Runtime>,
    pub access: Arc<dyn Access>,
    pub metrics: Registry,
    pub scraped: Arc<Scraped>,
    pub rates: stats::usage::Rates,
    pub walks: stats::walks::Walks,
    pub places: NodePaths,
    pub image_peers: Option<Arc<crate::image_peers::ImagePeers>>,
    pub log_search: Option<LogSearch>,
    pub introspection: Introspection,
}

/// Paths on this node.
pub(crate) struct NodePaths {
    /// On the file system that holds pods.
    pub disk: PathBuf,
    /// Where the built-in provisioner's volumes lie.
    pub volumes: PathBuf,
    /// Holds images and writable layers.
    pub data: PathBuf,
    pub cgroup_parent: String,
}

impl State {
    pub fn new(
        introspection: Introspection,
        pods: Pods,
        runtime: Arc<dyn Runtime>,
        access: Arc<dyn Access>,
        metrics: Registry,
        scraped: Arc<Scraped>,
        places: NodePaths,
    ) -> Self {
        Self {
            node: introspection.node.clone(),
            introspection,
            walks: stats::walks::Walks::default(),
            pods,
            runtime,
            access,
            metrics,
            scraped,
            rates: stats::usage::Rates::default(),
            places,
            image_peers: None,
            log_search: None,
        }
    }
}

/// PEM.
pub(crate) struct Certificates<'a> {
    pub cert: &'a str,
    pub key: &'a str,
    pub client_ca: &'a str,
}

/// Serves until `shutdown`. Sessions that run then are ended.
///
/// # Errors
/// Certificates that cannot be read, or an address that cannot be listened on.
pub(crate) async fn serve(
    listen: SocketAddr,
    certificates: Certificates<'_>,
    state: State,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let acceptor = tls::acceptor(&certificates)?;
    let listener =
        listener(listen).with_context(|| format!("listen on {listen} for the node's API"))?;
    // A task, since the caller's thread also supervises processes and reads their files.
    let mut accepting = crate::spawn::Tasks::default();
    accepting.start(listener::accept(
        listener,
        acceptor,
        Arc::new(state),
        shutdown,
    ));
    accepting.ended().await;
    Ok(())
}

/// `[::]` takes IPv4 too, whatever the machine's default is.
pub(crate) fn listener(address: SocketAddr) -> std::io::Result<tokio::net::TcpListener> {
    use socket2::{Domain, Socket, Type};
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(1024)?;
    tokio::net::TcpListener::from_std(socket.into())
}

/// One request: who, may they, then the handler by the first part of the path.
async fn handle(
    state: Arc<State>,
    slot: &Slot,
    certificate: Option<Caller>,
    request: Request<Incoming>,
) -> Response<Body> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    if path == crate::image_peers::PATH {
        return images::serve(state.image_peers.as_ref(), slot, certificate, request).await;
    }
    let caller = match admit(&state, certificate, &request).await {
        Ok(caller) => caller,
        Err(refusal) => return refusal,
    };
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    slot.pass_to(Holder::of(&caller.name, &parts));
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let read_only = matches!(method, Method::GET | Method::HEAD);
    match parts.as_slice() {
        [] if method == Method::CONNECT => connect::answer(&state, request).await,
        ["healthz"] if read_only => introspection::healthz(None),
        ["healthz", check @ ("ping" | "syncloop" | "log")] if read_only => {
            introspection::healthz(Some(check))
        }
        ["configz"] if read_only => state.introspection.configz(),
        ["flagz"] if read_only => state.introspection.flagz(request.headers()),
        ["statusz"] if read_only => state.introspection.statusz(request.headers()),
        ["metrics", "slis"] if read_only => introspection::slis(),
        ["debug", "warnings"] if read_only => answer(
            StatusCode::OK,
            "application/json",
            caravel_exporter::warnings::report().await,
        ),
        ["debug", "volumes"] if read_only => {
            let paths = volume_list::list(&state.places.volumes, query.all("nodePath")).await;
            json(&paths.into())
        }
        ["debug", "wireguard"] if read_only => {
            caravel_host::blocking(|| state.introspection.wireguard())
        }
        ["runningpods"] if read_only => {
            caravel_host::blocking(|| json(&running::pod_list(&state.pods)))
        }
        ["pods"] if read_only => caravel_host::blocking(|| pods(&state)),
        ["metrics"] if read_only => caravel_host::offload(metrics(&state)).await,
        ["metrics", "resource"] if read_only => {
            caravel_host::offload(stats::resource_metrics::answer(&state)).await
        }
        ["metrics", "cadvisor"] if read_only => {
            caravel_host::offload(stats::cadvisor::answer(&state)).await
        }
        ["metrics", "probes"] if read_only => answer(
            StatusCode::OK,
            caravel_exporter::TEXT,
            caravel_host::blocking(|| stats::probes::render(&state.pods)),
        ),
        ["metrics", "pods"] if method == Method::POST => {
            caravel_host::offload(stats::scraped::answer(&state, request)).await
        }
        ["metrics", "changes"] if method == Method::POST => {
            stats::scraped::changes(&state, request).await
        }
        ["stats", "summary"] if read_only => {
            caravel_host::offload(stats::summary::answer(
                &state,
                query.flag("only_cpu_and_memory"),
            ))
            .await
        }
        ["logs"] if query.text("query").is_some() => text(
            StatusCode::NOT_IMPLEMENTED,
            "log queries are not supported: read a file below /logs/, or use journalctl on the node",
        ),
        ["logs", rest @ ..] if read_only => system_logs::answer("/var/log".as_ref(), rest).await,
        ["containerLogs", namespace, pod, container] if read_only => {
            log_reading::answer(&state, namespace, pod, container, &query).await
        }
        [caravel_log_search::wire::PATH, _] if method == Method::POST => match &state.log_search {
            Some(search) => search.answer(request).await,
            None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        },
        ["exec", namespace, pod, container] | ["exec", namespace, pod, _, container] => {
            commands::exec(&state, (namespace, pod, container), &query, request).await
        }
        ["attach", namespace, pod, container] | ["attach", namespace, pod, _, container] => {
            commands::attach(&state, (namespace, pod, container), &query, request).await
        }
        ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
            forwarding::answer(&state, namespace, pod, &query, request).await
        }
        ["upgrade", node, call] => upgrade::serve(&state, &caller, (node, call), request).await,
        ["volumes", name] => volumes::answer(&state, &method, name, &query).await,
        [
            "healthz" | "configz" | "flagz" | "statusz" | "runningpods" | "pods" | "metrics"
            | "stats" | "logs" | "containerLogs",
            ..,
        ] if !read_only => text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"),
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

async fn admit(
    state: &State,
    certificate: Option<Caller>,
    request: &Request<Incoming>,
) -> Result<Caller, Response<Body>> {
    let unauthorised = || text(StatusCode::UNAUTHORIZED, "Unauthorized");
    let broken = |error: access::AccessError| {
        tracing::warn!(%error, "a request to this node could not be judged");
        text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
    };
    let caller = match (certificate, identity::bearer(request.headers())) {
        (Some(caller), _) => caller,
        (None, Some(token)) => state
            .access
            .authenticate(token)
            .await
            .map_err(broken)?
            .ok_or_else(unauthorised)?,
        (None, None) => return Err(unauthorised()),
    };
    if caller.is_api_server() {
        return Ok(caller);
    }
    let path = request.uri().path();
    let attributes = attributes::of(&state.node, request.method(), path, request.headers());
    for subresource in &attributes.subresources {
        let judged = state.access.authorize(&caller, &attributes, subresource);
        if judged.await.map_err(broken)? {
            return Ok(caller);
        }
    }
    Err(text(
        StatusCode::FORBIDDEN,
        &attributes.refusal(&caller.name),
    ))
}

fn pods(state: &State) -> Response<Body> {
    let items: Vec<_> = state
        .pods
        .list()
        .iter()
        .map(|view| view.pod.clone())
        .collect();
    json(
        &serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}),
    )
}

async fn metrics(state: &State) -> Response<Body> {
    match state.metrics.text() {
        Ok(own) => {
            let volumes = stats::volume_stats::page(&state.pods).await;
            answer(
                StatusCode::OK,
                caravel_exporter::TEXT,
                [
                    &own[..],
                    volumes.as_bytes(),
                    stats::disks::log_page(state).await.as_bytes(),
                    state.scraped.ingress.page().await.as_bytes(),
                ]
                .concat(),
            )
        }
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

pub(crate) fn text(status: StatusCode, body: &str) -> Response<Body> {
    answer(status, "text/plain; charset=utf-8", body.to_owned())
}

pub(crate) fn json(value: &serde_json::Value) -> Response<Body> {
    answer(StatusCode::OK, "application/json", value.to_string())
}

pub(crate) fn answer(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let body = Full::new(body.into())
        .map_err(|never| match never {})
        .boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, http::HeaderValue::from_static(kind));
    response
}
