//! Reads and writes kubeconfig files with one cluster, one user and one context.
//!
//! The format, `client-go/tools/clientcmd/api/v1`, allows one server per cluster. Further servers
//! are listed in an extension, which other programs ignore and preserve.
//!
//! [`Kubeconfig::parse`] is for the files that Caravel writes, and never runs an exec plugin.
//! CLI commands read a user's own kubeconfig files with [`Files`].

mod context;
mod files;
#[cfg(test)]
mod loading_tests;

pub use files::Files;

use crate::connect::{Config, ConnectError, Credential};
use base64::Engine as _;
use serde_json::json;

/// The name of the extension that lists the cluster's other API servers, for failover.
const OTHER_SERVERS_EXTENSION: &str = "caravel.dev/servers";

#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    #[error("the kubeconfig is not readable: {0}")]
    Yaml(#[from] caravel_yaml::Error),
    #[error("the kubeconfig has no {0}")]
    Missing(&'static str),
    #[error("the kubeconfig's {0} is not base64 of PEM text")]
    Encoding(&'static str),
    #[error("the kubeconfig names the file {0}, which cannot be read: {1}")]
    File(String, std::io::Error),
    #[error("read {0}: {1}")]
    Read(String, std::io::Error),
    #[error("{0} is not a valid kubeconfig: {1}")]
    Invalid(String, caravel_yaml::Error),
    #[error("the kubeconfig has no {0} {1:?}")]
    Unknown(&'static str, String),
    #[error("the kubeconfig's token is empty or contains a control character")]
    Token,
    #[error(
        "the kubeconfig's cluster has a proxy-url, and caravel cannot use a proxy: run the command on a server, or remove proxy-url to connect directly"
    )]
    Proxy,
    #[error("{0}")]
    Loader(kube::config::KubeconfigError),
    #[error(transparent)]
    Session(#[from] ConnectError),
}

/// The contents of a kubeconfig with one context.
#[derive(Clone, Debug)]
pub struct Kubeconfig {
    pub cluster: String,
    pub user: String,
    pub server: String,
    /// The cluster's other servers, which are tried if `server` does not respond.
    pub others: Vec<String>,
    pub ca: String,
    pub credential: Credential,
    pub namespace: Option<String>,
}

impl Kubeconfig {
    /// Returns the YAML text. It contains a secret, so write it to a file with mode 0600.
    pub fn to_yaml(&self) -> Result<String, KubeconfigError> {
        Ok(caravel_yaml::to_string(&self.to_json()?))
    }

    fn to_json(&self) -> Result<serde_json::Value, KubeconfigError> {
        let user = match &self.credential {
            Credential::Certificate { cert, key } => json!({
                "client-certificate-data": encode_base64(cert.as_bytes()),
                "client-key-data": encode_base64(key.as_bytes()),
            }),
            Credential::Token(token) => json!({"token": token}),
            Credential::Anonymous => json!({}),
            // A session comes from a user's own kubeconfig, and may depend on an exec plugin.
            Credential::Session(_) => return Err(KubeconfigError::Missing("static credentials")),
        };
        let ca = encode_base64(self.ca.as_bytes());
        let mut cluster = json!({"server": self.server, "certificate-authority-data": ca});
        if !self.others.is_empty() {
            cluster["extensions"] =
                json!([{"name": OTHER_SERVERS_EXTENSION, "extension": {"urls": self.others}}]);
        }
        let mut context = json!({"cluster": self.cluster, "user": self.user});
        if let Some(namespace) = &self.namespace {
            context["namespace"] = json!(namespace);
        }
        let name = format!("{}@{}", self.user, self.cluster);
        let file = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": name,
            "clusters": [{"name": self.cluster, "cluster": cluster}],
            "contexts": [{"name": name, "context": context}],
            "users": [{"name": self.user, "user": user}],
        });
        Ok(file)
    }

    /// Returns this kubeconfig with `server` as its only address, such as a load balancer's.
    #[must_use]
    pub fn at(mut self, server: &str) -> Self {
        server.clone_into(&mut self.server);
        self.others.clear();
        self
    }

    pub fn config(&self) -> Config {
        let others = self.others.iter().filter(|other| **other != self.server);
        Config {
            servers: std::iter::once(&self.server)
                .chain(others)
                .cloned()
                .collect(),
            ca: self.ca.clone(),
            credential: self.credential.clone(),
            namespace: self.namespace.clone(),
        }
    }
}

pub(crate) fn encode_base64(bytes: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_back() {
        let written = Kubeconfig {
            cluster: "caravel".into(),
            user: "admin".into(),
            server: "https://127.0.0.1:6443".into(),
            others: vec!["https://192.0.2.2:6443".into()],
            ca: "CA".into(),
            credential: Credential::Certificate {
                cert: "CERT".into(),
                key: "KEY".into(),
            },
            namespace: None,
        };
        let text = written.to_yaml().unwrap();
        let read = Kubeconfig::parse(&text).unwrap();
        assert_eq!(read.ca, "CA");
        assert_eq!(
            read.config().servers,
            ["https://127.0.0.1:6443", "https://192.0.2.2:6443"]
        );
        assert!(
            matches!(read.credential, Credential::Certificate { cert, key } if cert == "CERT" && key == "KEY")
        );
        assert!(text.contains("certificate-authority-data: Q0E="));
        assert_eq!(written.at("https://a:1").config().servers, ["https://a:1"]);
    }

    #[test]
    fn extensions_of_other_programs_are_ignored() {
        let other_servers = |extensions: &str| {
            let text = format!(
                "{{apiVersion: v1, kind: Config, current-context: a, contexts: [{{name: a, context: {{cluster: a, user: a}}}}], \
                 users: [{{name: a, user: {{}}}}], clusters: [{{name: a, cluster: {{server: 'https://a', \
                 certificate-authority-data: Q0E=, extensions: {extensions}}}}}]}}"
            );
            Kubeconfig::parse(&text).unwrap().others
        };
        let theirs = "{name: cluster_info, extension: {provider: minikube.sigs.k8s.io}}";
        let ours = "{name: caravel.dev/servers, extension: {urls: ['https://b']}}";
        assert!(other_servers("null").is_empty());
        assert!(other_servers(&format!("[{theirs}]")).is_empty());
        assert_eq!(other_servers(&format!("[{theirs}, {ours}]")), ["https://b"]);
    }
}
