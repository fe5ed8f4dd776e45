//! API discovery documents, both legacy and aggregated (apidiscovery.k8s.io/v2).
//!
//! They are derived from the catalog, which lists every served resource type. Follows
//! `k8s.io/apiserver/pkg/endpoints/discovery`.

use base64::Engine as _;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::catalog::Catalog;
use crate::kinds::{ResourceType, ResourceTypeRef, Scope};

/// Each version of aggregated discovery and its media type, newest first.
pub const AGGREGATED: [(&str, &str); 2] = [
    (
        "v2",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    ),
    (
        "v2beta1",
        "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
    ),
];

/// The document at `/api`. `server` is the `host:port` at which clients reach the API.
pub fn core_versions(server: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": server}],
    })
}

/// Every group but the core group, in the catalog's order.
pub fn groups(catalog: &Catalog) -> Vec<&str> {
    let mut groups = Vec::new();
    for resource_type in catalog.resource_types() {
        if !resource_type.group.is_empty() && !groups.contains(&resource_type.group.as_str()) {
            groups.push(resource_type.group.as_str());
        }
    }
    groups
}

/// Versions of a group in the catalog's order, the preferred one first.
pub fn versions<'a>(catalog: &'a Catalog, group: &str) -> Vec<&'a str> {
    let mut versions = Vec::new();
    for resource_type in catalog
        .resource_types()
        .filter(|resource_type| resource_type.group == group)
    {
        if !versions.contains(&resource_type.version.as_str()) {
            versions.push(resource_type.version.as_str());
        }
    }
    versions
}

/// The document at `/apis`.
pub fn group_list(catalog: &Catalog) -> Value {
    let groups: Vec<Value> = groups(catalog)
        .into_iter()
        .map(|group| group_members(catalog, group))
        .map(Value::Object)
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// The document at `/apis/<group>`.
pub fn group(catalog: &Catalog, group: &str) -> Option<Value> {
    if group.is_empty() || versions(catalog, group).is_empty() {
        return None;
    }
    let mut members = group_members(catalog, group);
    members.insert("kind".to_owned(), "APIGroup".into());
    members.insert("apiVersion".to_owned(), "v1".into());
    Some(Value::Object(members))
}

fn group_members(catalog: &Catalog, group: &str) -> Map<String, Value> {
    let versions: Vec<Value> = versions(catalog, group)
        .into_iter()
        .map(|version| json!({"groupVersion": format!("{group}/{version}"), "version": version}))
        .collect();
    let mut members = Map::new();
    members.insert("name".to_owned(), group.into());
    members.insert(
        "preferredVersion".to_owned(),
        versions.first().cloned().unwrap_or_default(),
    );
    members.insert("versions".to_owned(), versions.into());
    members
}

/// The document at `/api/v1` or `/apis/<group>/<version>`.
pub fn resource_list(catalog: &Catalog, group: &str, version: &str) -> Option<Value> {
    let resource_types = resource_types(catalog, group, version);
    let first = resource_types.first()?;
    let resources: Vec<Value> = resource_types
        .iter()
        .flat_map(|resource_type| resources(resource_type))
        .collect();
    Some(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": first.api_version(), "resources": resources}),
    )
}

fn resource_types<'a>(
    catalog: &'a Catalog,
    group: &str,
    version: &str,
) -> Vec<&'a ResourceTypeRef> {
    let mut resource_types: Vec<_> = catalog
        .resource_types()
        .filter(|resource_type| resource_type.group == group && resource_type.version == version)
        .collect();
    resource_types.sort_by(|a, b| a.plural.cmp(&b.plural));
    resource_types
}

fn resources(resource_type: &ResourceType) -> Vec<Value> {
    let mut resource = json!({
        "name": resource_type.plural, "singularName": resource_type.singular, "namespaced": resource_type.is_namespaced(), "kind": resource_type.kind, "verbs": resource_type.shown_verbs(),
    });
    if !resource_type.short_names.is_empty() {
        resource["shortNames"] = json!(resource_type.short_names);
    }
    if !resource_type.categories.is_empty() {
        resource["categories"] = json!(resource_type.categories);
    }
    if resource_type.is_stored() {
        resource["storageVersionHash"] = storage_version_hash(resource_type).into();
    }
    let mut all = vec![resource];
    let mut subresources: Vec<_> = resource_type.subresources.iter().collect();
    subresources.sort_by_key(|sub| sub.name);
    for sub in subresources {
        let (group, version, kind) = sub.kind_in(resource_type);
        let mut entry = json!({
            "name": format!("{}/{}", resource_type.plural, sub.name), "singularName": "", "namespaced": resource_type.is_namespaced(), "kind": kind, "verbs": sub.verbs,
        });
        if (group, version) != (resource_type.group.as_str(), resource_type.version.as_str()) {
            entry["group"] = group.into();
            entry["version"] = version.into();
        }
        all.push(entry);
    }
    all
}

/// A hash of the storage version. A change of the hash tells a storage migrator to rewrite the
/// objects.
fn storage_version_hash(resource_type: &ResourceType) -> String {
    let stored = resource_type.storage_type();
    let version = match &resource_type.custom {
        Some(custom) => custom.storage_version(),
        None => stored.version.as_str(),
    };
    let digest = Sha256::digest(format!("{}/{version}/{}", stored.group, stored.kind));
    base64::engine::general_purpose::STANDARD.encode(&digest[..8])
}

/// The aggregated document at `/api` if `core` is set, and otherwise at `/apis`. `format_version`
/// is `v2` or `v2beta1`.
pub fn aggregated(catalog: &Catalog, core: bool, format_version: &str) -> Value {
    let groups = if core { vec![""] } else { groups(catalog) };
    let items: Vec<Value> = groups
        .into_iter()
        .map(|group| {
            let versions: Vec<Value> = versions(catalog, group)
                .into_iter()
                .map(|version| {
                    let resources: Vec<Value> = resource_types(catalog, group, version)
                        .into_iter()
                        .map(|resource_type| aggregated_resource(resource_type))
                        .collect();
                    json!({"version": version, "resources": resources, "freshness": "Current"})
                })
                .collect();
            let metadata = if group.is_empty() {
                json!({"creationTimestamp": null})
            } else {
                json!({"name": group, "creationTimestamp": null})
            };
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{format_version}"), "metadata": {}, "items": items})
}

fn aggregated_resource(resource_type: &ResourceType) -> Value {
    let mut entry = json!({
        "resource": resource_type.plural,
        "responseKind": {"group": resource_type.group, "version": resource_type.version, "kind": resource_type.kind},
        "scope": match resource_type.scope { Scope::Cluster => "Cluster", Scope::Namespaced => "Namespaced" },
        "singularResource": resource_type.singular,
        "verbs": resource_type.shown_verbs(),
    });
    if !resource_type.short_names.is_empty() {
        entry["shortNames"] = json!(resource_type.short_names);
    }
    if !resource_type.categories.is_empty() {
        entry["categories"] = json!(resource_type.categories);
    }
    if !resource_type.subresources.is_empty() {
        let mut subresources: Vec<_> = resource_type.subresources.iter().collect();
        subresources.sort_by_key(|sub| sub.name);
        entry["subresources"] = subresources
            .into_iter()
            .map(|sub| {
                let (group, version, kind) = sub.kind_in(resource_type);
                json!({"subresource": sub.name, "responseKind": {"group": group, "version": version, "kind": kind}, "verbs": sub.verbs})
            })
            .collect();
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_version_of_a_kind_has_the_hash_of_its_storage_version() {
        for (group, version, plural, hash) in [
            ("", "v1", "pods", json!("xPOwRZ+Yhw8=")),
            ("apps", "v1", "deployments", json!("8aSe+NMegvE=")),
            (
                "extensions",
                "v1beta1",
                "deployments",
                json!("8aSe+NMegvE="),
            ),
            ("", "v1", "bindings", Value::Null),
        ] {
            let resource_type = crate::kinds::by_resource(group, version, plural).unwrap();
            assert_eq!(
                resources(resource_type)[0]["storageVersionHash"],
                hash,
                "{plural}"
            );
        }
    }

    #[test]
    fn documents_list_the_built_in_kinds() {
        let catalog = &Catalog::built_in();
        let pods = resource_list(catalog, "", "v1").unwrap();
        let names: Vec<&str> = pods["resources"]
            .as_array()
            .unwrap()
            .iter()
            .map(|r| r["name"].as_str().unwrap())
            .collect();
        assert!(
            names.contains(&"pods")
                && names.contains(&"pods/log")
                && names.contains(&"serviceaccounts/token")
        );
        assert_eq!(pods["groupVersion"], "v1");
        assert!(resource_list(catalog, "apps", "v2").is_none());
        assert_eq!(
            group(catalog, "apps").unwrap()["preferredVersion"]["groupVersion"],
            "apps/v1"
        );
        assert!(group(catalog, "nope").is_none());
        assert_eq!(
            aggregated(catalog, true, "v2")["items"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        let aggregated = aggregated(catalog, false, "v2");
        let mut groups = aggregated["items"].as_array().unwrap().iter();
        let apps = groups.find(|group| group["metadata"]["name"] == "apps");
        let resources = &apps.unwrap()["versions"][0]["resources"];
        let mut resources = resources.as_array().unwrap().iter();
        let deployments = resources.find(|resource| resource["resource"] == "deployments");
        assert_eq!(
            deployments.unwrap()["subresources"][0]["responseKind"]["kind"],
            "Scale"
        );
    }

    #[test]
    fn discovery_offers_list_for_each_stored_kind_in_only_one_group() {
        // A kind that is also served in a second group must not offer `list` or `watch` there.
        // Otherwise a client that lists every kind would see the same objects twice.
        let catalog = Catalog::built_in();
        let mut repeated = Vec::new();
        for served in catalog.resource_types().filter(|kind| kind.is_stored()) {
            let verbs = &resources(served)[0]["verbs"];
            assert_eq!(*verbs, aggregated_resource(served)["verbs"]);
            let offers = |verb: &str| verbs.as_array().unwrap().contains(&verb.into());
            assert!(
                offers("create") && served.has_verb("list"),
                "{}",
                served.kind
            );
            if served.group == served.storage_type().group {
                assert!(offers("list") && offers("watch"), "{}", served.kind);
            } else if offers("list") || offers("watch") {
                repeated.push(served.group_resource());
            }
        }
        assert_eq!(
            repeated,
            ["events.events.k8s.io"],
            "Kubernetes also lists Events in two groups"
        );
    }
}
