//! Lists every stored object of a cluster that is migrated to Caravel, each in one API version. It
//! also finds the addresses of the cluster's machines in those objects.
//!
//! The helpers `text` and `items` return the string or the array at a JSON pointer.

use super::api::{Api, RequestError};
use super::object::{Object, items, text};
use caravel_api::kinds;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

const PAGE_SIZE: usize = 250;
const PARALLEL: usize = 8;
pub(crate) const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
pub(crate) const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";
pub(crate) const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const SKIPPED: [&str; 3] = ["componentstatuses", "events", "events.events.k8s.io"];

#[derive(Default)]
pub struct Export {
    /// The minor version of Kubernetes.
    pub minor: u32,
    pub objects: Vec<Object>,
    /// The objects of built-in kinds that Caravel does not have.
    pub unserved: Vec<Object>,
}

/// A resource in the version in which it is listed.
#[derive(Debug, PartialEq)]
struct Listing {
    api_version: String,
    plural: String,
    kind: String,
    /// Whether Caravel serves this version, as a built-in kind or through a CRD.
    is_served: bool,
}

/// Exports the cluster in three steps:
///
/// 1. It reads the discovery document of each API version whose objects the cluster stores.
/// 2. `choose_versions` picks one version of each resource, so that no object is listed twice.
/// 3. It lists each resource, and divides the objects by whether Caravel serves their kind.
pub async fn export(api: &Api) -> Result<Export, RequestError> {
    let version = api.get("/version").await?;
    let minor = text(&version, "/minor").trim_end_matches('+');
    let crds = list(api, "apiextensions.k8s.io/v1", "customresourcedefinitions").await?;
    let api_services = list(api, "apiregistration.k8s.io/v1", "apiservices").await?;
    let groups = api.get("/apis").await?;
    let mut versions = vec!["v1".to_owned()];
    for group in items(&groups, "/groups") {
        let all = items(group, "/versions")
            .iter()
            .map(|entry| text(entry, "/groupVersion"));
        versions.extend(
            all.filter(|version| is_stored(version, &api_services))
                .map(str::to_owned),
        );
    }
    let mut documents = Vec::new();
    for version in &versions {
        documents.push(api.get(&api_path(version)).await?);
    }
    let lists = futures::stream::iter(choose_versions(&documents, &crds))
        .map(|(resource, listing)| async move {
            let all = list(api, &listing.api_version, &listing.plural).await?;
            Ok::<_, RequestError>((resource, listing, all))
        })
        .buffered(PARALLEL);
    let lists: Vec<_> = lists.try_collect().await?;
    let mut export = Export {
        minor: minor.parse().unwrap_or_default(),
        ..Export::default()
    };
    for (resource, listing, all) in lists {
        for mut json in all {
            // The items in the list of a built-in kind have no `apiVersion` or `kind`.
            json["apiVersion"] = listing.api_version.as_str().into();
            json["kind"] = listing.kind.as_str().into();
            let resource = resource.clone();
            if listing.is_served {
                export.objects.push(Object { resource, json });
            } else {
                export.unserved.push(Object { resource, json });
            }
        }
    }
    Ok(export)
}

/// Whether the cluster's datastore holds the objects of this API version. This is false for an
/// aggregated API server, which stores its objects itself, and for metrics, which are computed.
fn is_stored(api_version: &str, api_services: &[Value]) -> bool {
    let (group, version) = kinds::split_api_version(api_version);
    let name = format!("{version}.{group}");
    let is_aggregated = |service: &Value| {
        text(service, "/metadata/name") == name && !text(service, "/spec/service/name").is_empty()
    };
    !group.ends_with("metrics.k8s.io") && !api_services.iter().any(is_aggregated)
}

/// Chooses one version of each resource in the discovery `documents`. For a custom resource, that
/// is the CRD's storage version. Otherwise it is the first version that Caravel serves, or failing
/// that the first version. The result's keys are names such as `pods` and `deployments.apps`.
fn choose_versions(documents: &[Value], crds: &[Value]) -> BTreeMap<String, Listing> {
    let mut chosen = BTreeMap::<String, Listing>::new();
    for document in documents {
        let api_version = text(document, "/groupVersion");
        let (group, version) = kinds::split_api_version(api_version);
        for entry in items(document, "/resources") {
            let plural = text(entry, "/name");
            let resource = format!("{plural}.{group}").trim_end_matches('.').to_owned();
            let is_listable = items(entry, "/verbs").iter().any(|verb| verb == "list");
            let is_subresource = plural.contains('/');
            if !is_listable || is_subresource || SKIPPED.contains(&resource.as_str()) {
                continue;
            }
            let crd = crds
                .iter()
                .find(|crd| text(crd, "/metadata/name") == resource);
            let is_storage = crd.is_some_and(|crd| {
                let mut versions = items(crd, "/spec/versions").iter();
                versions.any(|entry| entry["name"] == version && entry["storage"] == true)
            });
            let is_served = crd.is_some() || kinds::by_resource(group, version, plural).is_some();
            let is_better = |earlier: &Listing| is_storage || (is_served && !earlier.is_served);
            if chosen.get(&resource).is_none_or(is_better) {
                let listing = Listing {
                    api_version: api_version.to_owned(),
                    plural: plural.to_owned(),
                    kind: text(entry, "/kind").to_owned(),
                    is_served,
                };
                chosen.insert(resource, listing);
            }
        }
    }
    chosen
}

fn api_path(api_version: &str) -> String {
    let prefix = if api_version.contains('/') {
        "apis"
    } else {
        "api"
    };
    format!("/{prefix}/{api_version}")
}

async fn list(api: &Api, api_version: &str, plural: &str) -> Result<Vec<Value>, RequestError> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let path = format!(
            "{}/{plural}?limit={PAGE_SIZE}&continue={token}",
            api_path(api_version)
        );
        let mut page = api.get(&path).await?;
        token = url::form_urlencoded::byte_serialize(text(&page, "/metadata/continue").as_bytes())
            .collect();
        if let Some(Value::Array(objects)) = page.get_mut("items") {
            all.append(objects);
        }
        if token.is_empty() {
            return Ok(all);
        }
    }
}

impl Export {
    pub(crate) fn all<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = &'a Object> {
        self.objects
            .iter()
            .filter(move |object| object.resource == resource)
    }

    /// The highest resource version.
    pub fn revision(&self) -> u64 {
        let versions = self
            .objects
            .iter()
            .map(|object| object.text("/metadata/resourceVersion"));
        versions
            .filter_map(|version| version.parse().ok())
            .max()
            .unwrap_or(0)
    }

    pub fn nodes(&self) -> usize {
        self.all("nodes").count()
    }

    /// The names of the control-plane Nodes.
    pub fn servers(&self) -> Vec<String> {
        let servers = self
            .all("nodes")
            .filter(|node| node.label(CONTROL_PLANE).is_some());
        servers.map(|node| node.name().to_owned()).collect()
    }

    /// The URLs of the API servers that are running.
    pub fn api_urls(&self) -> Vec<String> {
        let slices = self.all("endpointslices.discovery.k8s.io");
        let mut urls = Vec::new();
        for slice in
            slices.filter(|slice| (slice.namespace(), slice.name()) == ("default", "kubernetes"))
        {
            let port = &slice.json["ports"][0]["port"];
            let endpoints = slice.items("/endpoints").iter();
            urls.extend(
                endpoints.filter_map(|endpoint| https_url(text(endpoint, "/addresses/0"), port)),
            );
        }
        urls
    }

    /// Maps the URL of each API server and kubelet to the name of its Node. If no Node has an API
    /// server's address, that server's URL is mapped to itself.
    ///
    /// ```text
    /// https://192.0.2.1:6443    server-1
    /// https://192.0.2.1:10250   server-1
    /// https://192.0.2.9:6443    https://192.0.2.9:6443
    /// ```
    pub fn listeners(&self) -> BTreeMap<String, String> {
        let mut listeners =
            BTreeMap::from_iter(self.api_urls().into_iter().map(|url| (url.clone(), url)));
        for node in self.all("nodes") {
            let mut addresses = node.items("/status/addresses").iter();
            let internal = addresses.find(|entry| entry["type"] == "InternalIP");
            let port = &node.json["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"];
            let Some(kubelet) = internal.and_then(|entry| https_url(text(entry, "/address"), port))
            else {
                continue;
            };
            // The API servers at the same address share a prefix such as `https://192.0.2.1:`.
            let url_prefix = kubelet.trim_end_matches(char::is_numeric);
            for (_, machine) in listeners
                .iter_mut()
                .filter(|(url, _)| url.starts_with(url_prefix))
            {
                node.name().clone_into(machine);
            }
            listeners.insert(kubelet, node.name().to_owned());
        }
        listeners
    }
}

fn https_url(address: &str, port: &Value) -> Option<String> {
    let address: IpAddr = address.parse().ok()?;
    let port = u16::try_from(port.as_u64()?).ok()?;
    Some(format!("https://{}", SocketAddr::new(address, port)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_resource_is_listed_in_one_version() {
        let document = |version: &str, plural: &str| json!({"groupVersion": version, "resources": [{"name": plural, "verbs": ["list"]}]});
        let versions = json!([{"name": "v2"}, {"name": "v1", "storage": true}]);
        let crd =
            json!({"metadata": {"name": "widgets.a.example"}, "spec": {"versions": versions}});
        // Events are skipped, Caravel lacks `apps/v9` and `things`, and widgets are stored as v1.
        let documents = [
            document("v1", "events"),
            document("v1", "pods"),
            document("apps/v9", "deployments"),
            document("apps/v1", "deployments"),
            document("a.example/v2", "widgets"),
            document("a.example/v1", "widgets"),
            document("internal.example/v1", "things"),
        ];
        let chosen = choose_versions(&documents, &[crd]);
        let chosen = chosen.iter().map(|(name, listing)| {
            (
                name.as_str(),
                listing.api_version.as_str(),
                listing.is_served,
            )
        });
        let expected = [
            ("deployments.apps", "apps/v1", true),
            ("pods", "v1", true),
            ("things.internal.example", "internal.example/v1", false),
            ("widgets.a.example", "a.example/v1", true),
        ];
        assert_eq!(Vec::from_iter(chosen), expected);
    }
}
