//! Loads a node's identity (its certificates and the cluster's settings) from its data directory.
//! At the first start, the node uses its join token to request the identity from a server.

use crate::pinned_cluster;
use crate::service_credentials::{ServiceCredentials, ServiceKeys};
use anyhow::Context as _;
use caravel_auth::certificate;
use caravel_auth::join::JoinToken;
use caravel_client::{JoinError, JoinTarget, join};
use caravel_rpc::cluster::v1::{ClusterConfig, SignNodeRequest};
use serde::{Deserialize, Serialize};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const FILE: &str = "identity.json";
const RETRY_DELAY: Duration = Duration::from_secs(1);
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The identity that a node receives when it joins: its certificates, keys and CA in PEM, the
/// cluster's network settings, and the servers' URLs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    pub node: String,
    pub client_cert: String,
    pub client_key: String,
    pub server_cert: String,
    pub server_key: String,
    pub ca: String,
    pub cluster_cidr: String,
    pub service_cidr: String,
    pub dns_ip: String,
    pub domain: String,
    /// The network settings that the node inherits from the servers, as `NAME=VALUE` pairs
    /// separated by spaces.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub network: String,
    pub servers: Vec<String>,
    /// The credentials of the DNS server and the Ingress proxy. They are absent until every server
    /// runs a release that supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<ServiceCredentials>,
    /// The Caravel version that the node ran when it joined. Versions up to 0.5.0 did not record
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
}

/// The inputs of a node's first join.
pub struct Joining<'a> {
    pub node: &'a str,
    pub addresses: Vec<IpAddr>,
    pub servers: &'a [String],
    pub token: Option<JoinToken>,
}

/// Returns the path of the file that stores a node's [`Identity`].
pub fn identity_file(node_data_dir: &Path) -> PathBuf {
    directory(node_data_dir).join(FILE)
}

/// Returns the directory of the identity file.
pub fn directory(node_data_dir: &Path) -> PathBuf {
    node_data_dir.join("tls")
}

/// The identity in `dir`, if the node has joined.
pub fn stored(dir: &Path) -> anyhow::Result<Option<Identity>> {
    let file = dir.join(FILE);
    match fs::read(&file) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(|| {
            format!(
                "{} is damaged; remove it, and join again with a token",
                file.display()
            )
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", file.display())),
    }
}

/// Loads the identity from `dir`, or joins the cluster and stores a new one. Retries for as long as
/// no server responds.
pub async fn identity(dir: &Path, joining: Joining<'_>) -> anyhow::Result<Identity> {
    if let Some(identity) = stored(dir)? {
        return Ok(identity);
    }
    let identity = first_join(dir, joining).await?;
    save_identity(dir, &identity)?;
    Ok(identity)
}

/// Writes `identity` to its file in `dir`, readable only by its owner.
pub fn save_identity(dir: &Path, identity: &Identity) -> anyhow::Result<()> {
    let file = dir.join(FILE);
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    caravel_host::files::replace(&file, serde_json::to_vec_pretty(identity)?, 0o600)
        .with_context(|| format!("write {}", file.display()))
}

/// Fails for a name that no Node can have.
pub fn check_name(name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        caravel_api::names::dns_subdomain(name).is_empty(),
        "{name:?} is not a valid node name: set --node-name to a name of letters, digits, '-' and '.', such as rack1-box"
    );
    Ok(())
}

async fn first_join(dir: &Path, joining: Joining<'_>) -> anyhow::Result<Identity> {
    check_name(joining.node)?;
    anyhow::ensure!(
        !joining.servers.is_empty(),
        "this node has not joined yet: pass --server https://ADDRESS:6443 and --token"
    );
    let mut token = joining.token.context("this node has not joined yet: pass the --token that `caravel token create` prints on a server")?;
    let mut logged: Option<Instant> = None;
    // A token normally includes the hash of the cluster's CA. If the token is only a shared secret,
    // request the hash from a server.
    while token.ca_hash.is_empty() {
        match caravel_client::join::ca_hash(joining.servers, &token.secret).await {
            Ok(hash) => token.ca_hash = hash,
            Err(error) => wait_to_retry(error, &mut logged).await?,
        }
    }
    let (client_key, client_csr) = certificate::signing_request(joining.node)?;
    let (server_key, server_csr) = certificate::signing_request(joining.node)?;
    let mut request = SignNodeRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        node_name: joining.node.to_owned(),
        client_csr,
        server_csr,
        addresses: joining.addresses.iter().map(IpAddr::to_string).collect(),
        // Request certificates that are valid from 1970, so that a clock that is behind
        // accepts them.
        backdate: true,
        ..SignNodeRequest::default()
    };
    // Add the signing requests of the DNS server and the Ingress proxy.
    let service_keys = ServiceKeys::generate_for(&mut request)?;
    let target = JoinTarget {
        servers: joining.servers.to_vec(),
        // The fence tracks which cluster the node belongs to, so that the node refuses servers that
        // predate a restore or reset of that cluster.
        fence: pinned_cluster::fence(dir, std::slice::from_ref(&token.ca_hash)),
        ca_hash: token.ca_hash,
    };
    let response = loop {
        if let Some(address) = joining.addresses.first() {
            request.address_is_local = crate::address::is_local(*address).await;
        }
        match join(&target, request.clone()).await {
            Ok(response) => break response,
            Err(error) => wait_to_retry(error, &mut logged).await?,
        }
    };
    // Store the ID of the cluster that the node has joined.
    pinned_cluster::pin(dir, &target.fence, &response.ca_certificates)
        .await
        .with_context(|| format!("write the cluster's ID to {}", dir.display()))?;
    tracing::info!(node = joining.node, "joined the cluster");
    let services = service_keys.signed(&response);
    let ClusterConfig {
        cluster_cidr,
        service_cidr,
        dns_ip,
        domain,
        network,
        servers,
        ..
    } = response
        .cluster
        .context("the server's response lacks the cluster's settings")?;
    Ok(Identity {
        node: joining.node.to_owned(),
        client_cert: response.client_certificate,
        client_key,
        server_cert: response.server_certificate,
        server_key,
        ca: response.ca_certificates,
        cluster_cidr,
        service_cidr,
        dns_ip,
        domain,
        network: network.unwrap_or_default(),
        servers,
        services,
        created_by: Some(env!("CARGO_PKG_VERSION").to_owned()),
    })
}

/// If `error` is temporary, waits for the next attempt. Otherwise returns the error. `logged` is
/// the time at which an error was last logged.
async fn wait_to_retry(error: JoinError, logged: &mut Option<Instant>) -> anyhow::Result<()> {
    if !error.is_temporary() {
        return Err(error).context("join the cluster");
    }
    if logged.is_none_or(|at| at.elapsed() > LOG_PERIOD) {
        *logged = Some(Instant::now());
        tracing::warn!("cannot join yet: {error}: {}", error.remedy());
    }
    tokio::time::sleep(RETRY_DELAY).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_identity_keeps_its_caravel_version_and_network_settings() {
        let stored = include_str!("../../../tests/upgrade/node-identity/identity-created-by.json");
        let json: serde_json::Value = serde_json::from_str(stored).unwrap();
        let identity: Identity = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_value(&identity).unwrap(), json);
    }

    #[test]
    fn stored_identities_parse_with_and_without_service_credentials() {
        let stored = include_str!("../../../tests/upgrade/node-identity/identity.json");
        let mut json: serde_json::Value = serde_json::from_str(stored).unwrap();
        let identity: Identity = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_value(&identity).unwrap(), json);
        assert_eq!(identity.services.unwrap().ingress.key, "ingress key");
        json.as_object_mut().unwrap().remove("services");
        assert!(
            serde_json::from_value::<Identity>(json)
                .unwrap()
                .services
                .is_none()
        );
    }
}
