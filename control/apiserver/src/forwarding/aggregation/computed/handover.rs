//! Lets an add-on, such as metrics-server, take over a built-in metrics API.
//!
//! The server creates a local APIService for each built-in metrics API, which this module calls a
//! *built-in entry*. The add-on's APIService has the same name, so a request to create the add-on's
//! APIService first deletes the built-in entry.
//!
//! Helm is a special case. Before it installs a chart, it GETs each of the chart's objects, and
//! fails if one exists without the release's labels. So Helm, and only Helm, gets NotFound for a
//! built-in entry. See ADR 39.

use crate::authorization;
use crate::forwarding::aggregation::Aggregator;
use crate::request::context::RequestContext;
use crate::write::in_process::{InProcess, target};
use crate::write::{DeleteOptions, Pipeline};
use caravel_api::{ApiError, Kind, ObjectMetaExt, ObjectName, ResourceType};
use caravel_auth::UserInfo;
use caravel_registry::aggregation::{group_version, is_managed};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use std::sync::Arc;

/// The APIService of this name, if it is a built-in entry.
fn built_in(aggregator: &Aggregator, name: &str) -> Option<Arc<APIService>> {
    let Ok(Some(found)) = aggregator
        .store
        .snapshot()
        .get::<APIService>(&ObjectName::cluster(name))
    else {
        return None;
    };
    if !is_managed(&found) {
        return None;
    }
    let (group, _) = group_version(&found);
    // `computed` lists the metrics APIs that this server implements itself.
    let is_built_in = aggregator.computed.find(group).is_some();
    is_built_in.then_some(found)
}

/// Gives Helm 404 for a GET of a built-in entry, and deletes the entry before Helm's server-side
/// apply, which then creates a new object. Programs that embed Helm have its name in their
/// User-Agent too.
pub(crate) async fn hide_from_helm(
    aggregator: &Aggregator,
    pipeline: &Pipeline,
    context: &RequestContext,
    resource_type: &ResourceType,
) -> Result<(), ApiError> {
    let is_helm = context
        .user_agent()
        .is_some_and(|agent| agent.to_ascii_lowercase().contains("helm"));
    if !is_helm {
        return Ok(());
    }
    let Some(entry) = built_in(aggregator, &context.info.name) else {
        return Ok(());
    };
    match context.info.verb.as_str() {
        "get" => Err(ApiError::not_found(resource_type, &context.info.name)),
        "patch" if context.is_apply() => {
            // The apply will create an object, so the user also needs the verb `create`.
            authorization::check_additional_verb(&aggregator.store, context, "create")?;
            remove(pipeline, context, &entry).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Deletes the built-in entry that made a create fail with AlreadyExists. Returns whether to retry
/// the create.
pub(crate) async fn remove_conflicting_entry(
    aggregator: &Aggregator,
    pipeline: &Pipeline,
    context: &RequestContext,
    error: &ApiError,
) -> Result<bool, ApiError> {
    if !error.is_already_exists() {
        return Ok(false);
    }
    let details = error.details.as_ref();
    match details.and_then(|details| built_in(aggregator, details.name.as_deref()?)) {
        Some(entry) => remove(pipeline, context, &entry).await,
        None => Ok(false),
    }
}

/// Deletes a built-in entry, and returns whether the create should be retried.
///
/// The built-in API is still served without its entry, so nothing is lost if the create then fails.
async fn remove(
    pipeline: &Pipeline,
    context: &RequestContext,
    entry: &APIService,
) -> Result<bool, ApiError> {
    // A dry run must not delete the entry. It is retried once with this flag set, which makes the
    // create ignore the entry.
    if context.query.text("dryRun").is_some() {
        let is_first_attempt = context.would_replace_built_in.set(()).is_ok();
        return Ok(is_first_attempt);
    }
    let options = DeleteOptions {
        revision: entry.metadata.resource_version.clone(),
        ..DeleteOptions::default()
    };
    let user = UserInfo::apiserver();
    let (namespace, subresource) = ("", "");
    let entry_target = target(
        APIService::resource_type().into(),
        namespace,
        entry.metadata.name(),
        subresource,
    );
    // NotFound or Conflict means that the entry was deleted or changed since it was read. The
    // retried create then finds out whether the name is free.
    match InProcess::new(pipeline, &user, None)
        .delete(entry_target, &options)
        .await
    {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(true),
    }
}
