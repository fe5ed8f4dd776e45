//! Merges the discovery and OpenAPI documents of aggregated API servers into this server's own. An
//! APIService is *remote* if it points to an aggregated API server, which is called its *backend*.
//! `aggregator.backends` caches the documents of the available backends.

use super::{name, remotes};
use crate::forwarding::aggregation::Aggregator;
use crate::forwarding::aggregation::computed::discovery::to_aggregated_format;
use caravel_api::{KINDS, definition};
use caravel_registry::aggregation::group_version;
use caravel_schema::openapi::{Document, Extension};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Adds the remote groups to `/apis` in the legacy format.
pub(crate) fn groups(aggregator: &Aggregator, groups: &mut Value) {
    merge(aggregator, groups, "/name", |api| {
        let (group, version) = group_version(api);
        Entries {
            group: json!({"name": group, "versions": []}),
            version: json!({"groupVersion": format!("{group}/{version}"), "version": version}),
        }
    });
    for group in groups.as_array_mut().into_iter().flatten() {
        group["preferredVersion"] = group["versions"][0].clone();
    }
}

/// Adds the remote groups to `/apis` in the format that also lists each version's resources
/// (`APIGroupDiscoveryList`). The version of an unavailable backend is marked `Stale`.
pub(crate) fn items(aggregator: &Aggregator, items: &mut Value) {
    merge(aggregator, items, "/metadata/name", |api| {
        let (group, version) = group_version(api);
        let served = aggregator.backends.lock().get(name(api)).cloned();
        let freshness = if served.is_some() { "Current" } else { "Stale" };
        let resources = served
            .map(|served| to_aggregated_format(group, version, &served.resources))
            .unwrap_or_default();
        Entries {
            group: json!({"metadata": {"name": group}, "versions": []}),
            version: json!({"version": version, "resources": resources, "freshness": freshness}),
        }
    });
}

/// The JSON that describes one APIService in a discovery format.
struct Entries {
    /// The APIService's group, without any versions.
    group: Value,
    version: Value,
}

/// Adds each remote APIService to `groups`, and sorts the groups and their versions by priority.
/// `name_pointer` is the JSON pointer to a group's name, which differs between the two formats.
fn merge(
    aggregator: &Aggregator,
    groups: &mut Value,
    name_pointer: &str,
    entries: impl Fn(&APIService) -> Entries,
) {
    let snapshot = aggregator.store.snapshot();
    let remotes = remotes(&snapshot);
    if remotes.is_empty() {
        return;
    }
    let Some(groups) = groups.as_array_mut() else {
        return;
    };
    let api_services: Vec<_> = snapshot.all::<APIService>(None).flatten().collect();
    let name_of = |group: &Value| {
        group
            .pointer(name_pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    for api in remotes {
        let Entries { group, version } = entries(&api);
        let name = name_of(&group);
        // Find the group, or append it if it is new.
        let at = groups
            .iter()
            .position(|known| name_of(known) == name)
            .unwrap_or_else(|| {
                groups.push(group);
                groups.len() - 1
            });
        let Some(versions) = groups[at]["versions"].as_array_mut() else {
            continue;
        };
        // The remote version replaces an existing entry for the same version.
        versions.retain(|known| known["version"] != version["version"]);
        versions.push(version);
        // `computed` has the metrics APIs that this server implements itself.
        let is_built_in_metrics_group = aggregator.computed.find(&name).is_some();
        sort_versions(versions, &name, &api_services, is_built_in_metrics_group);
    }
    // The built-in groups stay in front. kubectl resolves a name such as `deployments` to the first
    // group that has it, and an aggregated API must not take that name over.
    groups.sort_by_cached_key(|group| {
        let name = name_of(group);
        let is_built_in = KINDS
            .iter()
            .any(|resource_type| resource_type.group == name);
        if is_built_in {
            return GroupRank::BuiltIn;
        }
        let priorities = specs_of(&api_services, &name).map(|spec| spec.group_priority_minimum);
        GroupRank::ByPriority(Reverse(priorities.max()))
    });
}

/// The sort key of a group: the built-in groups first, and then by falling `groupPriorityMinimum`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum GroupRank<Priority> {
    BuiltIn,
    ByPriority(Reverse<Priority>),
}

/// Sorts a group's versions by three criteria, each from highest to lowest: whether it is a
/// remote version of a built-in metrics group, its `versionPriority`, and its name (`v2`, `v1`,
/// `v1beta1`).
fn sort_versions(
    versions: &mut [Value],
    group: &str,
    api_services: &[Arc<APIService>],
    is_built_in_metrics_group: bool,
) {
    versions.sort_by_cached_key(|known| {
        let version = known["version"].as_str();
        let spec = specs_of(api_services, group).find(|spec| spec.version.as_deref() == version);
        let by_spec = spec.map(|spec| {
            // An add-on that serves one version of a built-in metrics group is meant to replace
            // the whole group, so clients must prefer the add-on's versions.
            let is_metrics_add_on = is_built_in_metrics_group && spec.service.is_some();
            (is_metrics_add_on, spec.version_priority)
        });
        let by_name = definition::priority(version.unwrap_or_default());
        Reverse((by_spec, by_name))
    });
}

/// The specs of a group's APIServices, both local and remote.
fn specs_of<'a>(
    api_services: &'a [Arc<APIService>],
    group: &'a str,
) -> impl Iterator<Item = &'a APIServiceSpec> {
    api_services
        .iter()
        .flat_map(|api| &api.spec)
        .filter(move |spec| spec.group.as_deref() == Some(group))
}

/// Replaces our OpenAPI v3 documents, by path, with those of the backends. If a remote APIService
/// has no cached document, its path is removed, because our document does not describe the backend.
pub(crate) fn openapi(
    aggregator: &Aggregator,
    mut documents: BTreeMap<String, Document>,
) -> BTreeMap<String, Document> {
    for api in remotes(&aggregator.store.snapshot()) {
        let (group, version) = group_version(&api);
        let path = format!("apis/{group}/{version}");
        match aggregator
            .backends
            .lock()
            .get(name(&api))
            .and_then(|served| served.openapi.clone())
        {
            Some(document) => documents.insert(path, document),
            None => documents.remove(&path),
        };
    }
    documents
}

/// The parts that the backends add to the OpenAPI v2 document.
pub(crate) fn swagger(aggregator: &Aggregator) -> Vec<Extension> {
    let backends = aggregator.backends.lock();
    let parts = backends
        .values()
        .filter_map(|served| served.swagger.clone());
    parts.collect()
}
