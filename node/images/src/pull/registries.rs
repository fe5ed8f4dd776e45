//! Reads `registries.yaml`, which gives the endpoints to try for a registry, with their TLS
//! settings and credentials.
//!
//! The format and its meaning are the same as in k3s (pkg/agent/containerd/config.go). Plain HTTP
//! is used only for an endpoint that begins with `http://`, or that is on loopback.

mod file;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::pull::config_file::{self, ConfigError};
use crate::pull::credentials::Login;
use file::{Address, File, RegistryConfig};

/// The copy of the last valid file, below the data directory. It is empty if there was no file.
const LAST_VALID: &str = "image-store/last-registries.yaml";
const DOCKER_HUB: &str = "registry-1.docker.io";

#[derive(Clone, Debug, Default)]
pub struct Registries(File);

/// A URL from which to pull, with its TLS settings and login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub host: String,
    plain_http: bool,
    /// The path of the registry's API, usually `/v2`.
    path: String,
    /// Whether the host differs from the image's registry.
    pub is_mirror: bool,
    /// The rules that rewrite a repository's name, each a regular expression and its replacement.
    rewrite: BTreeMap<String, String>,
    pub tls: TlsFiles,
    pub login: Option<Login>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub ca: Option<PathBuf>,
    pub cert_and_key: Vec<PathBuf>,
    pub skip_verify: bool,
}

impl Registries {
    /// Loads the file. A missing file is an empty configuration.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        match config_file::load(path) {
            Err(ConfigError::Read { source, .. })
                if source.kind() == std::io::ErrorKind::NotFound =>
            {
                Ok(Self::default())
            }
            loaded => loaded.map(Self),
        }
    }

    /// As [`Self::load`], and keeps a copy of the valid file in the node's data directory.
    pub fn load_and_keep(path: &Path, data_dir: &Path) -> Result<Self, ConfigError> {
        let copy = data_dir.join(LAST_VALID);
        // The text is validated and copied from one read, because the file may be changing.
        let text = match caravel_yaml::read_file(path) {
            Ok(text) => text,
            Err(source) if source.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(source) => {
                return Err(ConfigError::Read {
                    path: path.to_owned(),
                    source,
                });
            }
        };
        let file = match text.as_str() {
            "" => File::default(),
            text => config_file::parse(text).map_err(|problems| ConfigError::Invalid {
                path: path.to_owned(),
                problems,
            })?,
        };
        if std::fs::read_to_string(&copy).ok().as_ref() != Some(&text)
            && let Err(error) = caravel_host::files::replace(&copy, text, 0o600)
        {
            tracing::warn!(path = %copy.display(), %error, "no copy of the registries kept");
        }
        Ok(Self(file))
    }

    /// As [`Self::load`], but an invalid or unreadable file yields the last valid one, if
    /// [`Self::load_and_keep`] has kept one.
    pub fn load_or_last_valid(path: &Path, data_dir: &Path) -> Result<Self, ConfigError> {
        Self::load(path).or_else(|error| {
            let copy = config_file::load(&data_dir.join(LAST_VALID));
            copy.map(Self).map_err(|_| error)
        })
    }

    /// Lists the configured certificate and key files that do not exist.
    pub fn missing_files(&self) -> Vec<PathBuf> {
        let files = self.0.configs.values().filter_map(tls_files);
        let paths = files.flat_map(|files| files.ca.into_iter().chain(files.cert_and_key));
        paths.filter(|path| !path.exists()).collect()
    }

    /// The endpoints to try for `registry`, in order: its mirrors, then the registry itself. With
    /// `disable_default`, the registry itself is left out if it has mirrors.
    pub(crate) fn endpoints(&self, registry: &str, disable_default: bool) -> Vec<Endpoint> {
        let mut endpoints = self.mirror_endpoints(registry);
        // Add the registry itself, unless it is disabled or is listed among its own mirrors.
        let default_endpoint = self.https_endpoint(registry, registry);
        let is_listed = endpoints.iter().any(|listed| {
            !listed.is_mirror && listed.path == default_endpoint.path && listed.rewrite.is_empty()
        });
        let is_disabled = disable_default && !endpoints.is_empty();
        if is_listed || is_disabled {
            return endpoints;
        }
        let has_tls_files =
            default_endpoint.tls.ca.is_some() || !default_endpoint.tls.cert_and_key.is_empty();
        if !is_loopback(registry) || has_tls_files {
            endpoints.push(default_endpoint);
            return endpoints;
        }
        // As with containerd, a registry on loopback without TLS files is tried twice: with
        // HTTP, and with HTTPS that accepts any certificate.
        let tls = TlsFiles {
            skip_verify: true,
            ..TlsFiles::default()
        };
        let is_http_first = prefers_http(registry);
        endpoints.extend([is_http_first, !is_http_first].map(|plain_http| Endpoint {
            plain_http,
            tls: tls.clone(),
            ..default_endpoint.clone()
        }));
        endpoints
    }

    /// The endpoints that the section `mirrors` lists for `registry`.
    fn mirror_endpoints(&self, registry: &str) -> Vec<Endpoint> {
        let Some(mirror) = entries(&self.0.mirrors, registry).into_iter().next() else {
            return Vec::new();
        };
        let mut endpoints = Vec::new();
        for url in &mirror.endpoint {
            let Ok(address) = Address::parse(url) else {
                continue;
            };
            let base = Endpoint {
                rewrite: mirror.rewrite.clone(),
                ..self.https_endpoint(registry, &address.host)
            };
            endpoints.extend(interpretations(&address, &base));
        }
        endpoints
    }

    /// Builds the HTTPS endpoint at `host` for the images of `registry`, with `host`'s settings.
    fn https_endpoint(&self, registry: &str, host: &str) -> Endpoint {
        let configs = entries(&self.0.configs, host);
        let login = configs
            .iter()
            .find_map(|config| config.auth.as_ref()?.login());
        Endpoint {
            host: if host == "docker.io" {
                DOCKER_HUB
            } else {
                host
            }
            .to_owned(),
            plain_http: false,
            path: "/v2".into(),
            is_mirror: canonical(host) != canonical(registry),
            rewrite: BTreeMap::new(),
            tls: configs.into_iter().find_map(tls_files).unwrap_or_default(),
            login: login.or_else(|| {
                entries(&self.0.auths, host)
                    .into_iter()
                    .find_map(|auth| auth.login())
            }),
        }
    }
}

/// Returns the endpoints that a mirror's address may mean, likeliest first. There can be several,
/// because the address may omit its scheme, and its path may or may not include `/v2`.
///
/// ```text
/// https://m/proxy   ->  https://m/proxy/v2, https://m/proxy
/// 127.0.0.1:5000    ->  http://127.0.0.1:5000/v2, https://127.0.0.1:5000/v2
/// ```
fn interpretations(address: &Address, base: &Endpoint) -> Vec<Endpoint> {
    // These are the values of `plain_http`.
    const HTTP: bool = true;
    const HTTPS: bool = false;
    let schemes = match address.plain_http {
        Some(plain_http) => vec![plain_http],
        None if !prefers_http(&address.host) => vec![HTTPS],
        // On loopback with a port other than 443, both are tried. HTTPS comes first only if the
        // host has TLS settings.
        None if base.tls == TlsFiles::default() => vec![HTTP, HTTPS],
        None => vec![HTTPS, HTTP],
    };
    // k3s uses a mirror's path unchanged, whereas Caravel 0.3 appended `/v2`, so both are tried.
    let has_version = address.path.split('/').any(|part| part == "v2");
    let mut paths = Vec::new();
    if !has_version {
        paths.push(format!("{}/v2", address.path));
    }
    if !address.path.is_empty() {
        paths.push(address.path.clone());
    }
    let mut endpoints = Vec::new();
    for plain_http in schemes {
        endpoints.extend(paths.iter().map(|path| Endpoint {
            plain_http,
            path: path.clone(),
            ..base.clone()
        }));
    }
    endpoints
}

fn tls_files(config: &RegistryConfig) -> Option<TlsFiles> {
    let tls = config.tls.as_ref()?;
    let path = |text: &String| (!text.is_empty()).then(|| PathBuf::from(text));
    Some(TlsFiles {
        ca: path(&tls.ca_file),
        cert_and_key: [&tls.cert_file, &tls.key_file]
            .into_iter()
            .filter_map(path)
            .collect(),
        skip_verify: tls.insecure_skip_verify,
    })
}

/// Returns the entries for `host` in one section of the file. The exact match comes first, and then
/// other spellings of the same host. If nothing matches, returns the entry for `*`.
fn entries<'a, T>(section: &'a BTreeMap<String, T>, host: &str) -> Vec<&'a T> {
    let is_alias = |key: &str| {
        Address::parse(key).is_ok_and(|address| canonical(&address.host) == canonical(host))
    };
    let aliases = section
        .iter()
        .filter(|(key, _)| is_alias(key))
        .map(|(_, entry)| entry);
    let found: Vec<&T> = section.get(host).into_iter().chain(aliases).collect();
    if found.is_empty() {
        Vec::from_iter(section.get("*"))
    } else {
        found
    }
}

fn canonical(host: &str) -> &str {
    match host.strip_suffix(":443").unwrap_or(host) {
        "docker.io" | "index.docker.io" => DOCKER_HUB,
        other => other,
    }
}

fn split_port(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    }
}

fn is_loopback(host: &str) -> bool {
    let name = split_port(host).0.trim_matches(['[', ']']);
    name == "localhost"
        || name
            .parse::<std::net::IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

/// Whether `host` is on loopback, and has an explicit port other than 443.
fn prefers_http(host: &str) -> bool {
    is_loopback(host) && split_port(host).1.is_some_and(|port| port != "443")
}

impl Endpoint {
    pub fn url(&self) -> String {
        let scheme = if self.plain_http { "http" } else { "https" };
        format!("{scheme}://{}{}", self.host, self.path)
    }

    /// Returns the repository's name on this endpoint, after the first rewrite rule that matches.
    pub fn repository(&self, name: &str) -> String {
        let rewritten = self.rewrite.iter().find_map(|(pattern, to)| {
            let pattern = regex::Regex::new(pattern)
                .ok()
                .filter(|pattern| pattern.is_match(name))?;
            Some(pattern.replace_all(name, to).into_owned())
        });
        rewritten.unwrap_or_else(|| name.to_owned())
    }
}

#[cfg(test)]
impl Registries {
    pub(crate) fn parse(text: &str) -> Result<Self, Vec<String>> {
        config_file::parse(text).map(Self)
    }
}

#[cfg(test)]
mod tests;
