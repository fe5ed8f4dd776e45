//! Renews a node's certificates. Renewal is due well before the certificates expire, and still
//! works after they have expired. A node also renews when its address, the CA or the cluster's
//! settings change. The join token is used only if the servers refuse the old certificate.
//!
//! A renewal returns a new [`Identity`]: the certificates, the CA and the cluster's settings. In
//! this file, the node's *services* are its DNS server and its Ingress proxy, whose credentials are
//! signed in the same request.
//!
//! The daemon calls `renew_at_start` once, and then `wait_for_reload`, which waits for any reason
//! to renew. Every renewal goes through `request_from`, which has these steps:
//!
//! 1. Generate new keys and their signing requests.
//! 2. Send them with the old certificate (`renew_with_certificate`).
//! 3. If the servers refuse that, send them with the join token (`renew_with_token`).

mod clock;
mod due;
mod placeholders;
mod remedy;
mod settings;
mod trust;

use crate::joining::{Identity, save_identity};
use crate::pinned_cluster;
use crate::service_credentials::ServiceKeys;
use anyhow::Context as _;
use caravel_agent::rotation;
use caravel_auth::certificate;
use caravel_auth::join::JoinToken;
use caravel_auth::validity::Validity;
use caravel_client::{Config, Credential, JoinError, JoinTarget, connect, describe};
use caravel_exporter::warnings::Warning;
use caravel_host::Backoff;
use caravel_rpc::cluster::v1::{SignNodeRequest, SignNodeResponse};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// In a CA rotation, a node waits this long before it renews, so that the ConfigMap
/// `kube-root-ca.crt` is updated first. A jitter of up to the same time is added.
const ROTATION_DELAY: Duration = Duration::from_secs(2);
const LONGEST_ROTATION_WAIT: Duration = Duration::from_secs(30);
/// How long each server has to sign the credentials of the DNS server and the Ingress proxy.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(3);
/// The wait before each request for the services' credentials. New credentials make the node
/// replace its DNS server and its proxy, and an earlier replacement must have time to drain.
const SERVICES_RETRY: Duration = Duration::from_secs(300);

pub struct Renewal<'a> {
    /// Where the identity is stored.
    pub dir: &'a Path,
    pub address: IpAddr,
    pub external_ips: &'a [IpAddr],
    /// The configured servers.
    pub servers: &'a [String],
    pub token: Option<&'a JoinToken>,
}

impl Renewal<'_> {
    /// The addresses that the serving certificate must cover, starting with the node's main
    /// address.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self.address).chain(self.external_ips.iter().copied())
    }

    fn missing_address(&self, certificate: &str) -> Option<IpAddr> {
        (self.addresses()).find(|address| !rotation::covers(certificate, *address))
    }

    /// Makes one attempt to renew at start-up, if renewal is due or the node's services have no
    /// credentials. Returns the identity to use.
    pub async fn renew_at_start(&self, old: Identity) -> Identity {
        let mut identity = old;
        if self.is_due(&identity, caravel_host::clock::machine()) {
            match self
                .request(&identity)
                .await
                .and_then(|new| self.store(new))
            {
                Ok(new) => identity = new,
                Err(error) => {
                    tracing::warn!(
                        "the node's certificates are not renewed yet: {}",
                        describe(&error)
                    )
                }
            }
        }
        match identity.services {
            Some(_) => identity,
            None => self
                .obtain_service_credentials(&identity)
                .await
                .unwrap_or(identity),
        }
    }

    /// Waits until the node's services get their own credentials. Never returns if they already
    /// have them.
    pub async fn wait_for_service_credentials(&self, old: &Identity) -> Identity {
        if old.services.is_some() {
            return std::future::pending().await;
        }
        let _warning = Warning::notice(
            "the DNS server and the Ingress proxy use the node's own credential",
            "upgrade all servers; the node then requests narrower ones by itself",
        );
        loop {
            tokio::time::sleep(SERVICES_RETRY).await;
            if let Some(new) = self.obtain_service_credentials(old).await {
                return new;
            }
        }
    }

    /// Requests and stores the services' credentials. Returns `None` while a server of an earlier
    /// release still runs, because that server would not let the proxy read TLS certificates with
    /// them. To find such a server, the node asks all servers: an old one does not sign them.
    async fn obtain_service_credentials(&self, old: &Identity) -> Option<Identity> {
        let with_services = true;
        let requests = self.known_servers(old).into_iter().map(|server| {
            tokio::time::timeout(
                SERVICES_TIMEOUT,
                self.request_from(vec![server], old, with_services),
            )
        });
        let responses = futures::future::join_all(requests).await;
        // Ignore the servers that timed out or failed.
        let in_time = responses.into_iter().filter_map(Result::ok);
        let mut signed: Vec<Identity> = in_time.filter_map(Result::ok).collect();
        if signed.iter().any(|new| new.services.is_none()) {
            return None;
        }
        let stored = self.store(signed.pop()?);
        stored
            .inspect_err(|error| tracing::warn!("{}", describe(&error)))
            .ok()
    }

    /// Waits until the node daemon must reload, and returns the identity to reload with, which may
    /// be unchanged. `balancer` is the port of the node's API load balancer.
    pub async fn wait_for_reload(&self, old: &Identity, balancer: u16) -> Identity {
        let config = Config {
            servers: vec![format!("https://127.0.0.1:{balancer}")],
            ca: old.ca.clone(),
            credential: Credential::Certificate {
                cert: old.client_cert.clone(),
                key: old.client_key.clone(),
            },
            namespace: None,
        };
        let url = &config.servers[0];
        let client = match connect::multiplexed_client(&config, url) {
            Ok(client) => client,
            Err(error) => {
                tracing::error!(%error, "the node's identity is damaged: delete {}, and join again with a token", self.dir.display());
                return std::future::pending().await;
            }
        };
        // `trust::watch_bundles` sends true while the cluster has other CAs than the node. It
        // returns when the key that signs service account tokens has been rotated.
        let (ca_outdated_sender, ca_outdated) = watch::channel(false);
        let annotate_node = trust::keep_node_annotated(client.clone(), old, self.address);
        let token_key_rotated = async {
            trust::watch_bundles(client.clone(), old, &ca_outdated_sender).await;
            tokio::time::sleep(jittered_delay(old)).await;
        };
        tokio::select! {
            // This branch never completes. It keeps the Node's certificate annotations current.
            never = Box::pin(annotate_node) => never,
            // The service account token key was rotated. The reload renews the pods' tokens.
            () = Box::pin(token_key_rotated) => old.clone(),
            new = Box::pin(self.renew_on_ca_change(old, ca_outdated)) => new,
            new = Box::pin(self.renew_on_settings_change(old, client.clone())) => new,
            // If another machine had one of the node's addresses, the server has put an unroutable
            // placeholder address in the certificate. Renew once the real address is free.
            new = Box::pin(self.replace_placeholder(old)) => new,
            new = Box::pin(self.renew_when_due(old, &client, url)) => new,
        }
    }

    /// Waits until the cluster has a new CA, and renews with that CA.
    async fn renew_on_ca_change(
        &self,
        old: &Identity,
        mut ca_outdated: watch::Receiver<bool>,
    ) -> Identity {
        let mut backoff = Backoff::new(jittered_delay(old), LONGEST_ROTATION_WAIT);
        loop {
            // The sender outlives this future.
            drop(ca_outdated.wait_for(|is_outdated| *is_outdated).await);
            tokio::time::sleep(backoff.next_delay()).await;
            let renewed = match self.request(old).await {
                // The server that responded has not switched to the new CA yet.
                Ok(new) if new.ca == old.ca => continue,
                result => result.and_then(|new| self.store(new)),
            };
            match renewed {
                Ok(new) => return new,
                Err(error) => {
                    tracing::warn!("no certificates from the new CA yet: {}", describe(&error))
                }
            }
        }
    }

    fn store(&self, new: Identity) -> anyhow::Result<Identity> {
        save_identity(self.dir, &new)?;
        tracing::info!(node = new.node, "renewed the node's certificates");
        Ok(new)
    }

    /// Returns the current list of servers, since those known at the join may have moved or left.
    fn known_servers(&self, identity: &Identity) -> Vec<String> {
        crate::servers::current(self.dir, &[self.servers, &identity.servers].concat())
    }

    async fn request(&self, old: &Identity) -> anyhow::Result<Identity> {
        self.request_from(self.known_servers(old), old, old.services.is_some())
            .await
    }

    /// Requests a new identity from one of `servers`, without storing it. With `with_services`, it
    /// also requests credentials for the node's services.
    async fn request_from(
        &self,
        servers: Vec<String>,
        old: &Identity,
        with_services: bool,
    ) -> anyhow::Result<Identity> {
        let (client_key, client_csr) = certificate::signing_request(&old.node)?;
        let (server_key, server_csr) = certificate::signing_request(&old.node)?;
        let mut request = SignNodeRequest {
            node_name: old.node.clone(),
            client_csr,
            server_csr,
            addresses: self
                .addresses()
                .map(|address| address.to_string())
                .collect(),
            address_is_local: crate::address::is_local(self.address).await,
            // Request certificates that are valid from 1970, so a slow clock accepts them too.
            backdate: true,
            boot_id: boot_id(),
            ..SignNodeRequest::default()
        };
        let service_keys = if with_services {
            Some(ServiceKeys::generate_for(&mut request)?)
        } else {
            None
        };
        let target = JoinTarget {
            servers,
            // The fence identifies the cluster that the node belongs to. With it, the node refuses
            // a server that still runs the cluster from before a restore or reset.
            fence: pinned_cluster::fence(self.dir, &certificate::hashes(&old.ca)),
            ..JoinTarget::default()
        };
        let with_certificate = Box::pin(renew_with_certificate(&target, old, &request)).await;
        let response = match with_certificate.context("the cluster's CA cannot be read")? {
            Ok(response) => response,
            Err(error) if error.is_temporary() => return Err(error.into()),
            Err(refusal) => {
                let Some(token) = self.token else {
                    return Err(refusal.into());
                };
                let with_token = Box::pin(renew_with_token(target, old, request, token)).await;
                with_token.context(remedy::FirstAttempt(refusal))?
            }
        };
        if let Some(address) = self.missing_address(&response.server_certificate) {
            anyhow::bail!("the new certificate is not valid for {address}");
        }
        Ok(Identity {
            services: service_keys.and_then(|keys| keys.signed(&response)),
            client_cert: response.client_certificate,
            client_key,
            server_cert: response.server_certificate,
            server_key,
            ca: response.ca_certificates,
            ..settings::refreshed(old, response.cluster)
        })
    }
}

/// Renews with the node's old client certificate. Returns `None` if the stored CA is unreadable,
/// so that no request was sent.
async fn renew_with_certificate(
    target: &JoinTarget,
    old: &Identity,
    request: &SignNodeRequest,
) -> Option<Result<SignNodeResponse, JoinError>> {
    let mut response = None;
    // During a rotation, a server may have the old or the new CA. `WrongCluster` means that the
    // server does not have this CA, so the next one is tried.
    for ca_hash in certificate::hashes(&old.ca) {
        let target = JoinTarget {
            ca_hash,
            ..target.clone()
        };
        let (cert, key) = (&old.client_cert, &old.client_key);
        response = Some(caravel_client::renew(&target, cert, key, request.clone()).await);
        if !matches!(response, Some(Err(JoinError::WrongCluster(..)))) {
            break;
        }
    }
    response
}

/// Renews with the join token. Fails for a token of another cluster, so that a node never moves to
/// another cluster with its pods and volumes.
async fn renew_with_token(
    target: JoinTarget,
    old: &Identity,
    mut request: SignNodeRequest,
    token: &JoinToken,
) -> anyhow::Result<SignNodeResponse> {
    request.token_id.clone_from(&token.id);
    request.token_secret.clone_from(&token.secret);
    let mut response = None;
    for ca_hash in trusted_ca_hashes(token, &old.ca) {
        let target = JoinTarget {
            ca_hash,
            ..target.clone()
        };
        response = Some(caravel_client::join(&target, request.clone()).await);
        if !matches!(response, Some(Err(JoinError::WrongCluster(..)))) {
            break;
        }
    }
    let last_attempt = response.context("the cluster's CA cannot be read")?;
    let response = last_attempt?;
    // The new certificate must be signed by a CA that the node already trusts.
    let chain = certificate::parse_pem(&response.client_certificate);
    anyhow::ensure!(
        Validity::of_signed(&chain, &old.ca).is_some(),
        "it is for another cluster than the one that this node joined"
    );
    Ok(response)
}

/// Returns the hashes of the CAs that a server may present before the node sends it `token`.
///
/// A full token names its CA. A *chosen secret* is a token that the administrator has made up, and
/// that names no CA. With such a secret the node trusts only its stored `ca`, because other nodes
/// know the secret too and could use it to pose as a server.
fn trusted_ca_hashes(token: &JoinToken, ca: &str) -> Vec<String> {
    if token.is_chosen() {
        certificate::hashes(ca)
    } else {
        vec![token.ca_hash.clone()]
    }
}

/// Returns `ROTATION_DELAY` plus a jitter that is derived from the node's key, so that the nodes
/// do not all renew at once.
fn jittered_delay(identity: &Identity) -> Duration {
    let jitter = identity.client_key.bytes().fold(0, u8::wrapping_add);
    ROTATION_DELAY + ROTATION_DELAY * u32::from(jitter) / 255
}

fn boot_id() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_secret_is_sent_only_to_the_nodes_own_cluster() {
        let authority = caravel_auth::Authority::create("issuer").unwrap();
        let (ca, own) = (authority.ca_pem(), authority.ca_hash());
        let token_ca_hash = "ab".repeat(32);
        let full = format!("K10{token_ca_hash}::id:secret");
        for (setting, expected) in [("secret", own), (full.as_str(), token_ca_hash)] {
            let token = JoinToken::from_setting(setting).unwrap();
            assert_eq!(trusted_ca_hashes(&token, &ca), [expected]);
        }
    }
}
