//! The registry credentials that a pod has for an image, in the kubelet's order: its pull secrets, the node's Docker configuration,
//! credential provider plugins. A source that fails is reported in an event and passed over.

use caravel_api::ObjectMetaExt;
use caravel_images::{Account, Credential, Keyring, KeyringError, Owner, Provider, Reference};
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};

use crate::context::NodeContext;
use crate::spawn::blocking;
use crate::status::events::Kind;

pub(crate) async fn of_pod(context: &NodeContext, pod: &Pod, image: &Reference) -> Vec<Credential> {
    let settings = context.images.settings();
    let mut credentials = pull_secrets(context, pod).await.lookup(image);
    credentials.extend(docker_config(context, image).await);
    for provider in settings.providers.matching(image) {
        match provided(context, pod, provider, image).await {
            Ok(provided) => credentials.extend(provided),
            Err(error) => {
                // A plugin's messages are for the node's administrator, not for the pod's owner.
                let provider = provider.name();
                tracing::error!(provider, %image, error = format!("{error:#}"), "credential provider failed");
                let message =
                    format!("Credential provider {provider} failed; the node's log has the cause.");
                context.events.pod(
                    pod,
                    Kind::Warning,
                    "FailedToRetrieveImagePullSecret",
                    message,
                );
            }
        }
    }
    credentials
}

/// For a pull that no pod has asked for.
pub(crate) async fn of_node(context: &NodeContext, image: &Reference) -> Vec<Credential> {
    let mut credentials = docker_config(context, image).await;
    for provider in context.images.settings().providers.matching(image) {
        match provider.credentials(image, None).await {
            Ok(provided) => credentials.extend(provided),
            Err(error) => {
                tracing::error!(provider = provider.name(), %image, %error, "credential provider failed");
            }
        }
    }
    credentials
}

async fn docker_config(context: &NodeContext, image: &Reference) -> Vec<Credential> {
    let files = context.images.settings().docker_configs.clone();
    let keyring = blocking(move || Keyring::of_node(&files)).await;
    keyring.lookup(image)
}

async fn pull_secrets(context: &NodeContext, pod: &Pod) -> Keyring {
    let mut keyring = Keyring::default();
    let secrets = context.api.namespaced::<Secret>(pod.metadata.namespace());
    let references = pod
        .spec
        .iter()
        .flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    for name in references
        .map(|reference| &reference.name)
        .filter(|name| !name.is_empty())
    {
        let problem = match context.api.request(secrets.get(name)).await {
            Ok(secret) => {
                let added;
                (added, keyring) =
                    blocking(move || (add_secret(&mut keyring, &secret), keyring)).await;
                added
                    .err()
                    .map(|error| format!("Unable to read image pull secret {name}: {error}"))
            }
            Err(error) => {
                tracing::debug!(secret = name, %error, "image pull secret not used");
                Some(format!(
                    "Unable to retrieve some image pull secrets ({name})"
                ))
            }
        };
        if let Some(problem) = problem {
            let message = format!("{problem}; attempting to pull the image may not succeed.");
            context.events.pod(
                pod,
                Kind::Warning,
                "FailedToRetrieveImagePullSecret",
                message,
            );
        }
    }
    keyring
}

fn add_secret(keyring: &mut Keyring, secret: &Secret) -> Result<(), KeyringError> {
    let data = |key: &str| secret.data.as_ref()?.get(key);
    let owner = Owner::Secret(secret.metadata.uid().to_owned());
    match (data(".dockerconfigjson"), data(".dockercfg")) {
        (Some(config), _) => keyring.add_config_json(&config.0, &owner),
        (None, Some(config)) => keyring.add_dockercfg(&config.0, &owner),
        (None, None) => Ok(()),
    }
}

async fn provided(
    context: &NodeContext,
    pod: &Pod,
    provider: &Provider,
    image: &Reference,
) -> anyhow::Result<Vec<Credential>> {
    let name = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref());
    let (Some(attributes), Some(name)) = (
        provider.token_attributes(),
        name.filter(|name| !name.is_empty()),
    ) else {
        return Ok(provider.credentials(image, None).await?);
    };
    let accounts = context
        .api
        .namespaced::<ServiceAccount>(pod.metadata.namespace());
    let metadata = context.api.request(accounts.get(name)).await?.metadata;
    let Some(annotations) = attributes.annotations(&metadata.annotations.unwrap_or_default())
    else {
        return Ok(Vec::new());
    };
    let request = caravel_volumes::TokenRequest {
        audience: attributes.service_account_token_audience.clone(),
        expiration_seconds: 3600,
    };
    let (_, token) = context.objects.token(&context.api, pod, request).await;
    let account = Account {
        uid: metadata.uid.unwrap_or_default(),
        token: token.map_err(anyhow::Error::msg)?,
        annotations,
    };
    Ok(provider.credentials(image, Some(&account)).await?)
}
