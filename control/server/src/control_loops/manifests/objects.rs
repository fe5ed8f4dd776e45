//! Applies and deletes the objects that the files in a server's `manifests` directory define. This
//! module sends ordinary HTTP requests to the in-process API server, so that admission, auditing
//! and aggregated API servers take part.

use super::parse::{Object, Reference};
use caravel_api::ApiError;
use caravel_api::percent;
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use http::{Method, Request, header};
use http_body_util::{BodyExt as _, Limited};
use serde_json::{Value, json};
use std::sync::Arc;

/// The annotation that names the file from which an object was last applied. This module never
/// deletes an object that lacks the annotation.
const ANNOTATION: &str = "caravel.io/manifest";
/// The annotation that allows an object with data to be deleted when it leaves its file.
pub(super) const PRUNE: &str = "caravel.io/prune";
/// The group and the kind of the objects whose deletion destroys data, or other objects.
const HOLDERS_OF_DATA: [(&str, &str); 6] = [
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("snapshot.storage.k8s.io", "VolumeSnapshot"),
    ("snapshot.storage.k8s.io", "VolumeSnapshotContent"),
];
const MANAGER: &str = "caravel-manifests";
const USER: &str = "system:caravel:manifests";
const MAX_RESPONSE: usize = 16 << 20;

/// Where the API serves an object.
pub(super) struct Location {
    url: String,
    pub namespaced: bool,
}

/// Returns the object's URL, or `None` if its kind is not served in its API version.
async fn locate(api: &Arc<ApiServer>, object: &Reference) -> Result<Option<Location>, ApiError> {
    let base = match object.api_version.split_once('/') {
        Some((group, version)) => format!(
            "/apis/{}/{}",
            percent::encode(group),
            percent::encode(version)
        ),
        None => format!("/api/{}", percent::encode(&object.api_version)),
    };
    let catalog = api.store().snapshot().catalog();
    let resource = match catalog.by_api_version(&object.api_version, &object.kind) {
        Some(resource_type) => Some((
            resource_type.plural.to_string(),
            resource_type.is_namespaced(),
        )),
        None => discover(api, &base, &object.kind).await?,
    };
    Ok(resource.map(|(plural, namespaced)| {
        let scope = match namespaced {
            true => format!("/namespaces/{}", percent::encode(&object.namespace)),
            false => String::new(),
        };
        let url = format!(
            "{base}{scope}/{}/{}",
            percent::encode(&plural),
            percent::encode(&object.name)
        );
        Location { url, namespaced }
    }))
}

/// Like [`locate`], but uses any served version of the kind. The version in which the object was
/// applied may no longer be served.
pub(super) async fn locate_existing(
    api: &Arc<ApiServer>,
    object: &Reference,
) -> Result<Option<Location>, ApiError> {
    let mut object = object.clone();
    let catalog = api.store().snapshot().catalog();
    let same = |group: &str, kind: &str| group == object.group() && kind == object.kind;
    let resource_type = catalog
        .resource_types()
        .find(|resource_type| same(&resource_type.group, &resource_type.kind));
    if let Some(resource_type) = resource_type {
        object.api_version = resource_type.api_version();
    }
    locate(api, &object).await
}

/// Looks up a kind of an aggregated API server. Returns its plural, and whether it is namespaced.
async fn discover(
    api: &Arc<ApiServer>,
    base: &str,
    kind: &str,
) -> Result<Option<(String, bool)>, ApiError> {
    let list = null_if_not_found(send(api, Method::GET, base, None).await)?;
    let mut resources = list["resources"].as_array().into_iter().flatten();
    Ok(resources.find_map(|resource| {
        let name = resource["name"].as_str()?;
        let fits = resource["kind"] == kind && !name.contains('/');
        fits.then(|| (name.to_owned(), resource["namespaced"] == true))
    }))
}

/// Applies an object of `file` with a forced server-side apply, which takes over fields from other
/// field managers.
pub(super) async fn apply(
    api: &Arc<ApiServer>,
    file: &str,
    object: Object,
) -> Result<(), ApiError> {
    let (reference, mut value) = (object.reference, object.value);
    let location = locate(api, &reference).await?;
    let location = location.ok_or_else(|| not_served(&reference))?;
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.remove("namespace");
        if location.namespaced {
            metadata.insert("namespace".into(), reference.namespace.into());
        }
        let annotations = metadata.entry("annotations").or_insert(Value::Null);
        if annotations.is_null() || annotations.is_object() {
            annotations[ANNOTATION] = file.into();
        }
    }
    let url = location.url;
    let url = format!("{url}?fieldManager={MANAGER}&force=true&fieldValidation=Strict");
    send(api, Method::PATCH, &url, Some(value)).await.map(drop)
}

fn not_served(object: &Reference) -> ApiError {
    let Reference {
        api_version, kind, ..
    } = object;
    let message = match object.group() {
        "helm.cattle.io" => format!(
            "{kind} needs k3s's Helm controller, which Caravel does not include: install the chart with Helm, or save the \
             output of `helm template --include-crds` here"
        ),
        _ => format!(
            "no matches for kind {kind:?} in version {api_version:?}; ensure CRDs are installed first"
        ),
    };
    ApiError::new(404, "NotFound", message)
}

/// The fate of an object that was removed from its file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Pruned {
    Deleted,
    /// The object does not exist, or no manifest has applied it.
    NotOwned,
    HoldsData,
}

/// Decides by the stored object's `metadata`.
fn fate(object: &Reference, metadata: &Value) -> Pruned {
    let annotations = &metadata["annotations"];
    let holds_data = HOLDERS_OF_DATA.contains(&(object.group(), &object.kind));
    if annotations[ANNOTATION].is_null() {
        Pruned::NotOwned
    } else if holds_data && annotations[PRUNE] != "true" {
        Pruned::HoldsData
    } else {
        Pruned::Deleted
    }
}

/// Deletes the object if a manifest applied it, unless it holds data.
pub(super) async fn delete(
    api: &Arc<ApiServer>,
    object: &Reference,
    at: &Location,
) -> Result<Pruned, ApiError> {
    let live = null_if_not_found(send(api, Method::GET, &at.url, None).await)?;
    let metadata = &live["metadata"];
    let fate = fate(object, metadata);
    if fate != Pruned::Deleted {
        return Ok(fate);
    }
    let options = json!({
        "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background",
        "preconditions": {"uid": metadata["uid"]},
    });
    null_if_not_found(send(api, Method::DELETE, &at.url, Some(options)).await).map(|_| fate)
}

/// Turns a 404 into a successful `null`.
fn null_if_not_found(response: Result<Value, ApiError>) -> Result<Value, ApiError> {
    match response {
        Err(error) if error.code == 404 => Ok(Value::Null),
        other => other,
    }
}

/// Encodes JSON that is also valid YAML, by escaping the characters that YAML takes for line breaks or rejects.
fn to_yaml(value: &Value) -> String {
    let json = value.to_string();
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        match u32::from(character) {
            code @ (0x7f..=0x9f | 0x2028 | 0x2029 | 0xfeff | 0xfffe | 0xffff) => {
                text += &format!("\\u{code:04x}");
            }
            _ => text.push(character),
        }
    }
    text
}

async fn send(
    api: &Arc<ApiServer>,
    method: Method,
    url: &str,
    body: Option<Value>,
) -> Result<Value, ApiError> {
    let content_type = match method {
        Method::PATCH => "application/apply-patch+yaml",
        _ => "application/json",
    };
    let user = UserInfo {
        name: USER.into(),
        ..UserInfo::apiserver()
    };
    let body = body.as_ref().map(to_yaml).unwrap_or_default();
    let request = Request::builder()
        .method(method)
        .uri(url)
        .header(header::ACCEPT, "application/json")
        .header(header::CONTENT_TYPE, content_type)
        .header(header::USER_AGENT, MANAGER)
        .extension(user)
        .body(full_body(body))
        .map_err(ApiError::internal)?;
    let response = api.handle(request).await;
    let status = response.status();
    let body: caravel_apiserver::Body =
        Limited::new(response.into_body(), MAX_RESPONSE).boxed_unsync();
    let body = body.collect().await.map_err(ApiError::internal)?;
    let body = serde_json::from_slice::<Value>(&body.to_bytes());
    if status.is_success() {
        return body.map_err(ApiError::internal);
    }
    let body = body.unwrap_or_default();
    let message = body["message"].as_str().unwrap_or(status.as_str());
    Err(ApiError::new(status.as_u16(), "", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_with_data_is_pruned_only_with_the_annotation() {
        for (api_version, kind, prune, expected) in [
            ("v1", "ConfigMap", None, Pruned::Deleted),
            ("v1", "PersistentVolumeClaim", None, Pruned::HoldsData),
            ("v1", "Namespace", Some("false"), Pruned::HoldsData),
            ("v1", "Namespace", Some("true"), Pruned::Deleted),
            ("example.com/v1", "Namespace", None, Pruned::Deleted),
        ] {
            let object = Reference {
                api_version: api_version.into(),
                kind: kind.into(),
                namespace: "default".into(),
                name: "a".into(),
            };
            let metadata = json!({"annotations": {ANNOTATION: "a.yaml", PRUNE: prune}});
            assert_eq!(fate(&object, &metadata), expected, "{kind} {prune:?}");
        }
    }

    #[test]
    fn a_body_parses_as_yaml_to_the_same_value() {
        let value = json!({"a": "no", "b": "ü😀 \u{7f} \u{85} \u{2028} \u{feff} \t\n"});
        let json = caravel_yaml::to_json(to_yaml(&value).as_bytes(), &|_| false).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), value);
    }
}
