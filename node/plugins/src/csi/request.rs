//! Builds the requests to a CSI driver from its CSIDriver object, Secrets, tokens and the pod's
//! identity.

use std::collections::BTreeMap;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Feature, Publish};
use caravel_node_state::api::code;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Pod, Secret, SecretReference, ServiceAccount};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use kube::api::PostParams;
use serde_json::json;

use super::error::CsiError;
use super::volume::Volume;
use super::{Csi, VolumeUse, attachment};

const PREFIX: &str = "csi.storage.k8s.io/";

/// Fetches the CSIDriver's spec, or returns the defaults if there is none.
pub(super) async fn driver_spec(csi: &Csi, name: &str) -> Result<CSIDriverSpec, CsiError> {
    let drivers = caravel_client::Api::<CSIDriver>::all(csi.api.client());
    match csi.api.request(drivers.get(name)).await {
        Ok(found) => Ok(found.spec),
        Err(error) if code(&error) == Some(404) => Ok(CSIDriverSpec::default()),
        Err(error) => Err(CsiError::read("CSIDriver", name, error)),
    }
}

pub(super) async fn secrets(
    csi: &Csi,
    reference: Option<&SecretReference>,
) -> Result<BTreeMap<String, String>, CsiError> {
    let Some(reference) = reference.cloned() else {
        return Ok(BTreeMap::new());
    };
    let [namespace, name] = [reference.namespace, reference.name].map(Option::unwrap_or_default);
    let api = csi.api.namespaced::<Secret>(&namespace);
    let secret = csi.api.request(api.get(&name)).await;
    let full_name = format!("{namespace}/{name}");
    let secret = secret.map_err(|error| CsiError::read("Secret", &full_name, error))?;
    let decode = |(key, value): (String, k8s_openapi::ByteString)| match String::from_utf8(value.0)
    {
        Ok(text) => Ok((key, text)),
        Err(error) => Err(CsiError::BinarySecret {
            key,
            secret: full_name.clone(),
            source: error.utf8_error(),
        }),
    };
    secret.data.into_iter().flatten().map(decode).collect()
}

pub(super) fn fs_group(pod: &Pod) -> Option<i64> {
    pod.spec.as_ref()?.security_context.as_ref()?.fs_group
}

fn service_account(pod: &Pod) -> &str {
    let spec = pod.spec.as_ref();
    match spec.and_then(|spec| spec.service_account_name.as_deref()) {
        None | Some("") => "default",
        Some(name) => name,
    }
}

/// Builds the `NodePublishVolume` request. `features` are the driver's node capabilities.
pub(super) async fn publish(
    csi: &Csi,
    pod: &Pod,
    (volume, volume_use): (&Volume, &VolumeUse),
    spec: &CSIDriverSpec,
    features: &[Feature],
) -> Result<Publish, CsiError> {
    let (meta, directory) = (&pod.metadata, &csi.settings.kubelet_dir);
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let account = service_account(pod);
    let is_inline = volume.claimed.is_none();
    let mut attributes = volume.source.volume_attributes.clone().unwrap_or_default();
    if spec.pod_info_on_mount == Some(true) {
        let pod_info = [
            ("pod.name", text(&meta.name)),
            ("pod.namespace", text(&meta.namespace)),
            ("pod.uid", text(&meta.uid)),
            ("serviceAccount.name", account.to_owned()),
            ("ephemeral", is_inline.to_string()),
        ];
        attributes.extend(pod_info.map(|(key, value)| (format!("{PREFIX}{key}"), value)));
    }
    let mut secret_values = secrets(csi, volume.source.node_publish_secret_ref.as_ref()).await?;
    if let Some(tokens) = request_tokens(csi, pod, account, spec).await? {
        let destination = match spec.service_account_token_in_secrets {
            Some(true) => &mut secret_values,
            _ => &mut attributes,
        };
        destination.insert(format!("{PREFIX}serviceAccount.tokens"), tokens);
    }
    let is_staged = !is_inline && features.contains(&Feature::Stage);
    let staging = is_staged.then(|| volume.staging_path(directory));
    let target = volume.target_path(directory, &text(&meta.uid));
    Ok(Publish {
        volume_id: volume_use.handle.clone(),
        publish_context: attachment::publish_context(csi, volume_use).await?,
        staging_path: staging.unwrap_or_default().display().to_string(),
        target_path: target.display().to_string(),
        access: Some(volume.access(features, fs_group(pod))),
        read_only: volume.read_only,
        secrets: secret_values,
        volume_context: attributes,
    })
}

/// Requests the service account tokens that the CSIDriver asks for. Returns them as a JSON object,
/// by audience.
async fn request_tokens(
    csi: &Csi,
    pod: &Pod,
    account: &str,
    spec: &CSIDriverSpec,
) -> Result<Option<String>, CsiError> {
    let meta = &pod.metadata;
    let mut tokens = BTreeMap::new();
    let namespace = meta.namespace();
    let accounts = csi.api.namespaced::<ServiceAccount>(namespace);
    for wanted in spec.token_requests.iter().flatten() {
        let audiences = if wanted.audience.is_empty() {
            Vec::new()
        } else {
            vec![&wanted.audience]
        };
        let pod_ref =
            json!({"apiVersion": "v1", "kind": "Pod", "name": meta.name, "uid": meta.uid});
        let token_spec = json!({"audiences": audiences, "expirationSeconds": wanted.expiration_seconds, "boundObjectRef": pod_ref});
        let body: TokenRequest = caravel_codec::from_value(&json!({"spec": token_spec}))
            .map_err(CsiError::TokenRequest)?;
        let params = PostParams::default();
        let request = accounts.create_subresource("token", account, &params, &body);
        let response = csi.api.request(request).await;
        let created = response.map_err(|error| CsiError::Token(error.into()))?;
        tokens.insert(
            &wanted.audience,
            caravel_codec::to_value(&created)["status"].take(),
        );
    }
    Ok((!tokens.is_empty()).then(|| json!(tokens).to_string()))
}
