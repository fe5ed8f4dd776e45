//! Reports for the web UI and other tools (docs/operate/ui.md). A report on an object is `?report=NAME` on that object, so that whoever may
//! get the object may read it.

use crate::aggregation::computed::forward;
use crate::connection::body::Body;
use crate::encoding::respond;
use crate::endpoints::ui::Report;
use crate::filters::authorization;
use crate::request::context::RequestContext;
use crate::server::ApiServer;
use caravel_api::{ApiError, ObjectName, ResourceType};
use caravel_auth::Attributes;
use http::{Response, StatusCode, Uri};

/// The report that a `get` asks for. Other values of the parameter are ignored, like any unknown parameter.
pub(crate) fn requested(context: &RequestContext, resource_type: &ResourceType) -> Option<Report> {
    let report = match (
        context.query.text("report")?,
        &*resource_type.group,
        &*resource_type.plural,
    ) {
        ("scheduling", "", "pods") => Report::Scheduling,
        ("history", "autoscaling", "horizontalpodautoscalers") => Report::Autoscaler,
        _ => return None,
    };
    Some(report(ObjectName::new(
        &*context.info.namespace,
        &*context.info.name,
    )))
}

pub(crate) async fn of_object(
    api: &ApiServer,
    context: &RequestContext,
    uri: &Uri,
    report: Report,
) -> Result<Response<Body>, ApiError> {
    if matches!(report, Report::Scheduling(_)) {
        // It describes all nodes, and what other namespaces' pods take of them.
        for resource in ["nodes", "pods"] {
            let attributes = Attributes::resource(&context.user, "list", "", resource, "");
            authorization::allowed(&attributes, &authorization::decide(api, &attributes))?;
        }
    } else if let Some(response) = forward::to_leader(api, context, uri).await? {
        return Ok(response);
    }
    answer(api, report).await
}

pub(crate) async fn answer(api: &ApiServer, report: Report) -> Result<Response<Body>, ApiError> {
    let reports = (api.ui.reports.as_ref()).ok_or_else(ApiError::no_such_resource)?;
    let json = bytes::Bytes::from(reports(report).await?.to_string());
    Ok(respond::plain(StatusCode::OK, "application/json", json))
}
