//! Runs the kubelet's credential provider plugins, and caches their responses (pkg/credentialprovider/plugin).
//!
//! A plugin reads a `CredentialProviderRequest` from its standard input and prints a `CredentialProviderResponse`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::keyring::{self, Credential, Entry, Keyring, Owner};
pub use super::provider_config::TokenAttributes;
use super::provider_config::{self, ProviderConfig};
use crate::formats::json;
use crate::formats::reference::Reference;
use crate::mutex::lock;
use crate::pull::config_file::ConfigError;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const MAX_CACHED: usize = 1000;
const MAX_CACHE_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Clone, Default)]
pub struct Providers(Arc<[Provider]>);

pub struct Provider {
    config: ProviderConfig,
    program: PathBuf,
    /// The cached credentials with their expiry. The key is the scope (an image, a registry, or
    /// empty for all images) and a string that identifies the service account.
    cache: Mutex<BTreeMap<(String, String), (Instant, Keyring)>>,
    /// Serializes runs of the plugin, so that pods that start together share one response.
    running: tokio::sync::Mutex<()>,
}

/// The service account of the pod that needs the image.
pub struct Account {
    pub uid: String,
    pub token: String,
    /// The annotations that are passed to the plugin. [`TokenAttributes::annotations`] selects
    /// them.
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    #[error("it cannot be run: {0}")]
    Run(#[from] io::Error),
    #[error("it did not finish within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("it failed ({status}): {stderr:.500}")]
    Failed { status: ExitStatus, stderr: String },
    /// The message never quotes the output, which contains passwords.
    #[error("its response is not valid: {0}")]
    Response(&'static str),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    api_version: String,
    kind: String,
    cache_key_type: String,
    cache_duration: Option<String>,
    auth: BTreeMap<String, Entry>,
}

impl Providers {
    /// Loads the providers from `config`, a file or a directory. Each provider's program is the
    /// file in `bin_dir` that has the provider's name.
    pub fn load(config: &Path, bin_dir: &Path) -> Result<Self, ConfigError> {
        let providers = provider_config::load(config, bin_dir)?
            .into_iter()
            .map(|config| Provider {
                program: bin_dir.join(&config.name),
                config,
                cache: Mutex::default(),
                running: tokio::sync::Mutex::default(),
            });
        Ok(Self(providers.collect()))
    }

    pub fn matching(&self, image: &Reference) -> Vec<&Provider> {
        let name = image.name();
        let applies = |provider: &&Provider| {
            provider
                .config
                .match_images
                .iter()
                .any(|pattern| keyring::matches(pattern, &name))
        };
        self.0.iter().filter(applies).collect()
    }
}

impl fmt::Debug for Providers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(Provider::name))
            .finish()
    }
}

impl TokenAttributes {
    /// Selects the service account's annotations that are passed to the plugin. Returns `None` if a
    /// required one is missing, in which case the plugin is not run.
    pub fn annotations(&self, all: &BTreeMap<String, String>) -> Option<BTreeMap<String, String>> {
        let mut selected = BTreeMap::new();
        for key in &self.required_service_account_annotation_keys {
            let value = all.get(key)?;
            selected.insert(key.clone(), value.clone());
        }
        for key in &self.optional_service_account_annotation_keys {
            if let Some(value) = all.get(key) {
                selected.insert(key.clone(), value.clone());
            }
        }
        Some(selected)
    }
}

impl Account {
    /// The part of a cache key that identifies this account. Service accounts never share a cached
    /// response. If `is_per_token` is set, neither do the tokens of one service account.
    fn cache_key(&self, is_per_token: bool) -> String {
        let token = is_per_token.then_some(&self.token);
        let identity = (&self.uid, &self.annotations, token);
        format!("{identity:?}")
    }
}

impl Response {
    fn has_password(&self, password: &str) -> bool {
        self.auth.values().any(|entry| entry.password == password)
    }
}

impl Provider {
    pub fn name(&self) -> &str {
        &self.config.name
    }

    pub fn token_attributes(&self) -> Option<&TokenAttributes> {
        self.config.token_attributes.as_ref()
    }

    /// Returns the credentials for `image` from the cache, or else runs the plugin and caches its
    /// response.
    pub async fn credentials(
        &self,
        image: &Reference,
        account: Option<&Account>,
    ) -> Result<Vec<Credential>, ProviderError> {
        let attributes = self.token_attributes();
        let requires_account =
            attributes.is_some_and(|attributes| attributes.require_service_account == Some(true));
        if requires_account && account.is_none() {
            return Ok(Vec::new());
        }
        let is_per_token = attributes.is_some_and(|attributes| attributes.cache_type == "Token");
        let account_key = match account {
            Some(account) => account.cache_key(is_per_token),
            None => String::new(),
        };
        if let Some(cached) = self.cached(image, &account_key) {
            return Ok(cached);
        }
        let fetch = async {
            let _guard = self.running.lock().await;
            // Another pod's run may have filled the cache during the wait for the lock.
            if let Some(cached) = self.cached(image, &account_key) {
                return Ok(cached);
            }
            let response = self.run(image, account).await?;
            // A response that is cached per service account must not contain one pod's token,
            // because other pods would get that token too.
            if !is_per_token && account.is_some_and(|account| response.has_password(&account.token))
            {
                return Err(ProviderError::Response(
                    "the service account token as the password needs the cacheType Token",
                ));
            }
            // The owner of the credentials decides which pods may use the images that they pull.
            let owner = account.map_or(Owner::Node, |account| {
                Owner::ServiceAccount(account.uid.clone())
            });
            self.accept_response(response, image, account_key, &owner)
        };
        tokio::time::timeout(TIMEOUT, fetch)
            .await
            .unwrap_or(Err(ProviderError::Timeout))
    }

    fn cached(&self, image: &Reference, account_key: &str) -> Option<Vec<Credential>> {
        let mut cache = lock(&self.cache);
        let now = Instant::now();
        cache.retain(|_, (expires, _)| *expires > now);
        let scopes = [image.name(), image.registry.clone(), String::new()];
        let (_, keyring) = scopes
            .into_iter()
            .find_map(|scope| cache.get(&(scope, account_key.to_owned())))?;
        Some(keyring.lookup(image))
    }

    /// Validates the plugin's response, caches it, and returns its credentials for `image`.
    fn accept_response(
        &self,
        response: Response,
        image: &Reference,
        account_key: String,
        owner: &Owner,
    ) -> Result<Vec<Credential>, ProviderError> {
        if response.api_version != self.config.api_version
            || response.kind != "CredentialProviderResponse"
        {
            return Err(ProviderError::Response(
                "it is not a CredentialProviderResponse of the configured apiVersion",
            ));
        }
        let scope = match &*response.cache_key_type {
            "Image" => image.name(),
            "Registry" => image.registry.clone(),
            "Global" => String::new(),
            _ => {
                return Err(ProviderError::Response(
                    "cacheKeyType must be Image, Registry or Global",
                ));
            }
        };
        let lifetime = provider_config::duration(
            response
                .cache_duration
                .as_ref()
                .unwrap_or(&self.config.default_cache_duration),
        );
        let mut keyring = Keyring::default();
        keyring
            .add(response.auth, owner)
            .map_err(|_| ProviderError::Response("an auth is not base64"))?;
        let credentials = keyring.lookup(image);
        let mut cache = lock(&self.cache);
        // A plugin may return a negative duration if the password is about to expire. `lifetime` is
        // then an error, and the response is not cached.
        if let Ok(lifetime) = lifetime
            && cache.len() < MAX_CACHED
        {
            cache.insert(
                (scope, account_key),
                (Instant::now() + lifetime.min(MAX_CACHE_DURATION), keyring),
            );
        }
        Ok(credentials)
    }

    async fn run(
        &self,
        image: &Reference,
        account: Option<&Account>,
    ) -> Result<Response, ProviderError> {
        let mut request = serde_json::json!({"apiVersion": self.config.api_version, "kind": "CredentialProviderRequest", "image": image.name()});
        if let Some(account) = account {
            request["serviceAccountToken"] = account.token.as_str().into();
            request["serviceAccountAnnotations"] = serde_json::json!(account.annotations);
        }
        let mut child = tokio::process::Command::new(&self.program)
            .args(&self.config.args)
            .envs(
                self.config
                    .env
                    .iter()
                    .map(|variable| (&variable.name, &variable.value)),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take();
        let write = async move {
            if let Some(mut stdin) = stdin {
                // A plugin need not read its request.
                let _ = stdin.write_all(format!("{request}\n").as_bytes()).await;
            }
        };
        let ((), stdout, stderr) = tokio::join!(
            write,
            read_pipe(child.stdout.take()),
            read_pipe(child.stderr.take())
        );
        let status = child.wait().await?;
        if !status.success() {
            return Err(ProviderError::Failed {
                status,
                stderr: String::from_utf8_lossy(&stderr?).trim().to_owned(),
            });
        }
        json::from_slice(&stdout?)
            .map_err(|_| ProviderError::Response("it is not JSON of the expected form"))
    }
}

async fn read_pipe(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}
