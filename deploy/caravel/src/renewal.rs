//! Renews a node's certificates without a token: well before they expire, and when the node's address has changed.

use crate::joining::{Identity, keep};
use anyhow::Context as _;
use caravel_agent::rotation;
use caravel_auth::certificate;
use caravel_client::JoinTarget;
use caravel_rpc::cluster::v1::SignNodeRequest;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The clock may be set and the machine may sleep, so no wait is longer.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);
/// While the certificate does not cover the address, the node is NotReady.
const ADDRESS_RETRY: Duration = Duration::from_secs(5);

pub struct Renewal<'a> {
    /// Where the identity is stored.
    pub dir: &'a Path,
    pub address: IpAddr,
    /// The configured servers.
    pub servers: &'a [String],
}

impl Renewal<'_> {
    /// Tries once, if renewal is due.
    pub async fn at_start(&self, old: Identity) -> Identity {
        match self.time_left(&old).is_zero() {
            true => self.attempt(&old).await.unwrap_or(old),
            false => old,
        }
    }

    /// Waits until renewal is due, and tries until it succeeds.
    pub async fn when_due(&self, old: &Identity) -> Identity {
        loop {
            let mut wait = self.time_left(old);
            if wait.is_zero() {
                if let Some(new) = self.attempt(old).await {
                    return new;
                }
                wait = match rotation::covers(&old.server_cert, self.address) {
                    true => LONGEST_WAIT,
                    false => ADDRESS_RETRY,
                };
            }
            tokio::time::sleep(wait.min(LONGEST_WAIT)).await;
        }
    }

    /// Zero also for a certificate that cannot be read.
    fn time_left(&self, identity: &Identity) -> Duration {
        if !rotation::covers(&identity.server_cert, self.address) {
            return Duration::ZERO;
        }
        let left = |pem: &str| {
            rotation::due(pem)
                .ok()?
                .duration_since(SystemTime::now())
                .ok()
        };
        let least = left(&identity.client_cert).min(left(&identity.server_cert));
        least.unwrap_or_default()
    }

    async fn attempt(&self, old: &Identity) -> Option<Identity> {
        let warn =
            |error: &_| tracing::warn!("the node's certificates are not renewed yet: {error:#}");
        self.renew(old).await.inspect_err(warn).ok()
    }

    async fn renew(&self, old: &Identity) -> anyhow::Result<Identity> {
        let (client_key, client_csr) = certificate::signing_request(&old.node)?;
        let (server_key, server_csr) = certificate::signing_request(&old.node)?;
        let request = SignNodeRequest {
            node_name: old.node.clone(),
            client_csr,
            server_csr,
            addresses: vec![self.address.to_string()],
            ..SignNodeRequest::default()
        };
        // The servers that the node joined may have moved or left since.
        let known = [self.servers, &old.servers].concat();
        let target = JoinTarget {
            servers: crate::servers::current(self.dir, &known),
            ca_hash: certificate::hash_of_first(&old.ca)
                .context("the cluster's CA cannot be read")?,
        };
        let response =
            caravel_client::renew(&target, &old.client_cert, &old.client_key, request).await?;
        anyhow::ensure!(
            rotation::covers(&response.server_certificate, self.address),
            "the new certificate is not valid for {}",
            self.address
        );
        let new = Identity {
            client_cert: response.client_certificate,
            client_key,
            server_cert: response.server_certificate,
            server_key,
            ca: response.ca_certificates,
            ..old.clone()
        };
        keep(self.dir, &new)?;
        tracing::info!(node = new.node, "renewed the node's certificates");
        Ok(new)
    }
}
