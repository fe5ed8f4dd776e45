//! What a call to a driver needs from the API: its settings, secrets, tokens and the pod's identity.

use std::collections::BTreeMap;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Feature, Publish};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Pod, Secret, SecretReference, ServiceAccount};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use kube::api::PostParams;
use serde_json::json;

use super::volume::Volume;
use super::{Use, attachment};
use crate::context::NodeContext;
use crate::sources::api::{code, told};

const PREFIX: &str = "csi.storage.k8s.io/";

/// The defaults, for a driver without a CSIDriver.
pub(super) async fn settings(context: &NodeContext, name: &str) -> Result<CSIDriverSpec, String> {
    let drivers = caravel_client::Api::<CSIDriver>::all(context.api.client());
    match context.api.request(drivers.get(name)).await {
        Ok(found) => Ok(found.spec),
        Err(error) if code(&error) == Some(404) => Ok(CSIDriverSpec::default()),
        Err(error) => Err(format!("read CSIDriver {name}: {}", told(&error))),
    }
}

pub(super) async fn secrets(
    context: &NodeContext,
    reference: Option<&SecretReference>,
) -> Result<BTreeMap<String, String>, String> {
    let Some(reference) = reference.cloned() else {
        return Ok(BTreeMap::new());
    };
    let [namespace, name] = [reference.namespace, reference.name].map(Option::unwrap_or_default);
    let all = context.api.namespaced::<Secret>(&namespace);
    let secret = context.api.request(all.get(&name)).await;
    let secret = secret.map_err(|it| format!("read Secret {namespace}/{name}: {}", told(&it)))?;
    let text = |(key, value): (String, k8s_openapi::ByteString)| match String::from_utf8(value.0) {
        Ok(text) => Ok((key, text)),
        Err(_) => Err(format!(
            "key {key} of Secret {namespace}/{name} is not UTF-8"
        )),
    };
    secret.data.into_iter().flatten().map(text).collect()
}

pub(super) fn fs_group(pod: &Pod) -> Option<i64> {
    pod.spec.as_ref()?.security_context.as_ref()?.fs_group
}

pub(super) async fn publish(
    context: &NodeContext,
    pod: &Pod,
    (volume, used): (&Volume, &Use),
    settings: &CSIDriverSpec,
    features: &[Feature],
) -> Result<Publish, String> {
    let (meta, directory) = (&pod.metadata, &context.config.kubelet_dir);
    let text = |it: &Option<String>| it.clone().unwrap_or_default();
    let account = pod.spec.as_ref().map(|it| text(&it.service_account_name));
    let account = (account.filter(|it| !it.is_empty())).unwrap_or_else(|| "default".into());
    let mut attributes = volume.source.volume_attributes.clone().unwrap_or_default();
    if settings.pod_info_on_mount == Some(true) {
        let facts = [
            ("pod.name", text(&meta.name)),
            ("pod.namespace", text(&meta.namespace)),
            ("pod.uid", text(&meta.uid)),
            ("serviceAccount.name", account.clone()),
            ("ephemeral", volume.claimed.is_none().to_string()),
        ];
        attributes.extend(facts.map(|(key, value)| (format!("{PREFIX}{key}"), value)));
    }
    let mut secrets = secrets(context, volume.source.node_publish_secret_ref.as_ref()).await?;
    if let Some(tokens) = tokens(context, pod, &account, settings).await? {
        let place = match settings.service_account_token_in_secrets {
            Some(true) => &mut secrets,
            _ => &mut attributes,
        };
        place.insert(format!("{PREFIX}serviceAccount.tokens"), tokens);
    }
    let is_staged = volume.claimed.is_some() && features.contains(&Feature::Stage);
    let staging = is_staged.then(|| volume.staging_path(directory));
    let target = volume.target_path(directory, &text(&meta.uid));
    Ok(Publish {
        volume_id: used.handle.clone(),
        publish_context: attachment::publish_context(context, used).await?,
        staging_path: staging.unwrap_or_default().display().to_string(),
        target_path: target.display().to_string(),
        access: Some(volume.access(features, fs_group(pod))),
        read_only: volume.read_only,
        secrets,
        volume_context: attributes,
    })
}

/// As JSON, by audience.
async fn tokens(
    context: &NodeContext,
    pod: &Pod,
    account: &str,
    settings: &CSIDriverSpec,
) -> Result<Option<String>, String> {
    let (meta, mut tokens) = (&pod.metadata, BTreeMap::new());
    let namespace = meta.namespace();
    let accounts = context.api.namespaced::<ServiceAccount>(namespace);
    for wanted in settings.token_requests.iter().flatten() {
        let audiences = Vec::from_iter(Some(&wanted.audience).filter(|it| !it.is_empty()));
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": meta.name, "uid": meta.uid});
        let spec = json!({"audiences": audiences, "expirationSeconds": wanted.expiration_seconds, "boundObjectRef": pod});
        let body: TokenRequest =
            caravel_codec::from_value(&json!({"spec": spec})).map_err(|it| it.to_string())?;
        let params = PostParams::default();
        let created = accounts.create_subresource("token", account, &params, &body);
        let created = context.api.request(created).await;
        let created = created.map_err(|it| format!("failed to fetch token: {}", told(&it)))?;
        tokens.insert(
            &wanted.audience,
            caravel_codec::to_value(&created)["status"].take(),
        );
    }
    Ok((!tokens.is_empty()).then(|| json!(tokens).to_string()))
}
