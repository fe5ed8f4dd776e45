//! Serves *reports*: JSON documents that the server computes for the web UI and other tools, such
//! as why a pod is not scheduled (docs/reference/ui.md). A report on an object is requested with
//! `?report=NAME` on that object, so it needs the permission to get the object. Likewise, a report
//! on a collection needs the permission to list it.

use crate::authorization;
use crate::connection::body::Body;
use crate::encoding::respond;
use crate::endpoints::ui::{MayList, Report, Reports};
use crate::forwarding::aggregation::computed::forward;
use crate::forwarding::aggregation::leader::Leader;
use crate::request::context::RequestContext;
use caravel_api::{ApiError, ObjectName, ResourceType};
use caravel_auth::Attributes;
use caravel_store::Store;
use http::{Response, StatusCode, Uri};
use std::sync::Arc;

/// The inputs of a report.
pub(crate) struct Reporter {
    pub store: Store,
    pub leader: Leader,
    /// The function that computes reports, if this server has one.
    pub reports: Option<Reports>,
}

/// The report that a `get` or `list` requests. An unknown value of `report` is ignored, like any
/// unknown parameter.
pub(crate) fn requested(
    reporter: &Reporter,
    context: &RequestContext,
    resource_type: &ResourceType,
) -> Option<Report> {
    let info = &context.info;
    let object = || ObjectName::new(&*info.namespace, &*info.name);
    let namespace = || (!info.namespace.is_empty()).then(|| info.namespace.clone());
    // A list with the field selector `metadata.name` was authorized for that name only, so it gets
    // no report on the whole collection.
    if info.verb == "list" && !info.name.is_empty() {
        return None;
    }
    match (
        context.query.text("report")?,
        info.verb.as_str(),
        &*resource_type.group,
        &*resource_type.plural,
    ) {
        ("scheduling", "get", "", "pods") => Some(Report::Scheduling(object())),
        ("history", "get", "autoscaling", "horizontalpodautoscalers") => {
            Some(Report::Autoscaler(object()))
        }
        ("certificates", "list", "", "secrets") => Some(Report::Certificates(namespace())),
        ("traffic", "list", "", "services") => namespace().map(Report::Traffic),
        ("problems", "list", "", "pods") => Some(Report::Problems(
            namespace(),
            may_list(reporter.store.clone(), context),
        )),
        // This report predicts the effect of a machine's failure.
        ("failure", "list", "", "nodes") => Some(Report::Failure(
            context.query.text("machine").map(str::to_owned),
            may_list(reporter.store.clone(), context),
        )),
        _ => None,
    }
}

/// Returns a check of whether the user may list a kind. The check ignores the request's selectors.
/// A permission that requires a selector, such as a node's permission to list its own pods, is
/// therefore not enough for a report.
fn may_list(store: Store, context: &RequestContext) -> MayList {
    let user = context.user.clone();
    let namespace = context.info.namespace.clone();
    Arc::new(move |kind| {
        let namespace = if kind.is_namespaced() {
            namespace.as_str()
        } else {
            ""
        };
        let attributes = Attributes::resource(&user, "list", &kind.group, &kind.plural, namespace);
        authorization::decide(&store, &attributes).is_allowed()
    })
}

/// Serves a report on an object or a collection. A report that needs the leader's data is forwarded
/// to the leader.
pub(crate) async fn of_resource(
    reporter: &Reporter,
    context: &RequestContext,
    uri: &Uri,
    report: Report,
) -> Result<Response<Body>, ApiError> {
    if matches!(report, Report::Scheduling(_) | Report::Failure(..)) {
        // These reports describe all nodes, and the resources that pods of other namespaces use on
        // them. The user must therefore be allowed to list both across the cluster.
        for resource in ["nodes", "pods"] {
            let attributes = Attributes::resource(&context.user, "list", "", resource, "");
            authorization::require_allowed(
                &attributes,
                &authorization::decide(&reporter.store, &attributes),
            )?;
        }
    }
    let needs_leader = matches!(
        report,
        Report::Autoscaler(_) | Report::Traffic(_) | Report::Problems(..) | Report::Failure(..)
    );
    if needs_leader
        && let Some(response) = forward::to_leader(&reporter.leader, context, uri).await?
    {
        return Ok(response);
    }
    serve(reporter, report).await
}

/// Computes a report on this server.
pub(crate) async fn serve(reporter: &Reporter, report: Report) -> Result<Response<Body>, ApiError> {
    let reports = (reporter.reports.as_ref()).ok_or_else(ApiError::no_such_resource)?;
    let json = bytes::Bytes::from(reports(report).await?.to_string());
    Ok(respond::plain(StatusCode::OK, "application/json", json))
}
