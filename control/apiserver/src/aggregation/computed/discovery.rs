//! Discovery of the computed API groups: in `/apis` beside the stored groups, in the legacy and the aggregated format.
//! Upstream: apiserver/pkg/endpoints/discovery/aggregated, kube-aggregator's discovery manager.

use super::forward;
use super::{ComputedApi, Groups};
use crate::aggregation::leader::LeaderLocation;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use futures::future::join_all;
use http_body_util::BodyExt;

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Discovery waits no longer than this for the leader.
const WITHIN: Duration = Duration::from_secs(2);
/// The leader's resource list is cached for this long, since every kubectl command may request it.
const GOOD_FOR: Duration = Duration::from_secs(10);

/// `/apis`: the groups' entries.
pub(crate) fn groups(groups: &Groups) -> Vec<Value> {
    groups.iter().map(members).collect()
}

fn members(api: &dyn ComputedApi) -> Value {
    let group = api.group();
    let versions: Vec<Value> = api
        .versions()
        .iter()
        .map(|version| json!({"groupVersion": format!("{group}/{version}"), "version": version}))
        .collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions.first()})
}

/// `/apis/<group>/<version>`
pub(crate) async fn resource_list(groups: &Groups, group: &str, version: &str) -> Option<Value> {
    let group = groups.find(group)?;
    let version = group.versions().iter().find(|known| **known == version)?;
    let (resources, _) = resources(groups, group, version).await;
    let name = format!("{}/{version}", group.group());
    Some(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": name, "resources": resources}),
    )
}

/// `/apis` in the aggregated form: the groups' items.
pub(crate) async fn aggregated(groups: &Groups) -> Vec<Value> {
    let mut asked = Vec::new();
    for group in groups.iter() {
        for version in group.versions() {
            asked.push(async move {
                let (resources, fresh) = resources(groups, group, version).await;
                let resources = nested(group.group(), version, &resources);
                let freshness = if fresh { "Current" } else { "Stale" };
                let item =
                    json!({"version": version, "resources": resources, "freshness": freshness});
                (group.group(), item)
            });
        }
    }
    // At one time: a leader that is silent holds a client up once, not for each of them.
    let discovered = join_all(asked).await;
    let items = groups.iter().map(|group| {
        let of_group = discovered.iter().filter(|(name, _)| *name == group.group());
        let versions: Vec<&Value> = of_group.map(|(_, version)| version).collect();
        let metadata = json!({"name": group.group(), "creationTimestamp": null});
        json!({"metadata": metadata, "versions": versions})
    });
    items.collect()
}

/// The resources in the older form, and whether they are as the leader has them now.
async fn resources(groups: &Groups, group: &dyn ComputedApi, version: &str) -> (Vec<Value>, bool) {
    let own = || {
        let offered = group.resources(version);
        offered.iter().map(|one| json!(one)).collect()
    };
    if group.resources_are_fixed() {
        return (own(), true);
    }
    let path = format!("/apis/{}/{version}", group.group());
    let cached = groups.cache.lock().get(&path).cloned();
    let leader = match (groups.leader.who)() {
        LeaderLocation::Here => return (own(), true),
        LeaderLocation::At(leader) => leader,
        LeaderLocation::Nobody => {
            return (
                cached.map(|(_, resources)| resources).unwrap_or_default(),
                false,
            );
        }
    };
    if let Some((at, resources)) = &cached
        && at.elapsed() < GOOD_FOR
    {
        return (resources.clone(), true);
    }
    let headers = forward::of_user(&UserInfo::apiserver()).unwrap_or_default();
    let asked = async {
        let answer = forward::get(&groups.leader, leader, &path, headers).await?;
        let body = answer.into_body().collect().await;
        let body = body.map_err(ApiError::internal)?.to_bytes();
        let mut list: Value = serde_json::from_slice(&body).map_err(ApiError::internal)?;
        match list["resources"].take() {
            Value::Array(resources) => Ok(resources),
            _ => Err(ApiError::internal("the response has no resource list")),
        }
    };
    match tokio::time::timeout(WITHIN, asked).await {
        Ok(Ok(resources)) => {
            let now = (Instant::now(), resources.clone());
            groups.cache.lock().insert(path, now);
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

/// `pods/http_requests` becomes a subresource of `pods`, which is made up where nobody serves it.
pub(crate) fn nested(group: &str, version: &str, resources: &[Value]) -> Vec<Value> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let kind = |one: &Value| {
        let group = one["group"].as_str().unwrap_or(group);
        let version = one["version"].as_str().unwrap_or(version);
        json!({"group": group, "version": version, "kind": one["kind"]})
    };
    let mut order = Vec::new();
    let mut found: BTreeMap<String, Value> = BTreeMap::new();
    for whole in [true, false] {
        for one in resources {
            let name = text(&one["name"]);
            let (parent, sub) = match name.split_once('/') {
                Some((parent, sub)) => (parent.to_owned(), Some(sub.to_owned())),
                None => (name, None),
            };
            if sub.is_none() != whole {
                continue;
            }
            let scope = if one["namespaced"] == true {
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
                    entry["responseKind"] = kind(one);
                    entry["singularResource"] = one["singularName"].clone();
                    for list in ["shortNames", "categories"] {
                        if let Some(words) = one.get(list) {
                            entry[list] = words.clone();
                        }
                    }
                    entry["verbs"] = one["verbs"].clone();
                }
                Some(sub) => {
                    let sub = json!({"subresource": sub, "responseKind": kind(one), "verbs": one["verbs"]});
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
    fn subresources_lie_under_their_resource() {
        let one = |name: &str| json!({"name": name, "singularName": "", "namespaced": true, "kind": "K", "verbs": ["get"]});
        let got = nested(
            "g",
            "v",
            &[one("pods/a"), one("nodes"), one("pods/b"), one("nodes/c")],
        );
        let names: Vec<String> = got
            .iter()
            .map(|one| {
                let subs = one["subresources"].as_array().into_iter().flatten();
                let subs: Vec<&str> = subs.filter_map(|s| s["subresource"].as_str()).collect();
                format!("{} {} {}", one["resource"], one["verbs"], subs.join(","))
            })
            .collect();
        assert_eq!(names, [r#""nodes" ["get"] c"#, r#""pods" [] a,b"#]);
    }
}
