//! Renews the CA and the *peer certificate*, with which this server authenticates to the other
//! servers. This module also reports a clock that is behind (docs/adr/048).
//!
//! Certificates are dated by the *signing time*. That is the wall clock, unless the clock has gone
//! backwards: in that case, the signing time continues from the latest time that the server has
//! seen.

use super::clocks::Clocks;
use super::{issue_peer_tls, local, rotation, stored};
use crate::quorum::enrollment;
use anyhow::{Context as _, Result};
use caravel_api::clock;
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::certificate::CA_VALIDITY;
use caravel_auth::validity::Validity;
use caravel_auth::{Authority, signing_time};
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_peers::{GrpcTransport, PortCertificate};
use caravel_store::Store;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const PERIOD: Duration = Duration::from_secs(1);

/// Restores the signing time from the saved peer certificate, so that no new certificate is dated
/// before the saved one.
pub(crate) fn restore_signing_time(etc: &Path) {
    if let Ok(Some(tls)) = enrollment::load_tls(etc)
        && let Some(validity) = Validity::of_pem(&tls.certificate)
    {
        signing_time::observe(validity.issued());
    }
    // If the machine's clock is obviously not set, make the process use the signing time instead.
    if signing_time::is_impossible(clock::machine()) {
        clock::set_expected(signing_time::now());
    }
}

/// Sets `warning` while the clock is behind, and clears it otherwise. The warning is shown to
/// operators until it is dropped.
pub(crate) fn check_clock(warning: &mut Option<Warning>) {
    if !signing_time::clock_is_behind() {
        *warning = None;
    } else if warning.is_none() {
        let message = "the clock is more than a day behind a time that has already passed, so this server may accept expired credentials, and others may refuse it";
        let remedy = "synchronize it with NTP (systemd-timesyncd or chrony). If it is right and was ahead before, this clears in a day";
        tracing::warn!("{message}: {remedy}");
        *warning = Some(Warning::problem(message, remedy));
    }
}

/// Renews the peer certificate in the three places that hold a copy: the Raft client (`transport`),
/// the listener for other servers (`port`), and the directory `etc`.
#[derive(Clone)]
pub(crate) struct PeerCertificate {
    pub store: Store,
    pub transport: Arc<GrpcTransport>,
    pub port: PortCertificate,
    pub etc: PathBuf,
}

impl PeerCertificate {
    /// Renews the certificate if it is due. The CA is read from this server's own replica of the
    /// datastore, because without a valid certificate the server may be unable to reach a quorum.
    pub async fn renew_if_due(&self) -> Result<()> {
        let old = self.transport.tls().context("no peer certificate")?;
        if Validity::of_pem(&old.certificate)
            .is_some_and(|validity| !signing_time::is_due(validity.issued()))
        {
            return Ok(());
        }
        // The replica's data may be older than the certificate, for example just after a join. The
        // replica then has no CA yet, or a CA from before a rotation. In that case, do nothing
        // until the replica has caught up.
        let Some(authority) = local(&self.store)? else {
            return Ok(());
        };
        if !old.ca.contains(authority.cluster_ca().cert_pem()) {
            return Ok(());
        }
        let tls = issue_peer_tls(&authority, self.store.identity().node)?;
        // Use the new certificate before saving it. Otherwise a full disk would leave the old
        // certificate in use until it expires.
        self.port.replace(&tls)?;
        self.transport.speak_as(self.store.identity(), tls.clone());
        tracing::info!("renewed the peer certificate");
        let etc = self.etc.clone();
        caravel_host::try_spawn_blocking(move || enrollment::save_tls(&etc, &tls)).await?
    }

    /// Returns the task that compares this server's clock with those of the other servers.
    pub fn clocks(&self) -> Clocks {
        Clocks::new(self.store.clone(), self.transport.clone())
    }

    /// Awaits `waiting`, and keeps the certificate valid meanwhile. A starting server may wait a
    /// long time for the other servers. If its clock is corrected during that time, the certificate
    /// may become due.
    pub async fn keep_valid_during<T>(&self, waiting: impl Future<Output = T>) -> T {
        let mut waiting = Box::pin(waiting);
        let mut clocks = Box::pin(self.clocks().follow());
        let mut clock_warning = None;
        loop {
            tokio::select! {
                done = &mut waiting => return done,
                never = &mut clocks => match never {},
                () = tokio::time::sleep(PERIOD) => {}
            }
            check_clock(&mut clock_warning);
            if let Err(error) = self.renew_if_due().await {
                tracing::warn!(
                    "renew the peer certificate: {}: check that etc-dir is writable",
                    describe(&error)
                );
            }
        }
    }
}

/// Renews the CA's certificate if it is due. The CA keeps its key, so existing certificates stay
/// valid, even if a wrong clock causes the renewal.
pub(crate) async fn renew_ca_if_due(store: &Store) -> Result<()> {
    let (pem, revision) = stored(&store.snapshot())?.context("the cluster has no CA")?;
    let validity = Validity::of_pem(&pem.cluster_cert).context("the CA cannot be read")?;
    let now = signing_time::now();
    if !is_ca_due(validity.not_after, now) {
        return Ok(());
    }
    let renewed = Authority::load(&pem, DEFAULT_ISSUER)?.renewed(now)?;
    let written = rotation::write(store, renewed, revision).await;
    written.context("store the renewed CA")?;
    tracing::info!("renewed the CA's certificate");
    Ok(())
}

/// The CA is renewed three years before it expires, because some clients read the CA's certificate
/// only when they start.
fn is_ca_due(not_after: SystemTime, now: SystemTime) -> bool {
    // A CA is valid for ten years.
    let year = CA_VALIDITY / 10;
    now + year * 3 >= not_after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_is_renewed_after_seven_years() {
        let year = |number: u32| SystemTime::UNIX_EPOCH + CA_VALIDITY / 10 * number;
        // The CA is valid from year 50 to year 60.
        for (now, due) in [(0, false), (56, false), (57, true), (70, true)] {
            assert_eq!(is_ca_due(year(60), year(now)), due, "{now}");
        }
    }
}
