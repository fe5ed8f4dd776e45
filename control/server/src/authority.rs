//! Stores the cluster's [`Authority`] (its CAs and token key) as one datastore record, encrypted at rest, and builds
//! this server's TLS configurations from it.

pub mod ca_follower;
pub(crate) mod clocks;
mod live;
pub(crate) mod renewal;
pub(crate) mod rotation;
pub(crate) mod token_key;

use crate::config::ServerConfig;
use anyhow::{Context, Result};
use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_auth::certificate::Issued;
use caravel_auth::{Authority, AuthorityPem, CertificateError, authority::DEFAULT_ISSUER, tls};
use caravel_peers::PeerTls;
use caravel_store::{CommitError, Snapshot, Store, Txn};
use rustls::client::Resumption;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// The record's key. It belongs to no API resource, so no API request can read it.
pub(crate) const KEY: &str = "/registry/caravel/authority/authority";

#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(skip_serializing_if = "Option::is_none")]
    authority: Option<AuthorityPem>,
    /// Used instead of `authority` during a CA rotation. An older release does not know this field,
    /// and so fails to start. That is intended, because such a release would reject the valid
    /// certificates of the old CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    rotating: Option<AuthorityPem>,
}

fn encoded(pem: AuthorityPem) -> Result<Encoded> {
    let (authority, rotating) = match pem.is_rotating() {
        true => (None, Some(pem)),
        false => (Some(pem), None),
    };
    let mut record = serde_json::to_value(Record {
        authority,
        rotating,
    })?;
    if let Value::Object(members) = &mut record {
        members.insert("metadata".to_owned(), json!({ "name": "authority" }));
    }
    Ok(Encoded::new(record.to_string())?)
}

pub(crate) fn record(pem: AuthorityPem) -> Result<(Key, Encoded)> {
    Ok((Key::from(KEY), encoded(pem)?))
}

pub(crate) fn revision(snapshot: &Snapshot) -> Option<Revision> {
    snapshot.entry(&Key::from(KEY)).map(|entry| entry.revision)
}

/// Waits until the record changes after the revision `after`. If the watch fails, this function
/// waits forever, so callers need a timeout.
pub(crate) async fn changed(store: &Store, after: Revision) {
    if let Ok(mut watch) = store.watch(KeyRange::prefix(KEY), after).await
        && watch.next().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

pub(crate) fn stored(snapshot: &Snapshot) -> Result<Option<(AuthorityPem, Revision)>> {
    const UNREADABLE: &str = "the cluster's CA in the datastore cannot be read";
    let Some(entry) = snapshot.entry(&Key::from(KEY)) else {
        return Ok(None);
    };
    let record: Record = serde_json::from_slice(&entry.json).context(UNREADABLE)?;
    let pem = record.authority.or(record.rotating).context(UNREADABLE)?;
    Ok(Some((pem, entry.revision)))
}

/// Reads the authority from this server's replica of the datastore. The read needs no quorum, so
/// the result may be stale.
pub(crate) fn local(store: &Store) -> Result<Option<Authority>> {
    let load = |(pem, _)| Authority::load(&pem, DEFAULT_ISSUER);
    Ok(stored(&store.snapshot())?.map(load).transpose()?)
}

/// Issues a peer certificate, with which server `id` authenticates on the Raft port.
pub(crate) fn issue_peer_tls(authority: &Authority, id: u64) -> Result<PeerTls> {
    let issued = authority.issue_peer(id)?;
    Ok(PeerTls {
        ca: authority.ca_pem(),
        certificate: issued.cert_pem,
        key: issued.key_pem,
    })
}

/// Loads the authority, or creates it in an empty cluster.
pub(crate) async fn load_or_create(store: &Store) -> Result<Authority> {
    let key = Key::from(KEY);
    for _attempt in 0..2 {
        // Wait until this replica has caught up with the leader.
        store.fresh_snapshot().await?;
        if let Some(known) = local(store)? {
            return Ok(known);
        }
        let generated = Authority::create(DEFAULT_ISSUER)?;
        let txn = Txn::create(key.clone(), encoded(generated.to_pem())?);
        match store.commit(txn).await {
            Ok(_) => return Ok(generated),
            // Another server created the record first. The next iteration loads it.
            Err(CommitError::Conflict(..)) => {}
            Err(error) => return Err(error).context("store the cluster's new CA"),
        }
    }
    anyhow::bail!("the cluster's CA was created by another server but cannot be found")
}

/// The API's TLS configuration. Its certificate renews itself, and has every name and address of this server.
pub(crate) fn serving(
    authority: &Arc<Authority>,
    config: &ServerConfig,
) -> Result<Arc<rustls::ServerConfig>> {
    let domain = &config.cluster.cluster_domain;
    let mut dns: Vec<String> = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "localhost",
    ]
    .map(str::to_owned)
    .to_vec();
    dns.push(format!("kubernetes.default.svc.{domain}"));
    dns.push(config.name.clone());
    let mut ips = vec![
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
        config.advertise,
        config.kubernetes_ip(),
    ];
    ips.extend(config.cluster.api_address);
    if !config.listen.ip().is_unspecified() {
        ips.push(config.listen.ip());
    }
    for san in &config.tls_sans {
        match san.parse() {
            Ok(ip) => ips.push(ip),
            Err(_) => dns.push(san.clone()),
        }
    }
    dns.sort();
    dns.dedup();
    ips.sort();
    ips.dedup();
    let certificate =
        live::certificate(authority, move |current| current.issue_server(&dns, &ips))?;
    Ok(tls::resolving_server_config(certificate)?)
}

/// The TLS configuration for requests to nodes.
pub(crate) fn kubelet_client(authority: &Arc<Authority>) -> Result<Arc<rustls::ClientConfig>> {
    client(authority, Authority::issue_kubelet_client)
}

/// The TLS configuration for forwarding a user's request to another server, as a front proxy.
pub(crate) fn proxy_client(authority: &Arc<Authority>) -> Result<Arc<rustls::ClientConfig>> {
    client(authority, Authority::issue_front_proxy_client)
}

/// A client configuration that trusts the cluster's CA, and presents the certificate that `issue` returns.
fn client(
    authority: &Arc<Authority>,
    issue: fn(&Authority) -> Result<Issued, CertificateError>,
) -> Result<Arc<rustls::ClientConfig>> {
    let mut config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(live::verifier(authority)?)
        .with_client_cert_resolver(live::certificate(authority, issue)?);
    // A resumed TLS session skips certificate verification, so both sides would keep accepting the
    // certificates of a CA that a rotation has dropped.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}
