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
    let group = groups.find(group)?;
    let version = group.versions().iter().find(|known| **known == version)?;
    let (resources, _) = resources(groups, group, version).await;
    let name = format!("{}/{version}", group.group());
    Some(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": name, "resources": resources}),
    )
}

/// The entries of the computed groups in `/apis`, in the aggregated format.
pub(crate) async fn aggregated(groups: &Groups) -> Vec<Value> {
    let mut requests = Vec::new();
    for group in groups.iter() {
        for version in group.versions() {
            requests.push(async move {
                let (resources, fresh) = resources(groups, group, version).await;
                let resources = to_aggregated_format(group.group(), version, &resources);
                let freshness = if fresh { "Current" } else { "Stale" };
                let item =
                    json!({"version": version, "resources": resources, "freshness": freshness});
                (group.group(), item)
            });
        }
    }
    // The requests run concurrently, so an unresponsive leader costs the client one timeout in
    // total.
    let discovered = join_all(requests).await;
    let items = groups.iter().map(|group| {
        let of_group = discovered.iter().filter(|(name, _)| *name == group.group());
        let versions: Vec<&Value> = of_group.map(|(_, version)| version).collect();
        let metadata = json!({"name": group.group(), "creationTimestamp": null});
        json!({"metadata": metadata, "versions": versions})
    });
    items.collect()
}

/// The resources of a version in the legacy format, and whether the list is current. It is stale if
/// the leader could not be reached.
async fn resources(groups: &Groups, group: &dyn ComputedApi, version: &str) -> (Vec<Value>, bool) {
    let local_resources = || {
        let offered = group.resources(version);
        offered.iter().map(|resource| json!(resource)).collect()
    };
    if group.resources_are_fixed() {
        return (local_resources(), true);
    }
    let path = format!("/apis/{}/{version}", group.group());
    let cached = groups.cache.lock().get(&path).cloned();
    let leader = match (groups.leader.locate)() {
        LeaderLocation::Here => return (local_resources(), true),
        LeaderLocation::At(leader) => leader,
        LeaderLocation::Nobody => {
            return (
                cached.map(|(_, resources)| resources).unwrap_or_default(),
                false,
            );
        }
    };
    if let Some((at, resources)) = &cached
        && at.elapsed() < CACHE_TTL
    {
        return (resources.clone(), true);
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
            (resources, true)
        }
        failed => {
            tracing::debug!(
                path,
                ?failed,
                "cannot get the resource list from the leader"
            );
            (
                cached.map(|(_, resources)| resources).unwrap_or_default(),
                false,
            )
        }
    }
}

/// Converts resources to the aggregated format, where `pods/http_requests` is a subresource of
/// `pods`. A parent that is not served itself gets a placeholder entry.
pub(crate) fn to_aggregated_format(group: &str, version: &str, resources: &[Value]) -> Vec<Value> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let kind = |resource: &Value| {
        let group = resource["group"].as_str().unwrap_or(group);
        let version = resource["version"].as_str().unwrap_or(version);
        json!({"group": group, "version": version, "kind": resource["kind"]})
    };
    let mut order = Vec::new();
    let mut found: BTreeMap<String, Value> = BTreeMap::new();
    // Add the resources in a first pass, and their subresources in a second.
    for top_level in [true, false] {
        for resource in resources {
            let name = text(&resource["name"]);
            let (parent, sub) = match name.split_once('/') {
                Some((parent, sub)) => (parent.to_owned(), Some(sub.to_owned())),
                None => (name, None),
            };
            if sub.is_none() != top_level {
                continue;
            }
            let scope = if resource["namespaced"] == true {
                "Namespaced"
            } else {
                "Cluster"
            };
            let entry = found.entry(parent.clone()).or_insert_with(|| {
                order.push(parent.clone());
                json!({"resource": parent, "responseKind": {"group": "", "version": "", "kind": ""}, "scope": scope, "singularResource": "", "verbs": []})
            });
            match sub {
                None => {
                    entry["responseKind"] = kind(resource);
                    entry["singularResource"] = resource["singularName"].clone();
                    for list in ["shortNames", "categories"] {
                        if let Some(words) = resource.get(list) {
                            entry[list] = words.clone();
                        }
                    }
                    entry["verbs"] = resource["verbs"].clone();
                }
                Some(sub) => {
                    let sub = json!({"subresource": sub, "responseKind": kind(resource), "verbs": resource["verbs"]});
                    match &mut entry["subresources"] {
                        Value::Array(subs) => subs.push(sub),
                        none => *none = json!([sub]),
                    }
                }
            }
        }
    }
    order.iter().filter_map(|name| found.remove(name)).collect()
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
