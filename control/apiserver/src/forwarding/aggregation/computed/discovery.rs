//! Discovery of the *computed* API groups, such as `metrics.k8s.io`, whose objects are computed for
//! each request instead of being stored. These groups are listed in `/apis` with the other groups,
//! in the legacy and the aggregated format. Some groups' resources depend on the metrics that the
//! leader has scraped, so a follower fetches the list of those resources from the leader.
//!
//! Upstream: apiserver/pkg/endpoints/discovery/aggregated, kube-aggregator's discovery manager.

use super::forward;
use super::{ComputedApi, Groups};
use crate::forwarding::aggregation::leader::LeaderLocation;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use futures::future::join_all;
use http_body_util::BodyExt;

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long discovery waits for the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The leader's resource list is cached for this long, since every kubectl command may request it.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The entries of the computed groups in `/apis`, in the legacy format.
pub(crate) fn groups(groups: &Groups) -> Vec<Value> {
    groups.iter().map(group_entry).collect()
}

fn group_entry(api: &dyn ComputedApi) -> Value {
    let group = api.group();
    let versions: Vec<Value> = api
        .versions()
        .iter()
        .map(|version| json!({"groupVersion": format!("{group}/{version}"), "version": version}))
        .collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions.first()})
}

/// The APIResourceList at `/apis/<group>/<version>`.
pub(crate) async fn resource_list(groups: &Groups, group: &str, version: &str) -> Option<Value> {
    let api = groups.find(group)?;
    let version = api.versions().iter().find(|known| **known == version)?;
    let (resources, _) = discover(groups, api, version).await;
    let name = format!("{}/{version}", api.group());
    Some(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": name, "resources": resources}),
    )
}

/// The entries of the computed groups in `/apis`, in the aggregated format.
pub(crate) async fn aggregated(groups: &Groups) -> Vec<Value> {
    let mut requests = Vec::new();
    for api in groups.iter() {
        for version in api.versions() {
            requests.push(async move {
                let (resources, freshness) = discover(groups, api, version).await;
                let resources = to_aggregated_format(api.group(), version, &resources);
                let freshness = match freshness {
                    Freshness::Current => "Current",
                    Freshness::Stale => "Stale",
                };
                let item =
                    json!({"version": version, "resources": resources, "freshness": freshness});
                (api.group(), item)
            });
        }
    }
    // The requests run concurrently, so an unresponsive leader costs the client one timeout in
    // total.
    let discovered = join_all(requests).await;
    let items = groups.iter().map(|api| {
        let of_group = discovered.iter().filter(|(name, _)| *name == api.group());
        let versions: Vec<&Value> = of_group.map(|(_, version)| version).collect();
        let metadata = json!({"name": api.group(), "creationTimestamp": null});
        json!({"metadata": metadata, "versions": versions})
    });
    items.collect()
}

enum Freshness {
    Current,
    /// The leader could not be reached.
    Stale,
}

/// Returns the resources of a version, in the legacy format.
///
/// The list is computed locally if it is fixed or this server is the leader. A follower uses its
/// cached copy for 10 s, and then fetches the list again. If that fails, it serves the old copy.
async fn discover(
    groups: &Groups,
    api: &dyn ComputedApi,
    version: &str,
) -> (Vec<Value>, Freshness) {
    let local_resources = || {
        let offered = api.resources(version);
        offered.iter().map(|resource| json!(resource)).collect()
    };
    if api.resources_are_fixed() {
        return (local_resources(), Freshness::Current);
    }
    let path = format!("/apis/{}/{version}", api.group());
    let cached = groups.cache.lock().get(&path).cloned();
    let leader = match (groups.leader.locate)() {
        LeaderLocation::Here => return (local_resources(), Freshness::Current),
        LeaderLocation::At(leader) => leader,
        LeaderLocation::Nobody => {
            return (
                cached.map(|(_, resources)| resources).unwrap_or_default(),
                Freshness::Stale,
            );
        }
    };
    if let Some((at, resources)) = &cached
        && at.elapsed() < CACHE_TTL
    {
        return (resources.clone(), Freshness::Current);
    }
    let headers = forward::of_user(&UserInfo::apiserver()).unwrap_or_default();
    let exchange = async {
        let response = forward::get(&groups.leader, leader, &path, headers).await?;
        let body = response.into_body().collect().await;
        let body = body.map_err(ApiError::internal)?.to_bytes();
        let mut list: Value = serde_json::from_slice(&body).map_err(ApiError::internal)?;
        match list["resources"].take() {
            Value::Array(resources) => Ok(resources),
            _ => Err(ApiError::internal("the response has no resource list")),
        }
    };
    match tokio::time::timeout(LEADER_TIMEOUT, exchange).await {
        Ok(Ok(resources)) => {
            let cache_entry = (Instant::now(), resources.clone());
            groups.cache.lock().insert(path, cache_entry);
            (resources, Freshness::Current)
        }
        failed => {
            tracing::debug!(
                path,
                ?failed,
                "cannot get the resource list from the leader"
            );
            (
                cached.map(|(_, resources)| resources).unwrap_or_default(),
                Freshness::Stale,
            )
        }
    }
}

/// Converts resources to the aggregated format, where `pods/http_requests` is a subresource of
/// `pods`. A parent that is not served itself gets a placeholder entry.
///
/// ```text
/// input:  pods/a, nodes, pods/b, nodes/c
/// output: nodes with the subresource c, and a placeholder for pods with the subresources a and b
/// ```
pub(crate) fn to_aggregated_format(group: &str, version: &str, resources: &[Value]) -> Vec<Value> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let kind = |resource: &Value| {
        let group = resource["group"].as_str().unwrap_or(group);
        let version = resource["version"].as_str().unwrap_or(version);
        json!({"group": group, "version": version, "kind": resource["kind"]})
    };
    let mut order = Vec::new();
    let mut found: BTreeMap<String, Value> = BTreeMap::new();
    let is_subresource = |resource: &&Value| text(&resource["name"]).contains('/');
    let (subresources, top_level): (Vec<&Value>, Vec<&Value>) =
        resources.iter().partition(is_subresource);
    for resource in top_level.into_iter().chain(subresources) {
        let name = text(&resource["name"]);
        let (parent, subresource) = match name.split_once('/') {
            Some((parent, subresource)) => (parent, Some(subresource)),
            None => (name.as_str(), None),
        };
        // Every entry starts as a placeholder, which the resource itself fills in below.
        let entry = found.entry(parent.to_owned()).or_insert_with(|| {
            order.push(parent.to_owned());
            placeholder(parent, resource["namespaced"] == true)
        });
        if let Some(subresource) = subresource {
            let item = json!({"subresource": subresource, "responseKind": kind(resource), "verbs": resource["verbs"]});
            match &mut entry["subresources"] {
                Value::Array(items) => items.push(item),
                absent => *absent = json!([item]),
            }
            continue;
        }
        entry["responseKind"] = kind(resource);
        entry["singularResource"] = resource["singularName"].clone();
        for list in ["shortNames", "categories"] {
            if let Some(words) = resource.get(list) {
                entry[list] = words.clone();
            }
        }
        entry["verbs"] = resource["verbs"].clone();
    }
    order.iter().filter_map(|name| found.remove(name)).collect()
}

/// An entry in the aggregated format that has no kind and no verbs.
fn placeholder(name: &str, is_namespaced: bool) -> Value {
    let scope = if is_namespaced {
        "Namespaced"
    } else {
        "Cluster"
    };
    json!({"resource": name, "responseKind": {"group": "", "version": "", "kind": ""}, "scope": scope, "singularResource": "", "verbs": []})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources_are_nested_under_their_resource() {
        let resource = |name: &str| json!({"name": name, "singularName": "", "namespaced": true, "kind": "K", "verbs": ["get"]});
        let got = to_aggregated_format(
            "g",
            "v",
            &[
                resource("pods/a"),
                resource("nodes"),
                resource("pods/b"),
                resource("nodes/c"),
            ],
        );
        let names: Vec<String> = got
            .iter()
            .map(|resource| {
                let subs = resource["subresources"].as_array().into_iter().flatten();
                let subs: Vec<&str> = subs.filter_map(|s| s["subresource"].as_str()).collect();
                format!(
                    "{} {} {}",
                    resource["resource"],
                    resource["verbs"],
                    subs.join(",")
                )
            })
            .collect();
        assert_eq!(names, [r#""nodes" ["get"] c"#, r#""pods" [] a,b"#]);
    }
}
