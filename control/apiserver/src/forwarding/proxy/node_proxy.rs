//! Validates the requests that a node serves, and forwards them to the node: logs, exec, attach,
//! port-forward, and the node proxy. Upstream: pkg/registry/core/pod/strategy.go (`LogLocation`,
//! `streamLocation`), pkg/registry/core/node/strategy.go.

use crate::authorization;
use crate::connection::body::{Body, empty};
use crate::connection::outbox::LongRunning;
use crate::encoding::respond;
use crate::encoding::respond::text;
use crate::forwarding::proxy::path::{parse_target, redirect_to_trailing_slash};
use crate::outbound::kubelet;
use crate::outbound::nodes::Nodes;
use crate::request::context::RequestContext;
use crate::request::query::Query;
use crate::request::target::Target;
use caravel_api::percent;
use caravel_api::{ApiError, FieldError, FieldErrors, ObjectMetaExt, ObjectName, Path};
use caravel_store::Store;
use caravel_tunnel::protocol::{ROUTE, VALIDITY};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::Pod;
use std::sync::Arc;

fn find_pod(store: &Store, target: &Target) -> Result<Arc<Pod>, ApiError> {
    let name = ObjectName::new(target.namespace.as_str(), target.name.as_str());
    store
        .snapshot()
        .get::<Pod>(&name)
        .map_err(ApiError::internal)?
        .ok_or_else(|| ApiError::not_found(&target.resource_type, &target.name))
}

fn node_name(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .unwrap_or_default()
}

/// Marks a response as proxied from a node. A client that reads such a response slowly is not
/// disconnected as stalled, because it only slows down the node's sending.
fn mark_proxied(mut response: Response<Body>) -> Response<Body> {
    response.extensions_mut().insert(LongRunning::Proxied);
    response
}

/// Selects the container of a request: the one that it names, or else the pod's only one.
fn select_container(pod: &Pod, requested: Option<&str>) -> Result<String, ApiError> {
    let name = pod.metadata.name();
    let Some(spec) = pod.spec.as_ref() else {
        return Err(ApiError::internal("the pod has no spec"));
    };
    let mains: Vec<&str> = spec
        .containers
        .iter()
        .map(|container| container.name.as_str())
        .collect();
    let inits: Vec<&str> = spec
        .init_containers
        .iter()
        .flatten()
        .map(|container| container.name.as_str())
        .collect();
    let ephemeral: Vec<&str> = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|container| container.name.as_str())
        .collect();
    match (requested, mains.as_slice()) {
        (Some(requested), _)
            if mains.contains(&requested)
                || inits.contains(&requested)
                || ephemeral.contains(&requested) =>
        {
            Ok(requested.to_owned())
        }
        (Some(requested), _) => Err(ApiError::bad_request(format!(
            "container {requested} is not valid for pod {name}"
        ))),
        (None, [only]) => Ok((*only).to_owned()),
        (None, []) => Err(ApiError::bad_request(format!(
            "a container name must be specified for pod {name}"
        ))),
        (None, _) => {
            let mut why = format!(
                "a container name must be specified for pod {name}, choose one of: [{}]",
                mains.join(" ")
            );
            if !inits.is_empty() {
                why.push_str(&format!(
                    " or one of the init containers: [{}]",
                    inits.join(" ")
                ));
            }
            if !ephemeral.is_empty() {
                why.push_str(&format!(
                    " or one of the ephemeral containers: [{}]",
                    ephemeral.join(" ")
                ));
            }
            Err(ApiError::bad_request(why))
        }
    }
}

/// The log options that are forwarded to the node unchanged.
const LOG_OPTIONS: &[&str] = &[
    "follow",
    "previous",
    "sinceSeconds",
    "sinceTime",
    "timestamps",
    "tailLines",
    "limitBytes",
    "stream",
];

fn check_log(query: &Query, pod_name: &str) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    for (name, least, why) in [
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
        ("sinceSeconds", 1, "must be greater than 0"),
    ] {
        match query.number(name) {
            Ok(Some(value)) if value < least => {
                errors.push(FieldError::invalid(&Path::new(name), value, why))
            }
            Ok(_) => {}
            Err(given) => {
                // The message is the one that upstream passes on from Go.
                return Err(ApiError::bad_request(format!(
                    "strconv.ParseInt: parsing {given:?}: invalid syntax"
                )));
            }
        }
    }
    if query.text("sinceSeconds").is_some() && query.text("sinceTime").is_some() {
        errors.push(FieldError::forbidden(
            &Path::root(),
            "at most one of `sinceTime` or `sinceSeconds` may be specified",
        ));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid_kind(
            "",
            "PodLogOptions",
            pod_name,
            &FieldErrors(errors),
        ))
    }
}

/// Serves `pods/log`.
pub(crate) async fn log(
    nodes: &Nodes,
    context: &RequestContext,
    target: &Target,
) -> Result<Response<Body>, ApiError> {
    let pod = find_pod(&nodes.store, target)?;
    check_log(&context.query, &target.name)?;
    let container = select_container(&pod, context.query.text("container"))?;
    let node = node_name(&pod);
    if node.is_empty() {
        // A pod that is not scheduled yet has an empty log, which is not an error.
        return Ok(text(StatusCode::OK, ""));
    }
    let endpoint = nodes.address(node)?;
    let options: Vec<String> = LOG_OPTIONS
        .iter()
        .filter_map(|option| {
            context
                .query
                .text(option)
                .map(|value| format!("{option}={}", percent::encode(value)))
        })
        .collect();
    let path = format!(
        "/containerLogs/{}/{}/{container}",
        target.namespace, target.name
    );
    let path = with_options(path, &options);
    let skips_verification = context.query.flag("insecureSkipTLSVerifyBackend");
    let unverified = skips_verification.then(|| nodes.unverified_dialer(&endpoint));
    let dialer = unverified.as_ref().unwrap_or(&nodes.dialer);
    let response = kubelet::get(dialer, &endpoint, &path)
        .await
        .map_err(|error| nodes.unreachable(node, &error))?;
    let status = response.status();
    if status == StatusCode::OK {
        let body = response.into_body().map_err(Into::into).boxed_unsync();
        return Ok(mark_proxied(respond::stream(
            StatusCode::OK,
            "text/plain",
            body,
        )));
    }
    let node_message =
        crate::connection::body::read(response.into_body().map_err(Into::into).boxed_unsync())
            .await
            .unwrap_or_default();
    let node_message = String::from_utf8_lossy(&node_message).trim().to_owned();
    Err(match status {
        // These errors are caused by the user's request. Upstream also returns the node's message
        // as a bad request.
        StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND => ApiError::bad_request(node_message),
        _ => ApiError::internal(format!("the node responded with {status}: {node_message}")),
    })
}

/// Serves `pods/exec`, `pods/attach` and `pods/portforward`.
pub(crate) async fn stream(
    nodes: &Nodes,
    query: &Query,
    target: &Target,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if !matches!(*request.method(), Method::GET | Method::POST) {
        return Err(ApiError::method_not_allowed_here());
    }
    let pod = find_pod(&nodes.store, target)?;
    let path = match target.subresource {
        "portforward" => port_forward_path(query, target),
        _ => exec_or_attach_path(query, target, &pod)?,
    };
    let node = node_name(&pod);
    if node.is_empty() {
        return Err(ApiError::bad_request(format!(
            "pod {} does not have a host assigned",
            target.name
        )));
    }
    if !kubelet::wants_upgrade(request.headers()) {
        return Err(ApiError::bad_request("Upgrade request required"));
    }
    let endpoint = nodes.address(node)?;
    kubelet::forward(&nodes.dialer, &endpoint, &path, request)
        .await
        .map(mark_proxied)
        .map_err(|error| nodes.unreachable(node, &error))
}

/// Returns the path and query of the kubelet's `portForward` endpoint.
fn port_forward_path(query: &Query, target: &Target) -> String {
    let options: Vec<String> = query
        .all("ports")
        .flat_map(|ports| ports.split(','))
        .filter(|port| !port.is_empty())
        .map(|port| format!("port={}", percent::encode(port)))
        .collect();
    let path = format!("/portForward/{}/{}", target.namespace, target.name);
    with_options(path, &options)
}

/// Validates the options, and returns the path and query of the kubelet's endpoint.
fn exec_or_attach_path(query: &Query, target: &Target, pod: &Pod) -> Result<String, ApiError> {
    let subresource = target.subresource;
    let is_exec = subresource == "exec";
    if !(query.flag("stdin") || query.flag("stdout") || query.flag("stderr")) {
        let why = "you must specify at least one of stdin, stdout, stderr";
        let errors = FieldErrors(vec![FieldError::invalid(&Path::root(), "", why)]);
        let kind = if is_exec {
            "PodExecOptions"
        } else {
            "PodAttachOptions"
        };
        return Err(ApiError::invalid_kind("", kind, &target.name, &errors));
    }
    if is_exec && query.all("command").next().is_none() {
        return Err(ApiError::bad_request(
            "you must specify at least 1 command for the container",
        ));
    }
    let mut options = Vec::new();
    for (flag, kubelet_flag) in [
        ("stdin", "input"),
        ("stdout", "output"),
        ("stderr", "error"),
        ("tty", "tty"),
    ] {
        if query.flag(flag) {
            options.push(format!("{kubelet_flag}=1"));
        }
    }
    for word in query.all("command") {
        options.push(format!("command={}", percent::encode(word)));
    }
    let container = select_container(pod, query.text("container"))?;
    let path = format!(
        "/{subresource}/{}/{}/{container}",
        target.namespace, target.name
    );
    Ok(with_options(path, &options))
}

/// Appends `options`, which have the form `NAME=VALUE`, as a query string.
fn with_options(path: String, options: &[String]) -> String {
    if options.is_empty() {
        return path;
    }
    format!("{path}?{}", options.join("&"))
}

/// Serves `nodes/proxy`.
pub(crate) async fn proxy(
    nodes: &Nodes,
    context: &RequestContext,
    target: &Target,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if kubelet::wants_upgrade(request.headers()) {
        // An upgrade can run commands in containers even with a GET, so it also requires `create`.
        authorization::check_additional_verb(&nodes.store, context, "create")?;
    }
    let invalid = || ApiError::bad_request(format!("invalid node request {:?}", target.name));
    // The name in the URL has the form `[scheme:]name[:port]`.
    let wanted = parse_target(&target.name).ok_or_else(invalid)?;
    let endpoint = nodes.address(wanted.name)?;
    // A node reports its own address, and could name any host. Only the kubelet's port is allowed,
    // because the server verifies the node's certificate there. With other ports, a node could
    // direct the server's requests to any service on any host.
    if !wanted.port.is_empty() && wanted.port.parse() != Ok(endpoint.port) {
        return Err(ApiError::bad_request(format!(
            "only port {} of node {:?} can be proxied to",
            endpoint.port, wanted.name
        )));
    }
    if let Some(redirect) = redirect_to_trailing_slash(context, &request) {
        return Ok(redirect);
    }
    let query = request
        .uri()
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let path = format!("/{}{query}", context.info.rest);
    // A plain GET is forwarded without its body.
    let is_plain_get =
        *request.method() == Method::GET && !kubelet::wants_upgrade(request.headers());
    let request = if is_plain_get {
        request.map(|_body| empty())
    } else {
        request
    };
    let unreachable = |error| nodes.unreachable(&endpoint.name, &error);
    let connection = kubelet::connect(&nodes.dialer, &endpoint).await;
    let connection = connection.map_err(unreachable)?;
    // A node could also report the address and port of an API server. The request would arrive
    // there with this server's client certificate, and have an administrator's permissions. So the
    // certificate at that address must belong to the node.
    if !connection.names_node {
        return Err(ApiError::bad_request(format!(
            "the certificate at the address of node {:?} is not that node's",
            wanted.name
        )));
    }
    let (stream, is_tunnelled) = (connection.stream, connection.is_tunnelled);
    let (from, until) = connection.validity;
    let response = kubelet::forward_over(stream, &(&endpoint).into(), &path, request).await;
    let mut response = response.map_err(unreachable)?;
    // These headers tell `caravel doctor`, which may have no route to the node, how this server
    // reached the node, and the validity period of the node's certificate.
    let route = if is_tunnelled { "tunnel" } else { "direct" };
    let validity = HeaderValue::try_from(format!("{from},{until}")).map_err(ApiError::internal)?;
    let headers = response.headers_mut();
    headers.insert(ROUTE, HeaderValue::from_static(route));
    headers.insert(VALIDITY, validity);
    Ok(mark_proxied(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_named_container_or_the_only_one_is_selected() {
        let pod = |mains: &[&str], inits: &[&str]| -> Pod {
            let list = |names: &[&str]| {
                names
                    .iter()
                    .map(|name| serde_json::json!({ "name": name }))
                    .collect::<Vec<_>>()
            };
            serde_json::from_value(serde_json::json!({
                "metadata": { "name": "p" },
                "spec": { "containers": list(mains), "initContainers": list(inits) }
            }))
            .unwrap()
        };
        let chosen = |pod: Pod, requested| {
            select_container(&pod, requested).unwrap_or_else(|error| error.message)
        };
        assert_eq!(chosen(pod(&["a"], &["i"]), None), "a");
        assert_eq!(chosen(pod(&["a"], &["i"]), Some("i")), "i");
        assert_eq!(
            chosen(pod(&["a"], &[]), Some("nobody")),
            "container nobody is not valid for pod p"
        );
        assert_eq!(
            chosen(pod(&["a", "b"], &[]), None),
            "a container name must be specified for pod p, choose one of: [a b]"
        );
        assert_eq!(
            chosen(pod(&["a", "b"], &["i"]), None),
            "a container name must be specified for pod p, choose one of: [a b] or one of the init containers: [i]"
        );
    }
}
