//! Discovers the resources that the running cluster serves, compares them with those that this
//! binary would serve after an upgrade, and lists their objects in pages.

use super::report::{Report, Severity};
use anyhow::Context as _;
use caravel_api::{ResourceType, kinds};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// The page size, which bounds memory: each object may be over a megabyte.
const PAGE: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(60);
const TRIES: u32 = 3;

/// The resources that the running cluster serves, each as its API version and plural name.
#[derive(Debug, Default)]
pub struct Served(BTreeSet<(String, String)>);

impl Served {
    pub fn has(&self, resource_type: &ResourceType) -> bool {
        self.0.contains(&(
            resource_type.api_version(),
            resource_type.plural.to_string(),
        ))
    }

    /// Returns an API version in which the resource is served: the highest stable one, if any.
    pub fn api_version(&self, group: &str, plural: &str) -> Option<&str> {
        let all = self.0.iter().filter(|(api_version, served)| {
            served == plural && kinds::split_api_version(api_version).0 == group
        });
        let is_stable = |version: &str| !version.contains("alpha") && !version.contains("beta");
        let api_versions = all.map(|(api_version, _)| api_version.as_str());
        api_versions.max_by_key(|api_version| (is_stable(api_version), *api_version))
    }
}

pub fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    let found = object.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Sends a GET, and retries on a connection error. A server may close a connection just as a
/// request is sent, and one such failure among hundreds of reads must not stop an upgrade.
async fn read(client: &kube::Client, path: &str) -> kube::Result<String> {
    let mut tries = 0;
    loop {
        tries += 1;
        let request = http::Request::get(path).body(Vec::new());
        match client
            .request_text(request.map_err(kube::Error::HttpError)?)
            .await
        {
            Err(kube::Error::Service(_) | kube::Error::HyperError(_)) if tries < TRIES => {}
            result => return result,
        }
    }
}

async fn get(client: &kube::Client, path: &str) -> anyhow::Result<Value> {
    let body = match tokio::time::timeout(TIMEOUT, read(client, path)).await {
        Ok(Err(kube::Error::Api(status))) => Err(anyhow::anyhow!("{}", status.message)),
        Ok(body) => body.map_err(anyhow::Error::from),
        Err(_) => Err(anyhow::anyhow!("no response in {} s", TIMEOUT.as_secs())),
    };
    let path = path.split('?').next().unwrap_or_default();
    let value = body.and_then(|body| Ok(serde_json::from_str(&body)?));
    value.with_context(|| format!("get {path}"))
}

fn root(api_version: &str) -> String {
    match api_version.contains('/') {
        true => format!("/apis/{api_version}"),
        false => format!("/api/{api_version}"),
    }
}

/// Visits every object of a kind, a page at a time.
pub async fn for_each_object(
    client: &kube::Client,
    resource_type: &ResourceType,
    mut visit: impl FnMut(Value),
) -> anyhow::Result<()> {
    let mut pages = Pages::of(resource_type);
    while let Some(page) = pages.next(client).await? {
        page.into_iter().for_each(&mut visit);
    }
    Ok(())
}

/// A paginated list of all objects of a kind.
pub struct Pages {
    /// The path and query of the first page.
    first: String,
    /// The path and query of the next page, or `None` after the last page.
    next: Option<String>,
}

impl Pages {
    pub fn of(resource_type: &ResourceType) -> Self {
        Self::at(&resource_type.api_version(), &resource_type.plural)
    }

    pub fn at(api_version: &str, plural: &str) -> Self {
        let first = format!("{}/{plural}?limit={PAGE}", root(api_version));
        Self {
            next: Some(first.clone()),
            first,
        }
    }

    pub async fn next(&mut self, client: &kube::Client) -> anyhow::Result<Option<Vec<Value>>> {
        let Some(path) = self.next.take() else {
            return Ok(None);
        };
        let mut list = get(client, &path).await?;
        let token = text(&list, "/metadata/continue");
        if !token.is_empty() {
            let token = String::from_iter(url::form_urlencoded::byte_serialize(token.as_bytes()));
            self.next = Some(format!("{}&continue={token}", self.first));
        }
        let page = list.get_mut("items").and_then(Value::as_array_mut);
        Ok(Some(page.map(std::mem::take).unwrap_or_default()))
    }
}

pub async fn served(client: &kube::Client) -> anyhow::Result<Served> {
    let groups = get(client, "/apis").await?;
    let versions = items(&groups["groups"]).flat_map(|group| items(&group["versions"]));
    let mut served = Served::default();
    for version in versions
        .map(|entry| text(entry, "/groupVersion"))
        .chain(["v1"])
    {
        // Skip the metrics APIs. They store no objects, and their lists of resources change with
        // the available metrics.
        if kinds::split_api_version(version)
            .0
            .ends_with("metrics.k8s.io")
        {
            continue;
        }
        let list = match get(client, &root(version)).await {
            Ok(list) => list,
            // An aggregated API server that is down does not concern the upgrade.
            Err(_)
                if !kinds::KINDS
                    .iter()
                    .any(|resource_type| resource_type.api_version() == version) =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };
        let names = items(&list["resources"]).map(|resource| text(resource, "/name"));
        let names = names.filter(|name| !name.contains('/'));
        (served.0).extend(names.map(|name| (version.to_owned(), name.to_owned())));
    }
    Ok(served)
}

/// Reports the resources that this binary does not serve, and the CRDs that built-in kinds replace.
pub async fn report_removed_apis(
    client: &kube::Client,
    served: &Served,
    report: &mut Report,
) -> anyhow::Result<()> {
    let served_type = |kind: &str| {
        let mut resource_types = kinds::KINDS.iter().copied();
        resource_types.find(|resource_type| resource_type.kind == kind && served.has(resource_type))
    };
    let mut extensions = Extensions::default();
    if let Some(resource_type) = served_type("CustomResourceDefinition") {
        for_each_object(client, resource_type, |crd| {
            extensions.add_crd(&crd, report)
        })
        .await?;
    }
    if let Some(resource_type) = served_type("APIService") {
        for_each_object(client, resource_type, |service| {
            extensions.add_service(&service)
        })
        .await?;
    }
    extensions.report_removed(served, report);
    Ok(())
}

/// The names of the CRDs that are still served after the upgrade, and of the APIServices that an
/// aggregated server backs. A CRD is named `PLURAL.GROUP`, and an APIService `VERSION.GROUP`.
#[derive(Default)]
struct Extensions(BTreeSet<String>);

impl Extensions {
    fn add_crd(&mut self, crd: &Value, report: &mut Report) {
        let name = text(crd, "/metadata/name");
        if kinds::KINDS
            .iter()
            .any(|resource_type| resource_type.group_resource() == name)
        {
            let why = "this kind is built in now: the CRD is no longer served, and its objects take effect";
            let subject = format!("CustomResourceDefinition {name}");
            report.add(Severity::Change, "built-in-kind", subject, why);
        } else {
            self.0.insert(name.to_owned());
        }
    }

    fn add_service(&mut self, service: &Value) {
        if !text(service, "/spec/service/name").is_empty() {
            self.0.insert(text(service, "/metadata/name").to_owned());
        }
    }

    fn report_removed(&self, served: &Served, report: &mut Report) {
        for (api_version, plural) in &served.0 {
            let (group, version) = kinds::split_api_version(api_version);
            let stays = kinds::by_resource(group, version, plural).is_some()
                || self.0.contains(&format!("{plural}.{group}"))
                || self.0.contains(&format!("{version}.{group}"));
            if !stays {
                let why =
                    "this binary does not serve it: update the manifests and clients that use it";
                let subject = format!("{api_version} {plural}");
                report.add(Severity::Warning, "removed-api", subject, why);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn a_read_is_repeated_if_its_connection_closes() {
        for (mut failures, succeeds) in [(1, true), (TRIES, false)] {
            let server = tower::service_fn(move |_| {
                let result = match failures {
                    0 => Ok(http::Response::new(kube::client::Body::from(
                        b"{}".to_vec(),
                    ))),
                    _ => Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof)),
                };
                failures = failures.saturating_sub(1);
                std::future::ready(result)
            });
            let client = kube::Client::new(server, "default");
            assert_eq!(get(&client, "/api").await.is_ok(), succeeds);
        }
    }

    #[test]
    fn a_resource_is_not_reported_as_removed_if_this_binary_or_an_extension_serves_it() {
        // Columns: the API version and resource that the cluster serves, what backs it (a CRD, or
        // an aggregated or local APIService), and the codes of the expected findings.
        let cases: [(_, _, _, &[&str]); 7] = [
            ("apps/v1", "deployments", "", &[]),
            ("apps/v0", "deployments", "", &["removed-api"]),
            ("a.example/v1", "sites", "crd", &[]),
            ("a.example/v1", "sites", "aggregated", &[]),
            ("a.example/v1", "sites", "local", &["removed-api"]),
            (
                "resource.k8s.io/v1",
                "deviceclasses",
                "crd",
                &["built-in-kind"],
            ),
            (
                "resource.k8s.io/v0",
                "deviceclasses",
                "crd",
                &["removed-api", "built-in-kind"],
            ),
        ];
        for (api_version, plural, behind, expected) in cases {
            let (group, version) = kinds::split_api_version(api_version);
            let (mut extensions, mut report) = (Extensions::default(), Report::default());
            let service = |service: Value| json!({"metadata": {"name": format!("{version}.{group}")}, "spec": {"service": service}});
            let crd = json!({"metadata": {"name": format!("{plural}.{group}")}});
            match behind {
                "crd" => extensions.add_crd(&crd, &mut report),
                "aggregated" => extensions.add_service(&service(json!({"name": "api"}))),
                "local" => extensions.add_service(&service(Value::Null)),
                _ => {}
            }
            let served = Served([(api_version.to_owned(), plural.to_owned())].into());
            extensions.report_removed(&served, &mut report);
            let codes: Vec<_> = report.findings.iter().map(|finding| finding.code).collect();
            assert_eq!(codes, expected, "{api_version} {plural} {behind}");
        }
    }
}
