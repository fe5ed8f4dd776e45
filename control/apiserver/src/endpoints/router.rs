//! Routes a request to a non-resource endpoint, an aggregated API, or a verb of a resource.
//!
//! Routing uses only the request attributes that were authorized. It never parses the path again or
//! reads the body. Every handler but that of a get is boxed, since each request allocates and moves the future of the largest.

use crate::admission::dynamic::connect;
use crate::admission::dynamic::webhook::health as webhooks;
use crate::aggregation;
use crate::aggregation::computed;
use crate::aggregation::computed::handover;
use crate::authorization;
use crate::connection::body::{self, Body};
use crate::connection::peer::Peer;
use crate::encoding::respond;
use crate::endpoints::components;
use crate::endpoints::discovery;
use crate::endpoints::extra;
use crate::endpoints::health;
use crate::endpoints::pod_resources;
use crate::endpoints::reports;
use crate::endpoints::reviews;
use crate::endpoints::subresource;
use crate::endpoints::tunnel;
use crate::endpoints::ui::Report;
use crate::endpoints::upgrade;
use crate::endpoints::verbs;
use crate::filters::metrics;
use crate::proxy::node_proxy;
use crate::proxy::pod_proxy;
use crate::proxy::websocket;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::info::Route;
use crate::request::offload;
use crate::request::target::Target;
use crate::server::ApiServer;
use caravel_api::{ApiError, ResourceTypeRef, Subresource, versions};
use http::{Method, Request, Response};
use std::sync::Arc;

/// Answers an authorized request.
pub(crate) async fn route(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if !matches!(context.info.place, Route::Kind(..))
        && let Some((group, version)) = context.info.extension()
        && let Some(remote) = aggregation::remote(&api.store.snapshot(), group, version)
    {
        let response = Box::pin(aggregation::proxy::pass(
            api,
            &remote,
            &context.user,
            request,
        ))
        .await
        .inspect_err(|error| metrics::terminated(api, context, "aggregator", error))?;
        Box::pin(aggregation::availability::discover(api, &remote)).await;
        return Ok(response);
    }
    if let Some(path) = (context.info.path).strip_prefix(caravel_upgrade::protocol::PATH) {
        return Box::pin(upgrade::serve(api, context, path, request)).await;
    }
    if let Some((_, handler)) = api.extra_routes.watch(&context.info.path) {
        let abort = request.extensions().get().cloned();
        return handler
            .serve(extra::Request {
                api,
                context,
                abort,
            })
            .await;
    }
    if context.info.path == caravel_tunnel::protocol::PATH {
        return futures::FutureExt::boxed(tunnel::serve(api, context, request)).await;
    }
    match &context.info.place {
        Route::Kind(resource_type, part) => {
            resource(api, context, resource_type, *part, request).await
        }
        Route::Elsewhere => match api.computed.find(&context.info.group) {
            Some(group) => {
                Box::pin(computed::dispatch::answer(
                    api,
                    group,
                    context,
                    request.uri(),
                ))
                .await
            }
            None => Box::pin(defined(api, context, request)).await,
        },
        Route::Nowhere => Err(ApiError::no_such_resource()),
        Route::Page if matches!(context.method, Method::GET | Method::HEAD | Method::OPTIONS) => {
            Box::pin(page(api, context, request.extensions().get().cloned())).await
        }
        Route::Page | Route::OtherMethod => Err(ApiError::method_not_allowed_here()),
    }
}

/// A resource that this server does not know. That there is none is said only of a state that is current: a definition may be new.
async fn defined(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let now = freshness::current(&api.store).await?;
    match context.info.placed(&now.catalog()) {
        Route::Kind(resource_type, part) => {
            resource(api, context, &resource_type, part, request).await
        }
        Route::OtherMethod => Err(ApiError::method_not_allowed_here()),
        _ => Err(ApiError::no_such_resource()),
    }
}

/// Pages that are no resources.
async fn page(
    api: &ApiServer,
    context: &RequestContext,
    peer: Option<Peer>,
) -> Result<Response<Body>, ApiError> {
    let path = context.info.path.trim_end_matches('/');
    let first = path
        .trim_start_matches('/')
        .split('/')
        .next()
        .unwrap_or_default();
    match first {
        "" | "api" | "apis" | "openapi" if path != "/openid" => {
            discovery::page(api, context, path).await
        }
        "version" if path == "/version" => Ok(health::version(context)),
        "healthz" | "livez" | "readyz" => health::check(api, context, path, peer.as_ref()),
        "metrics" if path == "/metrics" => {
            offload::reserve(offload::MEDIUM).await;
            health::metrics(api)
        }
        "metrics" if path == "/metrics/slis" => Ok(health::slis(api)),
        "debug" if path == caravel_exporter::warnings::PATH => Ok(respond::plain(
            http::StatusCode::OK,
            "application/json",
            caravel_exporter::warnings::report().await.into(),
        )),
        "debug" if path == caravel_supervisor::PATH => health::components(api),
        "metrics" if path == "/metrics/state" => health::state(api).await,
        "metrics" if path == "/metrics/resources" => pod_resources::serve(api).await,
        "caravel" if path == "/caravel/servers" => reports::answer(api, Report::Servers).await,
        "caravel" if path == "/caravel/doctor" => reports::answer(api, Report::Doctor).await,
        "debug" if path == "/debug/webhooks" => {
            let report = Box::pin(webhooks::report(api)).await?.to_string();
            Ok(respond::plain(
                http::StatusCode::OK,
                "application/json",
                bytes::Bytes::from(report),
            ))
        }
        ".well-known" | "openid" => discovery::identity(api, path),
        _ => match api.extra_routes.at_path(path) {
            Some(handler) => {
                handler
                    .serve(extra::Request {
                        api,
                        context,
                        abort: None,
                    })
                    .await
            }
            None => Err(ApiError::no_such_resource()),
        },
    }
}

/// (group, plural, what its users are told), as upstream's life-cycle markers have it.
const DEPRECATED: &[(&str, &str, &str)] = &[
    (
        "",
        "endpoints",
        "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ),
    (
        "",
        "componentstatuses",
        "v1 ComponentStatus is deprecated in v1.19+",
    ),
];

async fn resource(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    part: Option<&'static Subresource>,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let mut answer = match part {
        _ if !resource_type.is_stored() => {
            Box::pin(asked(api, context, resource_type, request)).await
        }
        None if resource_type.kind == "APIService" && resource_type.made.is_none() => {
            Box::pin(api_service(api, context, resource_type, request)).await
        }
        None => whole(api, context, resource_type, request).await,
        Some(part) => part_of(api, context, resource_type, part, request).await,
    };
    let deprecated = DEPRECATED.iter().find(|(group, plural, _)| {
        resource_type.group == *group && resource_type.plural == *plural
    });
    let deprecated = deprecated.map(|(.., text)| (*text).to_owned());
    if let Some(text) = versions::warning(resource_type).or(deprecated) {
        let ended = resource_type.conversion.and_then(|it| it.ended);
        let labels = [
            resource_type.group.as_str(),
            resource_type.version.as_str(),
            resource_type.plural.as_str(),
            part.map_or("", |part| part.name),
            ended.map_or("", |(_, removed)| removed),
        ];
        api.series
            .deprecated_apis
            .with_label_values(&labels)
            .set(1.0);
        if let Ok(response) = &mut answer {
            respond::warn(response, &[text]);
        }
    }
    answer
}

/// As [`whole`], with the entry of a built-in metrics API giving way to an installed one.
async fn api_service(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if context.info.verb != "create" {
        handover::hide_from_helm(api, context, resource_type).await?;
        return whole(api, context, resource_type, request).await;
    }
    let sent = verbs::read(request.into_body()).await?;
    let create = || {
        whole(
            api,
            context,
            resource_type,
            Request::new(body::full(sent.clone())),
        )
    };
    match create().await {
        Err(error) if handover::make_way(api, context, &error).await? => create().await,
        result => result,
    }
}

/// Kinds that are not kept.
async fn asked(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    match (context.info.verb.as_str(), resource_type.plural.as_str()) {
        ("create", "bindings") => {
            let pods = subresource::pods().into();
            Box::pin(subresource::binding(
                api,
                context,
                target(context, &pods, ""),
                request.into_body(),
            ))
            .await
        }
        ("get" | "list", "componentstatuses") => components::answer(api, context, resource_type),
        ("create", _) if resource_type.has_verb("create") => {
            reviews::answer(api, context, resource_type, request.into_body()).await
        }
        (verb, _) => Err(ApiError::method_not_allowed(resource_type, verb)),
    }
}

async fn whole(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let info = &context.info;
    if !resource_type.has_verb(&info.verb) {
        return Err(ApiError::method_not_allowed(resource_type, &info.verb));
    }
    let target = target(context, resource_type, "");
    if info.verb == "watch" {
        let events = Box::pin(verbs::watch::watch(api, context, resource_type)).await?;
        return websocket::offer(&api.outbox, events, request, websocket::Content::Watch);
    }
    let (head, body) = request.into_parts();
    match info.verb.as_str() {
        "get" => match reports::requested(api, context, resource_type) {
            Some(report) => Box::pin(reports::of_resource(api, context, &head.uri, report)).await,
            None => verbs::read::get(api, context, &target).await,
        },
        "list" => match reports::requested(api, context, resource_type) {
            Some(report) => Box::pin(reports::of_resource(api, context, &head.uri, report)).await,
            None => Box::pin(verbs::list::list(api, context, resource_type)).await,
        },
        "create" if info.name.is_empty() => {
            Box::pin(verbs::change::create(api, context, target, body)).await
        }
        "update" | "patch" if info.name.is_empty() => Err(ApiError::method_not_allowed_here()),
        "update" => Box::pin(verbs::change::replace(api, context, &target, body)).await,
        "patch" => Box::pin(verbs::patch::patch(api, context, &target, body)).await,
        "delete" => Box::pin(verbs::change::delete(api, context, &target, body)).await,
        "deletecollection" => {
            Box::pin(verbs::change::delete_collection(
                api,
                context,
                resource_type,
                body,
            ))
            .await
        }
        _ => Err(ApiError::method_not_allowed_here()),
    }
}

async fn part_of(
    api: &Arc<ApiServer>,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    sub: &'static Subresource,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let info = &context.info;
    let connects = matches!(sub.name, "exec" | "attach" | "portforward" | "proxy");
    if !connects && !sub.verbs.contains(&info.verb.as_str()) {
        return Err(ApiError::method_not_allowed(resource_type, &info.verb));
    }
    let target = target(context, resource_type, sub.name);
    match (sub.name, info.verb.as_str()) {
        ("log", _) => {
            if let Some(handler) = api.extra_routes.pod_log_report(context) {
                return handler
                    .serve(extra::Request {
                        api,
                        context,
                        abort: None,
                    })
                    .await;
            }
            let log = Box::pin(node_proxy::log(api, context, &target)).await?;
            websocket::offer(&api.outbox, log, request, websocket::Content::Log)
        }
        ("exec" | "attach" | "portforward", _) => {
            // A WebSocket begins with a GET, and what it begins is no reading.
            authorization::also(api, context, "create")?;
            let admitted = Box::pin(connect::admit(api, context, &target)).await?;
            Box::pin(node_proxy::stream(
                api,
                admitted.as_ref().unwrap_or(&context.query),
                &target,
                request,
            ))
            .await
        }
        ("proxy", _) => {
            Box::pin(connect::admit(api, context, &target)).await?;
            match resource_type.plural.as_str() {
                "nodes" => Box::pin(node_proxy::proxy(api, context, &target, request)).await,
                _ => Box::pin(pod_proxy::proxy(api, context, &target, request)).await,
            }
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "get") => {
            verbs::read::get(api, context, &target).await
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "update") => {
            Box::pin(verbs::change::replace(
                api,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "patch") => {
            Box::pin(verbs::patch::patch(
                api,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("finalize", _) => {
            Box::pin(subresource::finalize(
                api,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("binding", _) => {
            Box::pin(subresource::binding(
                api,
                context,
                target,
                request.into_body(),
            ))
            .await
        }
        ("eviction", _) => {
            Box::pin(subresource::evict(
                api,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("scale", verb) => {
            Box::pin(subresource::scale(
                api,
                context,
                &target,
                verb,
                request.into_body(),
            ))
            .await
        }
        ("token", _) => {
            Box::pin(subresource::token(
                api,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        _ => Err(ApiError::not_implemented(format!(
            "the subresource {}/{} is not supported yet",
            resource_type.plural, sub.name
        ))),
    }
}

fn target(
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    subresource: &'static str,
) -> Target {
    let namespace = if resource_type.is_namespaced() {
        context.info.namespace.as_str()
    } else {
        ""
    };
    Target::new(
        resource_type,
        namespace,
        context.info.name.as_str(),
        subresource,
    )
}
