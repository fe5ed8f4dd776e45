//! Routes a request to a non-resource endpoint, an aggregated API, or a verb of a resource.
//!
//! Routing uses only the request attributes that were authorized. It never parses the path again or
//! reads the body.
//!
//! Most handlers' futures are boxed, though not that of `get`. Otherwise every request's future
//! would be as large as the largest handler's.

use crate::admission::dynamic::Dynamic;
use crate::admission::dynamic::connect;
use crate::admission::dynamic::webhook::health as webhooks;
use crate::authorization;
use crate::connection::body::{self, Body};
use crate::connection::outbox::Outbox;
use crate::connection::peer::Peer;
use crate::encoding::respond;
use crate::endpoints;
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
use crate::forwarding::aggregation;
use crate::forwarding::aggregation::Aggregator;
use crate::forwarding::aggregation::computed;
use crate::forwarding::aggregation::computed::handover;
use crate::forwarding::aggregation::leader::Leader;
use crate::forwarding::proxy::node_proxy;
use crate::forwarding::proxy::pod_proxy;
use crate::forwarding::proxy::websocket;
use crate::metrics::{self, Metrics};
use crate::outbound::Outbound;
use crate::outbound::nodes::Nodes;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::info::Route;
use crate::request::offload;
use crate::request::target::Target;
use crate::write::Pipeline;
use caravel_api::{ApiError, ResourceTypeRef, Subresource, versions};
use caravel_auth::Authority;
use caravel_store::Store;
use http::{Method, Request, Response};
use std::sync::Arc;

/// The dependencies of all handlers. The router passes each handler only those that it needs.
pub(crate) struct Router {
    pub store: Store,
    pub reader: verbs::read::Reader,
    pub watches: verbs::watch::Watches,
    pub pipeline: Arc<Pipeline>,
    pub dynamic: Arc<Dynamic>,
    pub nodes: Nodes,
    pub aggregator: Arc<Aggregator>,
    pub availability: Arc<aggregation::availability::Checker>,
    pub outbound: Arc<Outbound>,
    pub discovery: discovery::Discovery,
    pub health: Arc<health::HealthChecks>,
    pub metric_sources: endpoints::metrics::Sources,
    pub reporter: reports::Reporter,
    pub reviews: reviews::Reviews,
    pub tunnels: tunnel::Tunnels,
    pub upgrades: upgrade::Upgrades,
    pub extra_routes: extra::Routes,
    pub authority: Arc<Authority>,
    pub leader: Leader,
    pub outbox: Arc<Outbox>,
    pub metrics: Arc<Metrics>,
}

/// Routes an authorized request to its handler.
pub(crate) async fn route(
    router: &Router,
    context: &RequestContext,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    // If the path is not that of a built-in or custom resource, an aggregated API server may serve
    // its group and version.
    if !matches!(context.info.route, Route::Kind(..))
        && let Some((group, version)) = context.info.group_version_to_proxy()
        && let Some(remote) = aggregation::remote(&router.store.snapshot(), group, version)
    {
        let response = Box::pin(aggregation::proxy::pass(
            &router.outbound,
            &remote,
            &context.user,
            request,
        ))
        .await
        .inspect_err(|error| metrics::terminated(&router.metrics, context, "aggregator", error))?;
        // If the backend has not been checked yet, check it now, so that the client finds it in
        // discovery.
        Box::pin(aggregation::availability::discover(
            &router.availability,
            &remote,
        ))
        .await;
        return Ok(response);
    }
    if let Some(path) = (context.info.path).strip_prefix(caravel_upgrade::protocol::PATH) {
        return Box::pin(upgrade::serve(&router.upgrades, context, path, request)).await;
    }
    // Extra routes are endpoints that other crates add. This looks for one that streams like a
    // watch.
    if let Some((_, handler)) = router.extra_routes.watch(&context.info.path) {
        let abort = request.extensions().get().cloned();
        return handler
            .serve(router.extra_routes.request(context, abort))
            .await;
    }
    if context.info.path == caravel_tunnel::protocol::PATH {
        return futures::FutureExt::boxed(tunnel::serve(&router.tunnels, context, request)).await;
    }
    match &context.info.route {
        Route::Kind(resource_type, sub) => {
            resource(router, context, resource_type, *sub, request).await
        }
        // The resource is not in the catalog of kinds. It may be in a built-in group whose objects
        // are computed for each request, such as `metrics.k8s.io`.
        Route::NotInCatalog => match router.aggregator.computed.find(&context.info.group) {
            Some(group) => {
                Box::pin(computed::dispatch::answer(
                    &router.aggregator.computed,
                    group,
                    context,
                    request.uri(),
                ))
                .await
            }
            None => Box::pin(unknown_resource(router, context, request)).await,
        },
        // No handler serves the path.
        Route::NotFound => Err(ApiError::no_such_resource()),
        // The path is a non-resource URL, such as `/version`.
        Route::NonResource
            if matches!(context.method, Method::GET | Method::HEAD | Method::OPTIONS) =>
        {
            Box::pin(serve_non_resource_url(
                router,
                context,
                request.extensions().get().cloned(),
            ))
            .await
        }
        Route::NonResource | Route::MethodNotAllowed => Err(ApiError::method_not_allowed_here()),
    }
}

/// Routes a request for a resource that is not in the catalog. The resource's CRD may be new, so
/// the request is routed again with an up-to-date catalog before it gets 404.
async fn unknown_resource(
    router: &Router,
    context: &RequestContext,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let snapshot = freshness::current(&router.store).await?;
    match context.info.resolve_route(&snapshot.catalog()) {
        Route::Kind(resource_type, sub) => {
            resource(router, context, &resource_type, sub, request).await
        }
        Route::MethodNotAllowed => Err(ApiError::method_not_allowed_here()),
        _ => Err(ApiError::no_such_resource()),
    }
}

/// Serves the non-resource URLs.
async fn serve_non_resource_url(
    router: &Router,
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
        "" | "api" | "apis" | "openapi" => discovery::page(&router.discovery, context, path).await,
        "version" if path == "/version" => Ok(health::version(context)),
        "healthz" | "livez" | "readyz" => {
            health::check(&router.health, context, path, peer.as_ref())
        }
        "metrics" if path == "/metrics" => {
            // Rendering the metrics is CPU-heavy, so it is offloaded like other expensive requests.
            offload::reserve(offload::MEDIUM).await;
            endpoints::metrics::serve(&router.metric_sources)
        }
        "metrics" if path == "/metrics/slis" => Ok(health::slis(&router.health)),
        "debug" if path == caravel_exporter::warnings::PATH => Ok(respond::plain(
            http::StatusCode::OK,
            "application/json",
            caravel_exporter::warnings::report().await.into(),
        )),
        "debug" if path == caravel_supervisor::PATH => health::components(&router.health),
        "metrics" if path == "/metrics/state" => endpoints::metrics::state(&router.store).await,
        "metrics" if path == "/metrics/resources" => pod_resources::serve(&router.store).await,
        "caravel" if path == "/caravel/servers" => {
            reports::serve(&router.reporter, Report::Servers).await
        }
        "caravel" if path == "/caravel/doctor" => {
            reports::serve(&router.reporter, Report::Doctor).await
        }
        "debug" if path == "/debug/webhooks" => {
            let report = Box::pin(webhooks::report(&router.dynamic))
                .await?
                .to_string();
            Ok(respond::plain(
                http::StatusCode::OK,
                "application/json",
                bytes::Bytes::from(report),
            ))
        }
        ".well-known" | "openid" => discovery::identity(&router.authority, path),
        _ => match router.extra_routes.at_path(path) {
            Some(handler) => {
                handler
                    .serve(router.extra_routes.request(context, None))
                    .await
            }
            None => Err(ApiError::no_such_resource()),
        },
    }
}

/// The deprecated resources as (group, plural, warning), from upstream's lifecycle markers.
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

/// Serves a resource or its subresource `sub`, and adds a warning if its API is deprecated.
async fn resource(
    router: &Router,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    sub: Option<&'static Subresource>,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let mut result = match sub {
        _ if !resource_type.is_stored() => {
            Box::pin(unstored_kind(router, context, resource_type, request)).await
        }
        None if resource_type.kind == "APIService" && resource_type.custom.is_none() => {
            Box::pin(api_service(router, context, resource_type, request)).await
        }
        None => object_or_collection(router, context, resource_type, request).await,
        Some(sub) => serve_subresource(router, context, resource_type, sub, request).await,
    };
    let deprecated = DEPRECATED.iter().find(|(group, plural, _)| {
        resource_type.group == *group && resource_type.plural == *plural
    });
    let deprecated = deprecated.map(|(.., text)| (*text).to_owned());
    if let Some(text) = versions::warning(resource_type).or(deprecated) {
        // These are the Kubernetes releases that deprecated and removed the version.
        let ended = resource_type
            .conversion
            .and_then(|conversion| conversion.ended);
        let labels = [
            resource_type.group.as_str(),
            resource_type.version.as_str(),
            resource_type.plural.as_str(),
            sub.map_or("", |sub| sub.name),
            ended.map_or("", |(_, removed)| removed),
        ];
        router
            .metrics
            .deprecated_apis
            .with_label_values(&labels)
            .set(1.0);
        match &mut result {
            Ok(response) => respond::warn(response, &[text]),
            Err(_) => context.annotations.warn(&text),
        }
    }
    result
}

/// Like [`object_or_collection`], but lets an add-on such as metrics-server replace the APIService
/// of a built-in metrics API. If a create conflicts with the built-in APIService, that APIService
/// is deleted and the create is retried. When Helm reads the built-in APIService, it gets 404,
/// because Helm refuses to install over an existing object.
async fn api_service(
    router: &Router,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if context.info.verb != "create" {
        handover::hide_from_helm(&router.aggregator, &router.pipeline, context, resource_type)
            .await?;
        return object_or_collection(router, context, resource_type, request).await;
    }
    let sent = verbs::read(request.into_body()).await?;
    let create = || {
        object_or_collection(
            router,
            context,
            resource_type,
            Request::new(body::full(sent.clone())),
        )
    };
    let error = match create().await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    let was_removed =
        handover::remove_conflicting_entry(&router.aggregator, &router.pipeline, context, &error)
            .await?;
    if was_removed {
        create().await
    } else {
        Err(error)
    }
}

/// Serves the kinds that are not stored: bindings, ComponentStatuses and reviews.
async fn unstored_kind(
    router: &Router,
    context: &RequestContext,
    resource_type: &ResourceTypeRef,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    match (context.info.verb.as_str(), resource_type.plural.as_str()) {
        ("create", "bindings") => {
            let pods = subresource::pods().into();
            Box::pin(subresource::binding(
                &router.pipeline,
                context,
                target(context, &pods, ""),
                request.into_body(),
            ))
            .await
        }
        ("get" | "list", "componentstatuses") => {
            components::serve(&router.store, &router.leader, context, resource_type)
        }
        ("create", _) if resource_type.has_verb("create") => {
            reviews::answer(&router.reviews, context, resource_type, request.into_body()).await
        }
        (verb, _) => Err(ApiError::method_not_allowed(resource_type, verb)),
    }
}

async fn object_or_collection(
    router: &Router,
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
        let events = Box::pin(verbs::watch::watch(&router.watches, context, resource_type)).await?;
        return websocket::offer(&router.outbox, events, request, websocket::Content::Watch);
    }
    let (head, body) = request.into_parts();
    match info.verb.as_str() {
        // With the query parameter `report`, a get or list returns a report instead of the objects.
        "get" => match reports::requested(&router.reporter, context, resource_type) {
            Some(report) => {
                Box::pin(reports::of_resource(
                    &router.reporter,
                    context,
                    &head.uri,
                    report,
                ))
                .await
            }
            None => verbs::read::get(&router.reader, context, &target).await,
        },
        "list" => match reports::requested(&router.reporter, context, resource_type) {
            Some(report) => {
                Box::pin(reports::of_resource(
                    &router.reporter,
                    context,
                    &head.uri,
                    report,
                ))
                .await
            }
            None => Box::pin(verbs::list::list(&router.reader, context, resource_type)).await,
        },
        "create" if info.name.is_empty() => {
            Box::pin(verbs::change::create(
                &router.pipeline,
                context,
                target,
                body,
            ))
            .await
        }
        "update" | "patch" if info.name.is_empty() => Err(ApiError::method_not_allowed_here()),
        "update" => {
            Box::pin(verbs::change::replace(
                &router.pipeline,
                context,
                &target,
                body,
            ))
            .await
        }
        "patch" => {
            Box::pin(verbs::patch::patch(
                &router.pipeline,
                context,
                &target,
                body,
            ))
            .await
        }
        "delete" => {
            Box::pin(verbs::change::delete(
                &router.pipeline,
                context,
                &target,
                body,
            ))
            .await
        }
        "deletecollection" => {
            Box::pin(verbs::change::delete_collection(
                &router.pipeline,
                context,
                resource_type,
                body,
            ))
            .await
        }
        _ => Err(ApiError::method_not_allowed_here()),
    }
}

#[expect(clippy::too_many_lines, reason = "one arm for each subresource")]
async fn serve_subresource(
    router: &Router,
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
            if let Some(handler) = router.extra_routes.pod_log_report(context) {
                return handler
                    .serve(router.extra_routes.request(context, None))
                    .await;
            }
            let log = Box::pin(node_proxy::log(&router.nodes, context, &target)).await?;
            websocket::offer(&router.outbox, log, request, websocket::Content::Log)
        }
        ("exec" | "attach" | "portforward", _) => {
            // A WebSocket begins with a GET, but these sessions can change things, so they also need `create`.
            authorization::check_additional_verb(&router.store, context, "create")?;
            let admitted = Box::pin(connect::admit(&router.dynamic, context, &target)).await?;
            Box::pin(node_proxy::stream(
                &router.nodes,
                admitted.as_ref().unwrap_or(&context.query),
                &target,
                request,
            ))
            .await
        }
        ("proxy", _) => {
            Box::pin(connect::admit(&router.dynamic, context, &target)).await?;
            match resource_type.plural.as_str() {
                "nodes" => {
                    Box::pin(node_proxy::proxy(&router.nodes, context, &target, request)).await
                }
                _ => Box::pin(pod_proxy::proxy(&router.nodes, context, &target, request)).await,
            }
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "get") => {
            verbs::read::get(&router.reader, context, &target).await
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "update") => {
            Box::pin(verbs::change::replace(
                &router.pipeline,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("status" | "approval" | "ephemeralcontainers" | "resize", "patch") => {
            Box::pin(verbs::patch::patch(
                &router.pipeline,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("finalize", _) => {
            Box::pin(subresource::finalize(
                &router.pipeline,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("binding", _) => {
            Box::pin(subresource::binding(
                &router.pipeline,
                context,
                target,
                request.into_body(),
            ))
            .await
        }
        ("eviction", _) => {
            Box::pin(subresource::evict(
                &router.pipeline,
                context,
                &target,
                request.into_body(),
            ))
            .await
        }
        ("scale", verb) => {
            Box::pin(subresource::scale(
                &router.pipeline,
                context,
                &target,
                verb,
                request.into_body(),
            ))
            .await
        }
        ("token", _) => {
            Box::pin(subresource::token(
                &router.pipeline,
                &router.authority,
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
