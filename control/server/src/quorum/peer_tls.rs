//! Chooses the certificate with which a starting server connects to the other servers.

use super::enrollment::{self, Enrollment};
use crate::{authority, full_disk};
use anyhow::{Result, bail};
use caravel_auth::{Authority, certificate};
use caravel_client::describe;
use caravel_peers::PeerTls;
use caravel_store::Store;
use std::path::Path;

/// The error for when the store has no CA to issue a peer certificate, and no saved one exists.
pub(super) const NO_TLS: &str = "the certificate for the other servers is lost: its files are not in the directory peer beside the keys. \
                      Put them back from a backup of the machine, or move the data directory away and join again with --join URL --token TOKEN";

/// Returns the certificate for connections between servers. If this replica has the CA or creates
/// the CA, a new certificate is issued. Otherwise the saved certificate is used.
pub(super) async fn peer_certificate(
    etc: &Path,
    store: &Store,
    enrollment: Option<&Enrollment>,
) -> Result<PeerTls> {
    let is_founder = enrollment.is_none_or(|enrollment| enrollment.founder);
    let authority = match authority::local(store)? {
        Some(authority) => authority,
        // A replica can lose its CA in a power failure. Even the founder must then prefer the saved
        // certificate, because the other servers would reject one from a new CA.
        None => match saved_certificate(etc, enrollment)? {
            Some(tls) => return Ok(tls),
            None if is_founder => authority::load_or_create(store).await?,
            None => bail!(NO_TLS),
        },
    };
    // This replica may have lost the log entries of a CA rotation. The other servers would reject a
    // certificate from its outdated CA, so keep the saved certificate, which is from the newer CA.
    if let Ok(Some(tls)) = saved_certificate(etc, enrollment)
        && is_from_unknown_rotation(&tls, &authority)
    {
        return Ok(tls);
    }
    let tls = authority::issue_peer_tls(&authority, store.identity().node)?;
    match enrollment::save_tls(etc, &tls) {
        // The saved certificate is only a fallback for a replica that has lost the CA.
        Err(error) if full_disk::is_cause_of(&error) => {
            tracing::warn!(
                "the new peer certificate is not saved: {}",
                describe(&error)
            );
        }
        saved => saved?,
    }
    Ok(tls)
}

/// Returns the peer certificate that is saved in `etc`, if any. Without an enrollment, returns
/// `None`, because such a certificate is left over from an earlier cluster.
fn saved_certificate(etc: &Path, enrollment: Option<&Enrollment>) -> Result<Option<PeerTls>> {
    let saved = enrollment::load_tls(etc)?;
    Ok(if enrollment.is_some() { saved } else { None })
}

/// Whether the certificate comes from a rotated CA that `authority` does not include.
fn is_from_unknown_rotation(tls: &PeerTls, authority: &Authority) -> bool {
    // Only a rotated CA issues certificates with a chain.
    let has_chain = certificate::parse_pem(&tls.certificate).len() > 1;
    has_chain
        && certificate::hash_of_first(&tls.ca)
            .is_some_and(|ca| !certificate::hashes(&authority.ca_pem()).contains(&ca))
}
