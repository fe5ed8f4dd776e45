//! The registry credentials that a pod has for an image, in the kubelet's order: its pull secrets,
//! then the node's Docker configuration, then credential provider plugins. A source that fails is
//! reported in an Event and skipped.

use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_images::{
    Account, Credential, Images, Keyring, KeyringError, Owner, Provider, Reference, Settings,
};
use caravel_node_state::api::Api;
use caravel_node_state::events::{Events, Kind};
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};

use super::cache::ObjectCache;

#[derive(Clone)]
pub(crate) struct Credentials {
    images: Arc<dyn Images>,
    api: Api,
    objects: Arc<ObjectCache>,
    events: Events,
}

impl Credentials {
    pub fn new(
        images: Arc<dyn Images>,
        api: Api,
        objects: Arc<ObjectCache>,
        events: Events,
    ) -> Self {
        Self {
            images,
            api,
            objects,
            events,
        }
    }

    pub async fn of_pod(&self, pod: &Pod, image: &Reference) -> Vec<Credential> {
        let settings = self.images.settings();
        let mut credentials = self.pull_secrets(pod).await.lookup(image);
        credentials.extend(docker_config(settings, image).await);
        for provider in settings.providers.matching(image) {
            match self.provided(pod, provider, image).await {
                Ok(provided) => credentials.extend(provided),
                Err(error) => {
                    // A plugin's messages are for the node's administrator, not for the pod's owner.
                    let provider = provider.name();
                    tracing::error!(provider, %image, error = caravel_client::describe(&error), "credential provider failed");
                    let message = format!(
                        "Credential provider {provider} failed; the node's log has the cause."
                    );
                    self.events.pod(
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

    async fn pull_secrets(&self, pod: &Pod) -> Keyring {
        let mut keyring = Keyring::default();
        let secrets = self.api.namespaced::<Secret>(pod.metadata.namespace());
        let references = pod
            .spec
            .iter()
            .flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        for name in references
            .map(|reference| &reference.name)
            .filter(|name| !name.is_empty())
        {
            let problem = match self.api.request(secrets.get(name)).await {
                Ok(secret) => {
                    // The keyring moves to the blocking thread and back.
                    let added;
                    (added, keyring) =
                        spawn_blocking(move || (add_secret(&mut keyring, &secret), keyring)).await;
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
                self.events.pod(
                    pod,
                    Kind::Warning,
                    "FailedToRetrieveImagePullSecret",
                    message,
                );
            }
        }
        keyring
    }

    /// Asks one credential provider plugin. If the plugin is configured with `tokenAttributes`, it
    /// is passed a token of the pod's service account.
    async fn provided(
        &self,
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
        let accounts = self
            .api
            .namespaced::<ServiceAccount>(pod.metadata.namespace());
        let metadata = self.api.request(accounts.get(name)).await?.metadata;
        // The plugin is not run if the service account lacks a required annotation.
        let Some(annotations) = attributes.annotations(&metadata.annotations.unwrap_or_default())
        else {
            return Ok(Vec::new());
        };
        let request = caravel_volumes::TokenRequest {
            audience: attributes.service_account_token_audience.clone(),
            expiration_seconds: 3600,
        };
        let token = self.objects.token(pod, request).await?;
        let account = Account {
            uid: metadata.uid.unwrap_or_default(),
            token,
            annotations,
        };
        Ok(provider.credentials(image, Some(&account)).await?)
    }
}

/// Returns the node's own credentials, for a pull that is not on behalf of a pod.
pub(crate) async fn of_node(settings: &Settings, image: &Reference) -> Vec<Credential> {
    let mut credentials = docker_config(settings, image).await;
    for provider in settings.providers.matching(image) {
        match provider.credentials(image, None).await {
            Ok(provided) => credentials.extend(provided),
            Err(error) => {
                tracing::error!(provider = provider.name(), %image, %error, "credential provider failed");
            }
        }
    }
    credentials
}

async fn docker_config(settings: &Settings, image: &Reference) -> Vec<Credential> {
    let files = settings.docker_configs.clone();
    let keyring = spawn_blocking(move || Keyring::of_node(&files)).await;
    keyring.lookup(image)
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
