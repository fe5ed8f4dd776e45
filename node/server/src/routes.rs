//! Authorizes a request to the kubelet API, and routes it to its handler.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode};

use crate::auth::{self, identity::Caller};
use crate::connection::pool::{Holder, Slot};
use crate::endpoints::{
    container_logs, images, running, shares, system_logs, upgrade, volume_list, volumes,
};
use crate::message::{Body, RequestBody, json, not_found, respond, text};
use crate::query::Query;
use crate::state::State;
use crate::stats;
use crate::streams::{commands, connect, forwarding};

/// Serves one request. `slot` is the connection's place in the pool that limits connections.
/// `certificate` is the subject of the client certificate that TLS has verified.
pub(crate) async fn handle(
    state: &Arc<State>,
    slot: &Slot,
    certificate: Option<Caller>,
    request: Request<RequestBody>,
) -> Response<Body> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    // Other nodes fetch image layers from this path, whose handler checks their certificate itself.
    if path == caravel_image_peers::PATH {
        return images::serve(state.image_peers.as_ref(), slot, certificate, request).await;
    }
    let caller = match auth::admit(&*state.access, &state.node, certificate, &request).await {
        Ok(caller) => caller,
        Err(refusal) => return *refusal,
    };
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    // From now on, count the connection against the caller, or against the namespace of the pod in
    // the path, instead of the client's address.
    slot.charge_to(Holder::of(&caller.name, &parts));
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let read_only = matches!(method, Method::GET | Method::HEAD);
    match parts.as_slice() {
        [] if method == Method::CONNECT => connect::serve(state, request).await,
        ["healthz"] if read_only => state.health.all(&query),
        ["healthz", name] if read_only => state.health.single(name),
        _ if read_only && path == caravel_supervisor::PATH => state.health.components(),
        ["configz"] if read_only => state.introspection.configz(),
        ["flagz"] if read_only => state.introspection.flagz(request.headers()),
        ["statusz"] if read_only => state.introspection.statusz(request.headers()),
        ["metrics", "slis"] if read_only => state.health.slis(),
        ["debug", "warnings"] if read_only => respond(
            StatusCode::OK,
            "application/json",
            caravel_exporter::warnings::report().await,
        ),
        ["debug", "volumes"] if read_only => {
            let paths = volume_list::list(&state.paths.volumes, query.all("nodePath")).await;
            json(&paths.into())
        }
        ["debug", "wireguard"] if read_only => {
            caravel_host::blocking(|| state.introspection.wireguard())
        }
        ["runningpods"] if read_only => {
            caravel_host::blocking(|| json(&running::pod_list(&state.pods)))
        }
        ["pods"] if read_only => caravel_host::blocking(|| pods(state)),
        ["metrics"] if read_only => caravel_host::offload(metrics(state)).await,
        ["metrics", "resource"] if read_only => {
            caravel_host::offload(stats::resource_metrics::serve(state)).await
        }
        ["metrics", "cadvisor"] if read_only => {
            caravel_host::offload(stats::cadvisor::serve(state)).await
        }
        ["metrics", "probes"] if read_only => respond(
            StatusCode::OK,
            caravel_exporter::TEXT,
            caravel_host::blocking(|| stats::probes::render(&state.pods)),
        ),
        ["metrics", "pods"] if method == Method::POST => {
            caravel_host::offload(stats::scraped::serve(state, request)).await
        }
        ["metrics", "changes"] if method == Method::POST => {
            stats::scraped::changes(state, request).await
        }
        ["stats", "summary"] if read_only => {
            let is_brief = query.flag("only_cpu_and_memory");
            caravel_host::offload(stats::summary::serve(state, is_brief)).await
        }
        ["logs"] if query.text("query").is_some() => text(
            StatusCode::NOT_IMPLEMENTED,
            "log queries are not supported: read a file below /logs/, or use journalctl on the node",
        ),
        ["logs", rest @ ..] if read_only => system_logs::serve("/var/log".as_ref(), rest).await,
        ["containerLogs", namespace, pod, container] if read_only => {
            container_logs::serve(state, namespace, pod, container, &query).await
        }
        [caravel_log_search::wire::PATH, _] if method == Method::POST => {
            state.log_search.serve(request).await
        }
        ["keptLogs", namespace, pod] if method == Method::DELETE => {
            state.log_search.delete(namespace, pod)
        }
        // The longer form of these three paths has the pod's UID, which is ignored.
        ["exec", namespace, pod, container] | ["exec", namespace, pod, _, container] => {
            commands::exec(state, (namespace, pod, container), &query, request).await
        }
        ["attach", namespace, pod, container] | ["attach", namespace, pod, _, container] => {
            commands::attach(state, (namespace, pod, container), &query, request).await
        }
        ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
            forwarding::serve(state, namespace, pod, &query, request).await
        }
        ["upgrade", node, call] => upgrade::serve(state, &caller, (node, call), request).await,
        ["shares"] => shares::serve(state, &caller, request).await,
        ["volumes", name] => volumes::serve(state, &method, name, &query).await,
        _ if path == caravel_backup::job::PATH => {
            crate::endpoints::volume_jobs::serve(state, &caller, request).await
        }
        [
            "healthz" | "configz" | "flagz" | "statusz" | "runningpods" | "pods" | "metrics"
            | "stats" | "logs" | "containerLogs",
            ..,
        ] if !read_only => text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"),
        _ => not_found(),
    }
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
        Ok(registered) => {
            let volumes = stats::volume_stats::metrics(state).await;
            respond(
                StatusCode::OK,
                caravel_exporter::TEXT,
                [
                    &registered[..],
                    volumes.as_bytes(),
                    stats::disks::log_metrics(state).await.as_bytes(),
                    state.recorder.ingress_proxy.metrics().await.as_bytes(),
                ]
                .concat(),
            )
        }
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}
