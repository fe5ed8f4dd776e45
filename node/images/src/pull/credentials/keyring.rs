//! Reads Docker's `config.json` and `.dockercfg`, and selects the logins for an image, as the kubelet does (pkg/credentialprovider).

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::formats::json;
use crate::formats::reference::Reference;

/// The most logins that are tried for one image.
const MAX_LOGINS: usize = 32;

/// A username and a password. If the username is empty, the password is an OAuth2 refresh token.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Login {
    pub username: String,
    pub password: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({})", self.username)
    }
}

impl Login {
    /// Decodes the base64 of `USERNAME:PASSWORD`, which may contain line breaks and lack its
    /// padding.
    pub fn decode(auth: &str) -> Option<Self> {
        let lenient = GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::Indifferent)
            .with_decode_allow_trailing_bits(true);
        let joined: String = auth.split_ascii_whitespace().collect();
        let decoded = GeneralPurpose::new(&base64::alphabet::STANDARD, lenient)
            .decode(joined)
            .ok()?;
        let (username, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
        Some(Self {
            username: username.to_owned(),
            password: password.to_owned(),
        })
    }
}

/// The owner of a login, which decides who may use the images that it pulls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The node itself, and so every pod on it.
    Node,
    /// An image pull Secret, by UID.
    Secret(String),
    /// A ServiceAccount, by UID.
    ServiceAccount(String),
    /// A CRI client, such as `crictl`. A pod may use an image that this client pulled if the pod
    /// has the same login.
    Caller,
}

/// A login that applies to one image.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Credential {
    pub(crate) login: Login,
    owner: Owner,
}

impl Credential {
    /// A login that came with a CRI request.
    pub fn from_cri_request(username: &str, password: &str) -> Self {
        let login = Login {
            username: username.to_owned(),
            password: password.to_owned(),
        };
        let owner = Owner::Caller;
        Self { login, owner }
    }

    /// As [`Self::from_cri_request`], from base64 of `USERNAME:PASSWORD`.
    pub fn from_cri_auth(auth: &str) -> Option<Self> {
        Login::decode(auth).map(|login| Self::from_cri_request(&login.username, &login.password))
    }

    /// Returns strings that identify this credential without revealing the password. A pull records
    /// them with the image. A later pod may use the image if it has one of the same strings: that
    /// is, the same Secret (even if rotated), ServiceAccount or login.
    ///
    /// The node's credentials return none, so every pod may use the images that they pull.
    pub(crate) fn proofs(&self) -> Vec<String> {
        let login = || {
            let Login { username, password } = &self.login;
            let hash = Sha256::digest(format!("{}:{username}:{password}", username.len()));
            format!("login:{}", hex::encode(hash))
        };
        match &self.owner {
            Owner::Node => Vec::new(),
            Owner::ServiceAccount(uid) => vec![format!("serviceaccount:{uid}")],
            Owner::Secret(uid) => vec![format!("secret:{uid}"), login()],
            Owner::Caller => vec![login()],
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// The message omits serde's error, which may quote a password.
    #[error("it is not a valid Docker configuration")]
    Json(#[source] serde_json::Error),
    #[error("the auth of {0:.100} is not base64 of USERNAME:PASSWORD")]
    Auth(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    username: String,
    pub password: String,
    auth: String,
}

#[derive(Deserialize)]
struct ConfigJson {
    #[serde(default)]
    auths: BTreeMap<String, Entry>,
}

/// Logins by location: a host, which may have globs, and a path.
#[derive(Clone, Default)]
pub struct Keyring(BTreeMap<String, Vec<Credential>>);

impl Keyring {
    /// Adds the logins of a `config.json`. An invalid entry is an error, but the others are still
    /// added.
    pub fn add_config_json(&mut self, bytes: &[u8], owner: &Owner) -> Result<(), KeyringError> {
        self.add(
            json::from_slice::<ConfigJson>(bytes)
                .map_err(KeyringError::Json)?
                .auths,
            owner,
        )
    }

    /// As [`Self::add_config_json`], for the older format.
    pub fn add_dockercfg(&mut self, bytes: &[u8], owner: &Owner) -> Result<(), KeyringError> {
        self.add(json::from_slice(bytes).map_err(KeyringError::Json)?, owner)
    }

    /// Loads the node's own logins from the first of `files` that can be read and parsed. This does
    /// blocking I/O.
    pub fn of_node(files: &[PathBuf]) -> Self {
        let mut keyring = Self::default();
        for path in files {
            let Ok(bytes) = std::fs::read(path) else {
                continue;
            };
            let add = if path.ends_with(".dockercfg") {
                Self::add_dockercfg
            } else {
                Self::add_config_json
            };
            let added = add(&mut keyring, &bytes, &Owner::Node);
            if let Err(error) = &added {
                tracing::warn!(path = %path.display(), %error, "registry logins ignored");
            }
            // A file with one invalid entry still counts as parsed.
            if !matches!(added, Err(KeyringError::Json(_))) {
                break;
            }
        }
        keyring
    }

    pub(super) fn add(
        &mut self,
        entries: BTreeMap<String, Entry>,
        owner: &Owner,
    ) -> Result<(), KeyringError> {
        let mut result = Ok(());
        for (key, entry) in entries {
            let decoded = Login::decode(&entry.auth);
            if decoded.is_none() && !entry.auth.is_empty() {
                result = Err(KeyringError::Auth(key.clone()));
            }
            // If an entry has both forms, both are tried: the kubelet prefers `auth`, and Caravel
            // 0.3 preferred `username` and `password`.
            let plain = Login {
                username: entry.username,
                password: entry.password,
            };
            // Beside a valid `auth`, a username without a password is not a login of its own.
            let tries_plain = decoded.is_none() || !plain.password.is_empty();
            let logins = [decoded, tries_plain.then_some(plain)];
            let credentials = self.0.entry(location(&key)).or_default();
            for login in logins.into_iter().flatten() {
                if login != Login::default() {
                    let owner = owner.clone();
                    credentials.push(Credential { login, owner });
                }
            }
        }
        result
    }

    /// Returns the credentials for `image`, most specific location first.
    pub fn lookup(&self, image: &Reference) -> Vec<Credential> {
        let name = image.name();
        let found = self.select(|location, _| matches(location, &name));
        if !found.is_empty() {
            return found;
        }
        // No location matches, so fall back to two looser rules.
        self.select(|location, credential| {
            let (host, path) = split(location);
            // A login for one of Docker Hub's other host names applies to `docker.io`.
            let is_hub = image.registry == "docker.io"
                && matches!(host, "index.docker.io" | "registry-1.docker.io");
            // A Secret's login applies to its whole host. Caravel 0.3 ignored the path in a
            // Secret's location, and existing Secrets rely on that.
            let is_secret = matches!(credential.owner, Owner::Secret(_));
            let covers_whole_host = path.is_empty() || is_secret;
            (is_hub && covers_whole_host) || (is_secret && matches(host, &name))
        })
    }

    fn select(&self, applies: impl Fn(&str, &Credential) -> bool) -> Vec<Credential> {
        let mut found = Vec::new();
        // In reverse order, `a.io/team` comes before the less specific `a.io`.
        for (location, credentials) in self.0.iter().rev() {
            for credential in credentials {
                if found.len() < MAX_LOGINS
                    && applies(location, credential)
                    && !found.contains(credential)
                {
                    found.push(credential.clone());
                }
            }
        }
        found
    }
}

/// Strips the scheme from a key, and the API version that old clients wrote before the path. For
/// example, `https://a.io/v2/team` becomes `a.io/team`.
fn location(key: &str) -> String {
    let bare = key
        .strip_prefix("https://")
        .or(key.strip_prefix("http://"))
        .unwrap_or(key);
    let (host, path) = split(bare);
    let path = if path.starts_with("/v1/") || path.starts_with("/v2/") {
        &path["/v1".len()..]
    } else {
        path
    };
    format!("{host}{}", if path == "/" { "" } else { path })
}

/// Splits `a.io/team` into the host `a.io` and the path `/team`.
fn split(location: &str) -> (&str, &str) {
    location.split_at(location.find('/').unwrap_or(location.len()))
}

/// Whether `image` matches: each label of the pattern's host is a glob, the ports must be equal,
/// and the pattern's path must be a prefix. For example, `*.io/team` matches `a.io/team/app`, but
/// not `a.b.io/team/app`.
pub(super) fn matches(pattern: &str, image: &str) -> bool {
    fn split_port(host: &str) -> (&str, &str) {
        host.rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .unwrap_or((host, ""))
    }
    let (pattern_host, pattern_path) = split(pattern);
    let (image_host, image_path) = split(image);
    let (globs, pattern_port) = split_port(pattern_host);
    let (labels, image_port) = split_port(image_host);
    pattern_port == image_port
        && image_path.starts_with(pattern_path)
        && globs.split('.').count() == labels.split('.').count()
        && globs
            .split('.')
            .zip(labels.split('.'))
            .all(|(glob, label)| glob_matches(glob, label))
}

/// Whether `label` matches a glob of the form `PREFIX*MIDDLE*SUFFIX`, where `MIDDLE` may contain
/// further stars.
fn glob_matches(glob: &str, label: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else {
        return glob == label;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = label
        .strip_prefix(prefix)
        .and_then(|label| label.strip_suffix(suffix));
    let Some(mut unmatched) = inner else {
        return false;
    };
    // Find the parts of `middle` one after another, each in the text after the previous one.
    for part in middle.split('*') {
        match unmatched.split_once(part) {
            Some((_, after)) => unmatched = after,
            None => return false,
        }
    }
    true
}
