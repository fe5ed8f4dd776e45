//! Lists the server's resources for a gRPC call. It sends internal HTTP requests for the aggregated
//! discovery documents at `/api` and `/apis`, and converts the responses.

use crate::request::offload;
use crate::transport::grpc::call::{Call, decode, read_body};
use crate::transport::grpc::url::{Url, resource};
use caravel_rpc::cluster::v1::{ApiResource, ApiSubresource, DiscoverRequest, DiscoverResponse};
use http::{HeaderValue, Method, header};
use serde_json::Value;
use tonic::Status;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

pub(super) async fn discover(
    call: &Call,
    request: DiscoverRequest,
) -> Result<DiscoverResponse, Status> {
    let paths: &[&'static str] = match request.group.as_deref() {
        None => &["/api", "/apis"],
        Some("") => &["/api"],
        Some(_) => &["/apis"],
    };
    let mut discovered = DiscoverResponse::default();
    for &path in paths {
        let mut get = call.request(Method::GET, Url::fixed(path), None)?;
        let aggregated = HeaderValue::from_static(AGGREGATED);
        get.headers_mut().insert(header::ACCEPT, aggregated);
        let body = call.send(get).await?.into_body();
        let json = read_body(body).await?;
        // Decoding a large document must not block the other tasks of this async worker.
        offload::reserve(json.len()).await;
        let document: Value = decode(&json)?;
        for group in items(&document["items"]) {
            let name = text(&group["metadata"]["name"]);
            if request.group.as_ref().is_none_or(|wanted| *wanted == name) {
                add_group(&mut discovered, &name, &group["versions"]);
            }
        }
    }
    Ok(discovered)
}

fn add_group(discovered: &mut DiscoverResponse, group: &str, versions: &Value) {
    for (index, entry) in items(versions).enumerate() {
        let version = text(&entry["version"]);
        if entry["freshness"] == "Stale" {
            let stale = api_version(group, &version);
            discovered.stale_group_versions.push(stale);
        }
        let resources = items(&entry["resources"]).map(|found| ApiResource {
            resource: Some(resource(group, &version, &text(&found["resource"]))),
            kind: text(&found["responseKind"]["kind"]),
            namespaced: found["scope"] == "Namespaced",
            verbs: texts(&found["verbs"]),
            subresources: items(&found["subresources"]).map(subresource).collect(),
            preferred: index == 0,
            singular_name: text(&found["singularResource"]),
            short_names: texts(&found["shortNames"]),
            categories: texts(&found["categories"]),
        });
        discovered.resources.extend(resources);
    }
}

fn subresource(found: &Value) -> ApiSubresource {
    let kind = &found["responseKind"];
    ApiSubresource {
        name: text(&found["subresource"]),
        api_version: api_version(&text(&kind["group"]), &text(&kind["version"])),
        kind: text(&kind["kind"]),
        verbs: texts(&found["verbs"]),
    }
}

fn api_version(group: &str, version: &str) -> String {
    match group {
        "" => version.to_owned(),
        group => format!("{group}/{version}"),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn texts(list: &Value) -> Vec<String> {
    items(list).map(text).collect()
}
