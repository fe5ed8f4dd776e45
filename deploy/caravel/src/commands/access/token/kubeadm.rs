//! `caravel token create --kubeadm`: creates a bootstrap token, and builds the command with which
//! an upstream kubelet joins.

use super::{TIMEOUT, admin_client, check_description, with_timeout};
use crate::cli::AdminArgs;
use anyhow::Context as _;
use base64::Engine as _;
use caravel_auth::bootstrap_token::{self, CLUSTER_INFO, KUBECONFIG_KEY, SIGNATURE_PREFIX};
use caravel_auth::join::SECRET_NAMESPACE;
use caravel_client::Api;
use caravel_diagnostics::plain::plain;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{DeleteParams, PostParams};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(250);
const CLUSTER_INFO_NAMESPACE: &str = CLUSTER_INFO.0;
const CLUSTER_INFO_NAME: &str = CLUSTER_INFO.1;

/// Creates a bootstrap token, and returns the `kubeadm join` command. With a `ttl` of zero, the
/// token never expires.
pub(super) async fn join_command(
    admin: &AdminArgs,
    ttl: Duration,
    description: &str,
) -> anyhow::Result<String> {
    check_description(description)?;
    let (_, client) = admin_client(admin).await?;
    let end = caravel_host::clock::machine_now().checked_add(ttl);
    let expires = (!ttl.is_zero()).then_some(end.context("--ttl is too long")?);
    let (token, secret) = bootstrap_token::create(expires, description);
    let (id, _) = bootstrap_token::parse(&token).context("generate a bootstrap token")?;
    let secrets = Api::<Secret>::namespaced(client.clone(), SECRET_NAMESPACE);
    with_timeout(secrets.create(&PostParams::default(), &secret))
        .await?
        .context("store the bootstrap token")?;

    let config_maps = Api::<ConfigMap>::namespaced(client, CLUSTER_INFO_NAMESPACE);
    let command = command_once_signed(&config_maps, &token, id).await;
    if command.is_err() {
        let (name, params) = (bootstrap_token::secret_name(id), DeleteParams::default());
        // Delete the unused token. A failure to delete it is harmless, because the token was never
        // printed.
        _ = with_timeout(secrets.delete(&name, &params)).await;
    }
    command
}

/// Waits until the servers have signed `cluster-info` with the token, and builds the command.
async fn command_once_signed(
    config_maps: &Api<ConfigMap>,
    token: &str,
    id: &str,
) -> anyhow::Result<String> {
    let signed = tokio::time::timeout(TIMEOUT, Box::pin(signed_kubeconfig(config_maps, id)));
    let timeout_message = "the servers have not signed the ConfigMap kube-public/cluster-info: upgrade all of them, and run `caravel doctor`";
    let kubeconfig = signed.await.context(timeout_message)??;
    format_command(token, &kubeconfig).context("kube-public/cluster-info names no server or no CA")
}

/// Waits until the ConfigMap `cluster-info` has the token's signature, and returns the kubeconfig
/// from it. The servers add the signature last, so everything else that kubeadm reads is then in
/// place.
async fn signed_kubeconfig(config_maps: &Api<ConfigMap>, id: &str) -> anyhow::Result<String> {
    loop {
        let info = config_maps.get_opt(CLUSTER_INFO_NAME).await?;
        let mut data = info.and_then(|info| info.data).unwrap_or_default();
        if data.contains_key(&format!("{SIGNATURE_PREFIX}{id}")) {
            return Ok(data.remove(KUBECONFIG_KEY).unwrap_or_default());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Builds the `kubeadm join` command from the `kubeconfig` in `cluster-info`. The administrator's
/// own kubeconfig is not used, because it may name a loopback address or a former CA.
fn format_command(token: &str, kubeconfig: &str) -> Option<String> {
    // The predicate says where a scalar must be read as a string, which is everywhere.
    let documents = caravel_yaml::documents_to_json(kubeconfig.as_bytes(), &|_| true).ok()?;
    let document: serde_json::Value = serde_json::from_slice(documents.first()?).ok()?;
    let cluster = &document["clusters"][0]["cluster"];
    // The address is printed to a terminal, so `plain` escapes its control characters.
    let address = plain(cluster["server"].as_str()?.strip_prefix("https://")?);
    let ca = cluster["certificate-authority-data"].as_str()?;
    let ca = base64::engine::general_purpose::STANDARD.decode(ca).ok()?;
    let pin = bootstrap_token::ca_pin(&String::from_utf8_lossy(&ca))?;
    Some(format!(
        "kubeadm join {address} --token {token} --discovery-token-ca-cert-hash {pin}"
    ))
}
