//! Resolves the current context of a kubeconfig into servers and credentials.
//!
//! *Static credentials* are a client certificate or a token that the kubeconfig contains or names.
//! A context is resolved in up to three steps:
//!
//! 1. `Context::current` finds the context's cluster and user.
//! 2. `without_plugins` reads the CA and the static credentials. [`Kubeconfig::parse`] stops here.
//! 3. `with_plugins` passes that result through the loader of the `kube` crate (`into_config`), and
//!    builds a `Session`, which holds the TLS settings and runs the exec plugin.
//!
//! Where `kube` differs from client-go, this follows client-go: base64 may contain line breaks, a
//! token file is trimmed and takes precedence over `token`, and static credentials take precedence
//! over an exec plugin.

use super::{Kubeconfig, KubeconfigError, OTHER_SERVERS_EXTENSION, encode_base64};
use crate::connect::{self, Credential};
use crate::error::parse_url;
use crate::session::Session;
use base64::Engine as _;
use kube::config::{self, AuthInfo, Cluster, NamedAuthInfo, NamedCluster, NamedContext};
use secrecy::ExposeSecret as _;
use std::sync::Arc;

impl Kubeconfig {
    /// Parses a kubeconfig file, and resolves its current context without running any plugin.
    pub fn parse(text: &str) -> Result<Self, KubeconfigError> {
        let kubeconfig = Context::current(&caravel_yaml::from_str(text)?)?.without_plugins()?;
        if kubeconfig.ca.is_empty() {
            return Err(KubeconfigError::Missing("certificate authority"));
        }
        Ok(kubeconfig)
    }
}

/// A kubeconfig's context, with the cluster and the user that it names.
pub(super) struct Context {
    names: config::Context,
    pub cluster: Cluster,
    pub user: AuthInfo,
}

impl Context {
    pub fn current(file: &config::Kubeconfig) -> Result<Self, KubeconfigError> {
        let unknown = |what, name: &str| KubeconfigError::Unknown(what, name.to_owned());
        let name = file.current_context.as_deref();
        let name = name.ok_or(KubeconfigError::Missing("current context"))?;
        let names = file
            .contexts
            .iter()
            .find(|entry| entry.name == name)
            .and_then(|entry| entry.context.clone())
            .ok_or_else(|| unknown("context", name))?;
        let cluster = file
            .clusters
            .iter()
            .find(|entry| entry.name == names.cluster)
            .and_then(|entry| entry.cluster.clone())
            .ok_or_else(|| unknown("cluster", &names.cluster))?;
        let user = match names.user.as_deref() {
            None | Some("") => None,
            Some(name) => {
                let entry = file.auth_infos.iter().find(|entry| entry.name == name);
                entry
                    .ok_or_else(|| unknown("user", name))?
                    .auth_info
                    .clone()
            }
        };
        Ok(Self {
            names,
            cluster,
            user: user.unwrap_or_default(),
        })
    }

    /// Resolves the context with only its static credentials. The CA is empty if the cluster has
    /// none.
    pub fn without_plugins(&self) -> Result<Kubeconfig, KubeconfigError> {
        let Self { names, cluster, .. } = self;
        let extensions = cluster.extensions.iter().flatten();
        let others = extensions
            .filter(|extension| extension.name == OTHER_SERVERS_EXTENSION)
            .filter_map(|extension| {
                serde_json::from_value(extension.extension["urls"].clone()).ok()
            })
            .flat_map(|urls: Vec<String>| urls);
        let ca = pem(
            cluster.certificate_authority_data.as_deref(),
            cluster.certificate_authority.as_deref(),
            "certificate authority",
        )?;
        Ok(Kubeconfig {
            cluster: names.cluster.clone(),
            user: names.user.clone().unwrap_or_default(),
            server: cluster
                .server
                .clone()
                .ok_or(KubeconfigError::Missing("server"))?,
            others: others.collect(),
            ca: ca.unwrap_or_default(),
            credential: static_credential(&self.user)?,
            namespace: names.namespace.clone().filter(|name| !name.is_empty()),
        })
    }

    /// Resolves the context with any kind of credentials. If the user has an exec plugin, this
    /// blocks while the plugin runs.
    pub fn with_plugins(self) -> Result<Kubeconfig, KubeconfigError> {
        connect::install_crypto();
        let mut kubeconfig = self.without_plugins()?;
        if let Some(field) = missing_certificate_or_key(&self.user) {
            tracing::warn!(
                "the kubeconfig's user has no {field}, so no client certificate of the kubeconfig is sent"
            );
        }
        let mut session = Session::new(self.into_config(&kubeconfig)?)?;
        session.certificate = kubeconfig.credential.certificate().map(str::to_owned);
        kubeconfig.credential = Credential::Session(Arc::new(session));
        // kubectl takes a URL without a port to mean 443, and the rest of Caravel takes it to mean
        // 6443. So the port is made explicit.
        let url = parse_url(&kubeconfig.server)?;
        if let (Some("https"), Some(host), None) = (url.scheme_str(), url.host(), url.port()) {
            kubeconfig.server = format!("https://{host}:443{}", url.path().trim_end_matches('/'));
        }
        Ok(kubeconfig)
    }

    /// Passes the context to `kube`'s loader, with the CA and the static credentials of `resolved`.
    fn into_config(self, resolved: &Kubeconfig) -> Result<kube::Config, KubeconfigError> {
        let Self {
            mut cluster, user, ..
        } = self;
        let mut auth = AuthInfo {
            impersonate: user.impersonate.filter(|name| !name.is_empty()),
            impersonate_uid: user.impersonate_uid.filter(|uid| !uid.is_empty()),
            impersonate_groups: user.impersonate_groups,
            impersonate_user_extra: user.impersonate_user_extra,
            ..AuthInfo::default()
        };
        match &resolved.credential {
            Credential::Certificate { cert, key } => {
                auth.client_certificate_data = Some(encode_base64(cert.as_bytes()));
                auth.client_key_data = Some(encode_base64(key.as_bytes()).into());
            }
            Credential::Token(token) => auth.token = Some(token.clone().into()),
            // The loader sees a plugin only if there are no static credentials.
            _ => (auth.exec, auth.auth_provider) = (user.exec, user.auth_provider),
        }
        let has_ca = !resolved.ca.is_empty();
        // The CA has been read already, so the loader gets it inline and not as a path.
        cluster.certificate_authority = None;
        cluster.certificate_authority_data = has_ca.then(|| encode_base64(resolved.ca.as_bytes()));
        // With a CA, the server is always verified.
        if has_ca {
            cluster.insecure_skip_tls_verify = None;
        }
        if cluster.tls_server_name.as_deref() == Some("") {
            cluster.tls_server_name = None;
        }
        // No proxy is ever used. But if `proxy_url` is unset, kube's loader reads HTTPS_PROXY, and
        // fails if it cannot parse the value. So the loader gets a placeholder.
        let proxy_url = cluster.proxy_url.replace("/".to_owned());
        let mut config = kube::Config::try_from(single_context(cluster, auth))
            .map_err(KubeconfigError::Loader)?;
        // An exec plugin is told about the cluster, and must see the original `proxy_url`.
        if let Some(exec) = &mut config.auth_info.exec
            && let Some(cluster) = &mut exec.cluster
        {
            cluster.proxy_url = proxy_url;
        }
        config.headers.push(connect::user_agent());
        Ok(config)
    }
}

/// A kubeconfig with one context, in which every name is empty.
fn single_context(cluster: Cluster, user: AuthInfo) -> config::Kubeconfig {
    let context = config::Context {
        user: Some(String::new()),
        ..Default::default()
    };
    config::Kubeconfig {
        current_context: Some(String::new()),
        contexts: vec![NamedContext {
            context: Some(context),
            ..Default::default()
        }],
        clusters: vec![NamedCluster {
            cluster: Some(cluster),
            ..Default::default()
        }],
        auth_infos: vec![NamedAuthInfo {
            auth_info: Some(user),
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// The missing field, if the user has only one of a client certificate and its key.
pub(super) fn missing_certificate_or_key(user: &AuthInfo) -> Option<&'static str> {
    let is_set = |fields: [Option<&str>; 2]| fields.iter().flatten().any(|text| !text.is_empty());
    let key = user.client_key_data.as_ref().map(|key| key.expose_secret());
    let has_key = is_set([key, user.client_key.as_deref()]);
    let has_cert = is_set([
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
    ]);
    match (has_cert, has_key) {
        (true, false) => Some("client-key"),
        (false, true) => Some("client-certificate"),
        _ => None,
    }
}

/// Returns the first of these that the user has: a client certificate with its key, a readable
/// token file, or an inline token.
fn static_credential(user: &AuthInfo) -> Result<Credential, KubeconfigError> {
    let cert = pem(
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
        "client certificate",
    )?;
    let key = user.client_key_data.as_ref().map(|key| key.expose_secret());
    let key = pem(key, user.client_key.as_deref(), "client key")?;
    if let (Some(cert), Some(key)) = (cert, key) {
        return Ok(Credential::Certificate { cert, key });
    }
    let inline = user.token.as_ref().map(|token| token.expose_secret());
    let token = match (user.token_file.as_deref().map(read), inline) {
        (Some(Ok(token)), _) => token,
        (_, Some(token)) if !token.is_empty() => token.to_owned(),
        // An unreadable token file is an error only if there is no inline token.
        (Some(Err(error)), _) => return Err(error),
        (None, _) => return Ok(Credential::Anonymous),
    };
    let token = token.trim();
    if token.is_empty() || token.contains(char::is_control) {
        return Err(KubeconfigError::Token);
    }
    Ok(Credential::Token(token.to_owned()))
}

/// Returns the PEM text from the base64 `data`, or else from the file at `path`. `what` names the
/// value in errors.
fn pem(
    data: Option<&str>,
    path: Option<&str>,
    what: &'static str,
) -> Result<Option<String>, KubeconfigError> {
    let text = match (data.filter(|data| !data.is_empty()), path) {
        (Some(data), _) => base64::engine::general_purpose::STANDARD
            .decode(data.split_ascii_whitespace().collect::<String>())
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or(KubeconfigError::Encoding(what))?,
        (None, Some(path)) => read(path)?,
        (None, None) => return Ok(None),
    };
    // Reject an empty file. An empty CA would otherwise count as unset, and the system's CAs would
    // be trusted.
    if text.is_empty() {
        return Err(KubeconfigError::Missing(what));
    }
    Ok(Some(text))
}

fn read(path: &str) -> Result<String, KubeconfigError> {
    caravel_yaml::read_file(path).map_err(|error| KubeconfigError::File(path.to_owned(), error))
}
