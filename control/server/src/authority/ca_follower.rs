//! Switches this server to the CAs in the datastore when they change, and renews certificates that
//! are due. On the leader, it also updates the ConfigMap and the ClusterTrustBundle that publish
//! the CAs.
//!
//! The *peer certificate* authenticates this server to the other servers. The server saves a
//! new peer certificate to disk before it presents that certificate, because a CA rotation counts
//! the server as switched as soon as it presents the certificate.

use crate::authority;
use crate::authority::renewal::{self, PeerCertificate};
use crate::quorum::enrollment;
use crate::quorum::join::refusals::Refusals;
use crate::start::{bootstrap, node_token};
use anyhow::{Context as _, Result};
use caravel_api::Revision;
use caravel_apiserver::ApiServer;
use caravel_auth::Authority;
use caravel_auth::certificate::hash_of_first;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_peers::PeerTls;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(1);
/// How often the leader checks that nobody has changed the published CAs.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct CaReloader {
    pub api: Arc<ApiServer>,
    /// This server's in-memory copy of the CAs and of the key that signs service account tokens.
    /// The module `authority` reads the copy in the datastore.
    pub authority: Arc<Authority>,
    /// The peer certificate, with the Raft client (`transport`), the Raft listener (`port`) and the
    /// directory (`etc`) that each hold a copy of it.
    pub peer: PeerCertificate,
    /// The warnings about nodes whose certificate renewal was refused. This loop removes the old
    /// warnings.
    pub refusals: Arc<Refusals>,
    /// The file with the join token for nodes, which contains the CA's hash.
    pub node_token: PathBuf,
}

impl CaReloader {
    /// Runs `reconcile` and renews the peer certificate if it is due, every [`PERIOD`] and whenever
    /// the stored CAs change. An error is shown as a warning, and the next iteration retries.
    pub async fn run(self) {
        let (mut adopted, mut published) = (None, None);
        let mut clock_warning = None;
        loop {
            let store = self.api.store();
            let seen = store.snapshot().revision();
            renewal::check_clock(&mut clock_warning);
            self.refusals.expire();
            let reconciled = Box::pin(self.reconcile(&mut adopted, &mut published)).await;
            // The supervisor reports this task as stalled if the guard is held for too long.
            let stall_guard = caravel_supervisor::busy();
            let renewed = self.peer.renew_if_due().await;
            drop(stall_guard);
            // The warning is shown until this variable is dropped, at the end of the iteration.
            let _warning = reconciled.and(renewed).err().map(|error| {
                let message = format!("the server's certificates cannot be updated: {}", describe(&error));
                let remedy = "check that etc-dir is writable and that the cluster accepts writes; the server retries by itself";
                tracing::warn!("{message}: {remedy}");
                Warning::problem(message, remedy)
            });
            // Wake as soon as the stored CAs or the token key change, because another server may
            // already sign tokens with a new key.
            let _ = tokio::time::timeout(PERIOD, authority::changed(store, seen)).await;
        }
    }

    /// Adopts the stored CAs if they have changed. The leader then renews the CA's certificate if
    /// it is due, and publishes the CAs.
    ///
    /// `adopted` is the revision of the stored CAs that this server uses. `published` is when this
    /// server last published the CAs, or `None` if it has not published that revision yet.
    async fn reconcile(
        &self,
        adopted: &mut Option<Revision>,
        published: &mut Option<Instant>,
    ) -> Result<()> {
        let store = self.api.store();
        let revision = authority::revision(&store.snapshot());
        if revision != *adopted {
            self.adopt().await?;
            (*adopted, *published) = (revision, None);
        }
        let is_leader = store.leadership().borrow().is_some();
        if !is_leader {
            return Ok(());
        }
        renewal::renew_ca_if_due(store).await?;
        // This loop publishes only if the CA or the token key has been rotated.
        let was_rotated =
            self.authority.was_rotated() || self.authority.tokens().rotated_key_id().is_some();
        if was_rotated && published.is_none_or(|at| at.elapsed() > REPUBLISH_INTERVAL) {
            bootstrap::publish_cas(&self.api, &self.authority).await?;
            *published = Some(Instant::now());
        }
        Ok(())
    }

    /// Loads the stored CAs. After a CA rotation, also updates the join token's file and the peer
    /// certificate.
    async fn adopt(&self) -> Result<()> {
        let _stall_guard = caravel_supervisor::busy();
        let store = self.api.store();
        let record = authority::stored(&store.snapshot())?;
        let (pem, _) = record.context("the cluster has no CA")?;
        if self.authority.to_pem() != pem {
            self.authority.replace(&pem)?;
        }
        if !self.authority.was_rotated() {
            return Ok(());
        }
        let old = self.peer.transport.tls().context("no peer certificate")?;
        let ca = self.authority.ca_pem();
        // `tls` is the peer's new certificate, key and CA bundle, or `None` if they do not change.
        let tls = if old.ca == ca {
            None
        } else if hash_of_first(&old.ca) == hash_of_first(&ca) {
            // The signing CA, which is the first in the bundle, is unchanged. Keep the certificate
            // and its key, so that only the bundle's file changes, and a power failure cannot leave
            // a certificate without its key.
            Some(PeerTls { ca, ..old })
        } else {
            // Issue a new peer certificate from the new signing CA.
            Some(authority::issue_peer_tls(
                &self.authority,
                store.identity().node,
            )?)
        };
        // Save to disk first, and only then switch the Raft listener and the Raft client.
        let (token_file, etc) = (self.node_token.clone(), self.peer.etc.clone());
        let (hash, tls_to_save) = (self.authority.ca_hash(), tls.clone());
        let save = move || {
            node_token::update_ca_hash(&token_file, hash)?;
            tls_to_save.map_or(Ok(()), |tls| enrollment::save_tls(&etc, &tls))
        };
        caravel_host::try_spawn_blocking(save).await??;
        if let Some(tls) = tls {
            self.peer.port.replace(&tls)?;
            self.peer.transport.speak_as(store.identity(), tls);
            tracing::info!(cas = ?self.peer.transport.trusted_cas(), "switched to the cluster's current CAs");
        }
        Ok(())
    }
}
