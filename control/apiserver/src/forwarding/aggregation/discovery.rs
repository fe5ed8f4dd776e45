//! Merges the discovery and OpenAPI documents of aggregated API servers into this server's own. An
//! APIService is *remote* if it points to an aggregated API server, which is called its *backend*.
//! `aggregator.backends` caches the documents of the available backends.

use super::{name, remotes};
use crate::forwarding::aggregation::Aggregator;
use crate::forwarding::aggregation::computed::discovery::to_aggregated_format;
use caravel_api::{KINDS, definition};
use caravel_registry::aggregation::group_version;
use caravel_schema::openapi::{Document, Extension};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Adds the remote groups to `/apis` in the legacy format.
pub(crate) fn groups(aggregator: &Aggregator, groups: &mut Value) {
    merge(aggregator, groups, "/name", |api| {
        let (group, version) = group_version(api);
        (
            json!({"name": group, "versions": []}),
            json!({"groupVersion": format!("{group}/{version}"), "version": version}),
        )
    });
    for group in groups.as_array_mut().into_iter().flatten() {
        group["preferredVersion"] = group["versions"][0].clone();
    }
}

/// Adds the remote groups to `/apis` in the aggregated format. An unavailable backend is marked
/// `Stale`.
pub(crate) fn items(aggregator: &Aggregator, items: &mut Value) {
    merge(aggregator, items, "/metadata/name", |api| {
        let (group, version) = group_version(api);
        let served = aggregator.backends.lock().get(name(api)).cloned();
        let freshness = if served.is_some() { "Current" } else { "Stale" };
        let resources = served
            .map(|served| to_aggregated_format(group, version, &served.resources))
            .unwrap_or_default();
        (
            json!({"metadata": {"name": group}, "versions": []}),
            json!({"version": version, "resources": resources, "freshness": freshness}),
        )
    });
}

/// Adds each remote APIService to `groups`, and sorts the groups and their versions by priority.
/// `entries` builds two JSON values for an APIService: its group without any versions, and its
/// version. `name_pointer` is the JSON pointer to a group's name.
fn merge(
    aggregator: &Aggregator,
    groups: &mut Value,
    name_pointer: &str,
    entries: impl Fn(&APIService) -> (Value, Value),
) {
    let snapshot = aggregator.store.snapshot();
    let remotes = remotes(&snapshot);
    let Some(groups) = groups.as_array_mut().filter(|_| !remotes.is_empty()) else {
        return;
    };
    let all: Vec<_> = snapshot.all::<APIService>(None).flatten().collect();
    let specs = |group: String| {
        all.iter()
            .flat_map(|api| &api.spec)
            .filter(move |spec| spec.group.as_ref() == Some(&group))
    };
    let name_of = |group: &Value| {
        group
            .pointer(name_pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    for api in remotes {
        let (group, version) = entries(&api);
        let name = name_of(&group);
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
        // If an add-on serves one version of a built-in metrics group, it is meant to replace the
        // whole group. Its versions therefore sort first, so that clients prefer them.
        versions.retain(|known| known["version"] != version["version"]);
        versions.push(version);
        let is_built_in_metrics_group = aggregator.computed.find(&name).is_some();
        versions.sort_by_cached_key(|known| {
            let version = known["version"].as_str();
            let spec = specs(name.clone()).find(|spec| spec.version.as_deref() == version);
            Reverse((
                spec.map(|spec| {
                    (
                        is_built_in_metrics_group && spec.service.is_some(),
                        spec.version_priority,
                    )
                }),
                definition::priority(version.unwrap_or_default()),
            ))
        });
    }
    // The built-in groups stay in front. kubectl resolves a name such as `deployments` to the first
    // group that has it, and an aggregated API must not take that name over.
    groups.sort_by_cached_key(|group| {
        let name = name_of(group);
        // A built-in group gets the key `None`, which sorts first.
        KINDS
            .iter()
            .all(|resource_type| resource_type.group != name)
            .then(|| Reverse(specs(name).map(|spec| spec.group_priority_minimum).max()))
    });
}

/// Replaces our OpenAPI v3 documents, by path, with those of the backends.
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
