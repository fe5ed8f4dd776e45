//! The authentication settings that a server starts with. They are validated before the server
//! opens its store.

use super::config::Configuration;
use super::jwks::ALGORITHMS;
use super::validation;
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::oidc::OidcFlags;
use caravel_exporter::warnings::Warning;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use tokio::io::AsyncReadExt as _;

/// The maximum size of the `--authentication-config` file in bytes, which fits 64 issuers with
/// large CA bundles.
const MAX_FILE: u64 = 8 << 20;

/// The path of `--authentication-config`, and what was last read from it.
#[derive(Clone)]
pub(crate) struct ConfigFile {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
    /// The file that holds the last valid content, after `path` and a zero byte.
    copy: PathBuf,
}

impl ConfigFile {
    /// Keeps the current content, which must be valid, for a start that finds the file invalid.
    pub fn save_copy(&self) -> std::io::Result<()> {
        if self.is_saved() {
            return Ok(());
        }
        caravel_host::files::replace(&self.copy, self.content_of_copy(), 0o600)
    }

    /// Whether the server has already run with the current content.
    fn is_saved(&self) -> bool {
        std::fs::read(&self.copy).is_ok_and(|saved| saved == self.content_of_copy())
    }

    fn content_of_copy(&self) -> Vec<u8> {
        [&header(&self.path)[..], &self.bytes].concat()
    }
}

/// The start of the copy of `path`. It keeps the copy from standing in for another file.
fn header(path: &Path) -> Vec<u8> {
    [path.as_os_str().as_encoded_bytes(), b"\0"].concat()
}

/// The OIDC providers and the web UI's sign-in options. The default has no provider and allows
/// anonymous requests.
#[derive(Clone, Default)]
pub struct AuthenticationSettings {
    pub(crate) config: Configuration,
    pub(crate) file: Option<ConfigFile>,
    pub(crate) algorithms: Vec<&'static str>,
    /// The web UI's client secrets, by issuer.
    pub(crate) client_secrets: BTreeMap<String, String>,
    /// The scopes that the web UI requests. If empty, it requests the usual ones that the provider
    /// supports.
    pub scopes: Vec<String>,
    /// Whether the web UI sends `prompt=consent`. OIDC Core, section 11, requires this parameter
    /// with the scope `offline_access`. But the parameter locks users out of Entra ID tenants where
    /// only administrators may consent.
    pub prompt_consent: bool,
}

impl std::fmt::Debug for AuthenticationSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthenticationSettings")
            .finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum AuthenticationError {
    #[error("failed to load authentication configuration from file {0:?}: {1}")]
    Load(PathBuf, String),
    #[error("invalid authentication configuration: {0}")]
    Invalid(String),
    #[error("oidc: unsupported signing alg: {0:?}")]
    Algorithm(String),
    #[error("name the client secret's issuer, as ISSUER=FILE: {0} issuers are configured")]
    Secret(usize),
}

impl AuthenticationSettings {
    pub fn from_flags(flags: OidcFlags) -> Result<Self, AuthenticationError> {
        let supported = |name: &String| {
            let found = ALGORITHMS.into_iter().find(|known| known == name);
            found.ok_or_else(|| AuthenticationError::Algorithm(name.clone()))
        };
        let algorithms: Result<_, _> = flags.signing_algs.iter().map(supported).collect();
        Self::new(flags.into(), algorithms?, None)
    }

    /// Reads an AuthenticationConfiguration file. The server reloads the file when it changes, and
    /// keeps the last valid content in `copy`. That content is used if the file is not valid now,
    /// as it would be without a restart. The first reload then reports the file.
    pub fn from_file(path: &Path, copy: &Path) -> Result<Self, AuthenticationError> {
        let failed = |why: String| AuthenticationError::Load(path.to_owned(), why);
        let load = |bytes: Vec<u8>| {
            let config = parse(&bytes).map_err(failed)?;
            let (path, copy) = (path.to_owned(), copy.to_owned());
            Self::new(
                config,
                ALGORITHMS.into(),
                Some(ConfigFile { path, bytes, copy }),
            )
        };
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes))
            .map_err(|error| failed(error.to_string()));
        read.and_then(|_| load(bytes)).or_else(|error| {
            let saved = std::fs::read(copy).unwrap_or_default();
            let last_valid = saved.strip_prefix(&header(path)[..]);
            last_valid
                .and_then(|bytes| load(bytes.to_vec()).ok())
                .ok_or(error)
        })
    }

    /// Whether the settings come from an AuthenticationConfiguration file.
    #[must_use]
    pub fn has_file(&self) -> bool {
        self.file.is_some()
    }

    fn new(
        config: Configuration,
        algorithms: Vec<&'static str>,
        file: Option<ConfigFile>,
    ) -> Result<Self, AuthenticationError> {
        // No OIDC provider may use the issuer of service account tokens.
        validation::compile(&config, &[DEFAULT_ISSUER.to_owned()])
            .map_err(AuthenticationError::Invalid)?;
        Ok(Self {
            config,
            file,
            algorithms,
            ..Self::default()
        })
    }

    #[must_use]
    pub fn has_provider(&self, issuer: &str) -> bool {
        self.config.jwt.iter().any(|jwt| jwt.issuer.url == issuer)
    }

    /// Sets the web UI's client secret. A secret is bound to one issuer, so that a provider that is
    /// added later never receives it.
    pub fn add_client_secret(
        &mut self,
        issuer: Option<&str>,
        secret: &str,
    ) -> Result<(), AuthenticationError> {
        let issuer = match (issuer, self.config.jwt.as_slice()) {
            (Some(issuer), _) => issuer,
            (None, [only]) => &only.issuer.url,
            (None, all) => {
                let error = AuthenticationError::Secret(all.len());
                // A file that a reload has accepted must not stop the next start.
                if !self.file.as_ref().is_some_and(ConfigFile::is_saved) {
                    return Err(error);
                }
                let message = "the web UI signs in without ui-oidc-client-secret-file";
                Warning::problem(message, error.to_string()).until_restart();
                return Ok(());
            }
        };
        self.client_secrets.insert(issuer.into(), secret.into());
        Ok(())
    }
}

pub(crate) async fn read(path: &Path) -> Result<Vec<u8>, String> {
    let (file, mut bytes) = (tokio::fs::File::open(path).await, Vec::new());
    let mut file = file.map_err(|error| error.to_string())?.take(MAX_FILE + 1);
    let read = file.read_to_end(&mut bytes).await;
    read.map(|_| bytes).map_err(|error| error.to_string())
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Configuration, String> {
    if bytes.len() as u64 > MAX_FILE {
        return Err(format!("the file is larger than {MAX_FILE} bytes"));
    }
    Configuration::parse(&caravel_yaml::decode(bytes).map_err(|error| error.to_string())?)
}
