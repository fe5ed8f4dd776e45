//! A cluster's signing keys, together called its [`Authority`]: the cluster CA, the front proxy CA,
//! and the key that signs service account tokens.
//!
//! The first server generates the keys at its first start. They are one *record* in the datastore
//! ([`AuthorityPem`]), encrypted at rest. The two CAs are separate because a certificate from the
//! front proxy CA may act as any user, and an ordinary client certificate must not.
//!
//! The keys can change while the server runs, so callers must keep the [`Authority`] itself, and
//! never cache what it returns. For example, a *rotation* replaces both CAs:
//!
//! 1. [`Authority::rotated`] returns a record with new CAs, which the old CAs have cross-signed.
//! 2. The caller stores that record, and [`Authority::replace`] puts it into use. New certificates
//!    now carry the cross-certificates, and the old CAs are still trusted.
//! 3. [`AuthorityPem::finished`] returns the record in which the old CAs are no longer trusted.

mod lineage;

use crate::authn::inherited::Inherited;
use crate::authn::revocation::Machine;
use crate::authn::tls::{self, TlsError};
use crate::authn::token::{IssuerConfig, KeyRotation, TokenError, Tokens};
use crate::certificate::signing_time;
use crate::certificate::{
    Approved, Ca, CertificateError, Issued, LEAF_VALIDITY, NotBefore, Profile, parse_pem,
};
use crate::user;
use lineage::is_valid;
pub use lineage::{Lineage, Predecessors};
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// The default issuer of service account tokens. It is the same as kubeadm's.
pub const DEFAULT_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("cluster CA: {0}")]
    Certificate(#[from] CertificateError),
    #[error("service-account signing key: {0}")]
    Token(#[from] TokenError),
    #[error("cluster CA: {0}")]
    Tls(#[from] TlsError),
    #[error(
        "the old CA cannot sign another CA: its key does not match, or it limits the path length"
    )]
    CrossSigning,
}

/// The certificates and keys of an [`Authority`], as the datastore holds them (encrypted at rest).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityPem {
    pub cluster_cert: String,
    pub cluster_key: String,
    pub front_proxy_cert: String,
    pub front_proxy_key: String,
    pub token_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_rotation: Option<KeyRotation>,
    #[serde(default, skip_serializing_if = "Predecessors::is_empty")]
    pub cluster_predecessors: Predecessors,
    #[serde(default, skip_serializing_if = "Predecessors::is_empty")]
    pub front_proxy_predecessors: Predecessors,
    /// The public keys of the cluster that this one was migrated from, whose credentials are still
    /// accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<Inherited>,
}

impl AuthorityPem {
    /// Whether the previous CAs are still trusted.
    pub fn is_rotating(&self) -> bool {
        self.cluster_predecessors.trusted.is_some()
    }

    /// Returns the record that finishes a rotation: the previous CAs are no longer trusted.
    #[must_use]
    pub fn finished(mut self) -> Self {
        self.cluster_predecessors.trusted = None;
        self.front_proxy_predecessors.trusted = None;
        self.inherited = None;
        self
    }
}

#[derive(Debug)]
pub struct Authority {
    cas: watch::Sender<Arc<SigningKeys>>,
}

/// A snapshot of both CAs and the token key.
#[derive(Debug)]
pub struct SigningKeys {
    /// The cluster CA, with the certificates of the CAs that it has replaced.
    pub cluster: Lineage,
    pub front_proxy: Lineage,
    pub tokens: Arc<Tokens>,
    /// Verifies the certificates of the cluster that this one was migrated from.
    pub(crate) inherited_clients: Option<Arc<dyn ClientCertVerifier>>,
}

impl SigningKeys {
    fn load(
        pem: &AuthorityPem,
        issuer: &str,
        config: IssuerConfig,
    ) -> Result<Self, AuthorityError> {
        let cluster = Ca::load(&pem.cluster_cert, &pem.cluster_key)?;
        let front_proxy = Ca::load(&pem.front_proxy_cert, &pem.front_proxy_key)?;
        let mut tokens = Tokens::load(&pem.token_key, issuer)?;
        tokens.rotation.clone_from(&pem.token_rotation);
        tokens.config = config;
        tokens.inherited.clone_from(&pem.inherited);
        let verifier = |old: &Inherited| tls::chain_verifier(&parse_pem(&old.client_ca));
        Ok(Self {
            inherited_clients: pem.inherited.as_ref().map(verifier).transpose()?,
            tokens: tokens.into(),
            cluster: Lineage::new(cluster.into(), pem.cluster_predecessors.clone())?,
            front_proxy: Lineage::new(front_proxy.into(), pem.front_proxy_predecessors.clone())?,
        })
    }

    /// Whether a user's chain, leaf first, is valid now.
    pub fn accepts_user(&self, chain: &[CertificateDer<'_>]) -> bool {
        let inherited = self.inherited_clients.as_deref();
        self.cluster.accepts(chain) || inherited.is_some_and(|old| is_valid(old, chain))
    }

    fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.accepts_user(chain) || self.front_proxy.accepts(chain)
    }
}

/// The start of every cluster CA's common name.
pub const CLUSTER_CA: &str = "caravel-cluster-ca";
const FRONT_PROXY_CA: &str = "caravel-front-proxy-ca";

/// The prefix of the common name of a peer certificate, with which servers authenticate to each other. The server's ID
/// follows it. Neither this name nor [`PEER_GROUP`] has any permission at the API.
pub const PEER_PREFIX: &str = "caravel:server:";
pub const PEER_GROUP: &str = "caravel:servers";

/// The domain of the DNS names in peer certificates. These names are only compared, never resolved.
pub const PEER_DOMAIN: &str = "peer.caravel.internal";

/// The DNS name under which a server's peer certificate is checked.
pub fn peer_name(server: u64) -> String {
    format!("server-{server}.{PEER_DOMAIN}")
}

fn peer_profile(server: u64) -> Profile {
    Profile::Peer {
        name: format!("{PEER_PREFIX}{server}"),
        group: Some(PEER_GROUP.into()),
        dns: vec![peer_name(server)],
        ips: Vec::new(),
    }
}

impl Authority {
    pub fn create(issuer: &str) -> Result<Self, AuthorityError> {
        let now = signing_time::now();
        let new_lineage = |name| -> Result<_, AuthorityError> {
            let ca = Ca::create(name, now)?;
            Ok(Lineage::new(ca.into(), Predecessors::default())?)
        };
        let cas = SigningKeys {
            cluster: new_lineage(CLUSTER_CA)?,
            front_proxy: new_lineage(FRONT_PROXY_CA)?,
            tokens: Tokens::create(issuer)?.into(),
            inherited_clients: None,
        };
        Ok(Self {
            cas: watch::Sender::new(cas.into()),
        })
    }

    /// Creates the keys of a cluster that succeeds a k3s or kubeadm cluster in a migration. The old
    /// cluster's server CA cross-signs the new cluster CA, so that existing clients trust it. The
    /// old CA's key is not kept (ADR 103).
    pub fn create_successor(
        old_cert: &str,
        old_key: &str,
        inherited: Inherited,
    ) -> Result<Self, AuthorityError> {
        // Convert the key to PKCS #8 if it has another format.
        let old_key =
            crate::certificate::encoding::pkcs8(old_key).unwrap_or_else(|| old_key.to_owned());
        let old = Ca::load(old_cert, &old_key)?;
        let (ca, cross_certificate) = old.successor(CLUSTER_CA, signing_time::now())?;
        let pem = AuthorityPem {
            cluster_cert: ca.cert_pem().to_owned(),
            cluster_key: ca.key_pem().to_owned(),
            cluster_predecessors: Predecessors {
                trusted: None,
                cross_certificates: vec![cross_certificate],
            },
            inherited: Some(inherited),
            ..Self::create(DEFAULT_ISSUER)?.to_pem()
        };
        let authority = Self::load(&pem, DEFAULT_ISSUER)?;
        // Check that a client that trusts only the old CA accepts a certificate of the new one.
        let old_trust = tls::chain_verifier(&parse_pem(old_cert))?;
        if !is_valid(&*old_trust, &parse_pem(&authority.issue_admin()?.cert_pem)) {
            return Err(AuthorityError::CrossSigning);
        }
        Ok(authority)
    }

    pub fn load(pem: &AuthorityPem, issuer: &str) -> Result<Self, AuthorityError> {
        Ok(Self {
            cas: watch::Sender::new(
                SigningKeys::load(pem, issuer, IssuerConfig::default())?.into(),
            ),
        })
    }

    pub fn to_pem(&self) -> AuthorityPem {
        let cas = self.cas();
        AuthorityPem {
            cluster_cert: cas.cluster.ca.cert_pem().to_owned(),
            cluster_key: cas.cluster.ca.key_pem().to_owned(),
            front_proxy_cert: cas.front_proxy.ca.cert_pem().to_owned(),
            front_proxy_key: cas.front_proxy.ca.key_pem().to_owned(),
            token_key: cas.tokens.key_pem().to_owned(),
            token_rotation: cas.tokens.rotation.clone(),
            cluster_predecessors: cas.cluster.predecessors.clone(),
            front_proxy_predecessors: cas.front_proxy.predecessors.clone(),
            inherited: cas.tokens.inherited.clone(),
        }
    }

    /// Returns the record that starts a rotation. It has new CAs that sign all further
    /// certificates, and the current CAs stay trusted.
    pub fn rotated(&self) -> Result<AuthorityPem, CertificateError> {
        let (cas, now) = (self.cas(), signing_time::now());
        let (cluster_ca, cluster_predecessors) = cas.cluster.successor(CLUSTER_CA, now)?;
        let (proxy_ca, front_proxy_predecessors) =
            cas.front_proxy.successor(FRONT_PROXY_CA, now)?;
        Ok(AuthorityPem {
            cluster_cert: cluster_ca.cert_pem().to_owned(),
            cluster_key: cluster_ca.key_pem().to_owned(),
            front_proxy_cert: proxy_ca.cert_pem().to_owned(),
            front_proxy_key: proxy_ca.key_pem().to_owned(),
            token_key: cas.tokens.key_pem().to_owned(),
            token_rotation: cas.tokens.rotation.clone(),
            cluster_predecessors,
            front_proxy_predecessors,
            inherited: cas.tokens.inherited.clone(),
        })
    }

    /// Returns a record in which both CAs have new certificates for their current keys.
    pub fn renewed(&self, now: SystemTime) -> Result<AuthorityPem, CertificateError> {
        let cas = self.cas();
        let (cluster_cert, cluster_predecessors) = cas.cluster.renewed(now)?;
        let (front_proxy_cert, front_proxy_predecessors) = cas.front_proxy.renewed(now)?;
        Ok(AuthorityPem {
            cluster_cert,
            front_proxy_cert,
            cluster_predecessors,
            front_proxy_predecessors,
            ..self.to_pem()
        })
    }

    /// Returns a record with a new key for signing tokens. Tokens that the current key has signed
    /// stay valid. `now` is Unix time.
    pub fn with_new_token_key(&self, now: i64) -> Result<AuthorityPem, TokenError> {
        let tokens = self.tokens().successor(now)?;
        Ok(AuthorityPem {
            token_key: tokens.key_pem().to_owned(),
            token_rotation: tokens.rotation,
            ..self.to_pem()
        })
    }

    /// Uses the CAs and the token key of `pem` from now on.
    pub fn replace(&self, pem: &AuthorityPem) -> Result<(), AuthorityError> {
        self.reload(pem, self.tokens().config.clone())
    }

    /// Sets the token issuer. Call it before starting anything that can [`replace`](Self::replace) the keys.
    pub fn set_issuer(&self, config: &IssuerConfig) -> Result<(), AuthorityError> {
        if self.tokens().config == *config {
            return Ok(());
        }
        self.reload(&self.to_pem(), config.clone())
    }

    fn reload(&self, pem: &AuthorityPem, config: IssuerConfig) -> Result<(), AuthorityError> {
        let cas = SigningKeys::load(pem, &self.tokens().default_issuer, config)?;
        self.cas.send_replace(cas.into());
        Ok(())
    }

    pub fn cas(&self) -> Arc<SigningKeys> {
        self.cas.borrow().clone()
    }

    /// A receiver that is notified at each step of a rotation.
    pub fn changes(&self) -> watch::Receiver<Arc<SigningKeys>> {
        self.cas.subscribe()
    }

    /// Resolves when a rotation makes the client certificate `chain` invalid, by ending the trust
    /// in its CA. The future stays pending for a chain that is empty or was never valid.
    pub fn revoked(
        &self,
        chain: Arc<[CertificateDer<'static>]>,
    ) -> impl Future<Output = ()> + use<> {
        let mut changes = self.changes();
        let mut before = changes.borrow_and_update().clone();
        async move {
            while !chain.is_empty() && changes.changed().await.is_ok() {
                let after = changes.borrow_and_update().clone();
                if !after.accepts(&chain) && before.accepts(&chain) {
                    return;
                }
                before = after;
            }
            std::future::pending().await
        }
    }

    pub fn was_rotated(&self) -> bool {
        !self.cas().cluster.predecessors.is_empty()
    }

    /// Verifies users' certificates.
    pub fn client_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        self.cas.borrow().cluster.client_verifier.clone()
    }

    /// Verifies the certificates of front proxies.
    pub fn front_proxy_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        self.cas.borrow().front_proxy.client_verifier.clone()
    }

    pub fn tokens(&self) -> Arc<Tokens> {
        self.cas.borrow().tokens.clone()
    }

    /// The cluster CA that signs new certificates.
    pub fn cluster_ca(&self) -> Arc<Ca> {
        self.cas().cluster.ca.clone()
    }

    /// The CA bundle in PEM, as in `ca.crt` and `certificate-authority-data`. It has two certificates during a
    /// rotation.
    pub fn ca_pem(&self) -> String {
        self.cas().cluster.bundle()
    }

    /// Generates a key and its certificate. The `issue_*` functions all return a new key.
    fn issue(&self, profile: &Profile) -> Result<Issued, CertificateError> {
        let cluster = &self.cas().cluster;
        let issued = cluster
            .ca
            .issue(profile, signing_time::now(), LEAF_VALIDITY)?;
        Ok(cluster.with_cross_certificates(issued))
    }

    /// Certifies the key of a CSR. The `sign_*` functions all leave the private key with its owner.
    /// With [`NotBefore::Epoch`], the certificate is valid from 1970, so that even a machine whose
    /// clock is far behind accepts it.
    fn sign(
        &self,
        csr_pem: &str,
        profile: &Profile,
        start: NotBefore,
    ) -> Result<String, CertificateError> {
        let cluster = &self.cas().cluster;
        let now = signing_time::now();
        let leaf = cluster
            .ca
            .sign_request(csr_pem, profile, start, now, LEAF_VALIDITY)?;
        Ok(cluster.append_cross_certificates(leaf))
    }

    /// Signs an approved CertificateSigningRequest.
    pub fn sign_approved(
        &self,
        approved: &Approved<'_>,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<String, CertificateError> {
        let cluster = &self.cas().cluster;
        Ok(cluster.append_cross_certificates(cluster.ca.sign_approved(approved, now, ttl)?))
    }

    /// The SHA-256 of the cluster CA's certificate (DER), in hex. A join token contains it.
    pub fn ca_hash(&self) -> String {
        hex::encode(Sha256::digest(self.cluster_ca().der()))
    }

    /// Issues the certificate with which a server serves the API. The chain has the leaf first, and
    /// the cluster CA last.
    pub fn issue_server(&self, dns: &[String], ips: &[IpAddr]) -> Result<Issued, CertificateError> {
        let profile = Profile::Server {
            name: "kube-apiserver".into(),
            group: None,
            dns: dns.to_vec(),
            ips: ips.to_vec(),
        };
        let leaf = self.issue(&profile)?;
        // The chain carries the CA itself, so that a joining node can compare the CA's hash with
        // the hash in its join token.
        Ok(Issued {
            cert_pem: format!("{}{}", leaf.cert_pem, self.ca_pem()),
            key_pem: leaf.key_pem,
        })
    }

    /// Issues a user's certificate, with `name` as its CN and `group` as its O.
    pub fn issue_client(
        &self,
        name: &str,
        group: Option<&str>,
    ) -> Result<Issued, CertificateError> {
        let profile = Profile::Client {
            name: name.into(),
            group: group.map(Into::into),
        };
        self.issue(&profile)
    }

    /// The client certificate of the administrator's kubeconfig.
    pub fn issue_admin(&self) -> Result<Issued, CertificateError> {
        self.issue_client("kubernetes-admin", Some(user::MASTERS))
    }

    /// The client certificate with which the API server calls the kubelet API of nodes.
    pub fn issue_kubelet_client(&self) -> Result<Issued, CertificateError> {
        self.issue_client("kube-apiserver-kubelet-client", Some(user::MASTERS))
    }

    /// The client certificate with which the API server calls aggregated API servers.
    pub fn issue_front_proxy_client(&self) -> Result<Issued, CertificateError> {
        let profile = Profile::Client {
            name: "front-proxy-client".into(),
            group: None,
        };
        let proxy = &self.cas().front_proxy;
        let issued = proxy
            .ca
            .issue(&profile, signing_time::now(), LEAF_VALIDITY)?;
        Ok(proxy.with_cross_certificates(issued))
    }

    /// Signs a server's peer certificate, which is both its TLS client certificate and its serving
    /// certificate on the Raft port.
    pub fn sign_peer(&self, server: u64, csr_pem: &str) -> Result<String, CertificateError> {
        self.sign(csr_pem, &peer_profile(server), NotBefore::Epoch)
    }

    /// Issues a server's peer certificate for the Raft port, with a new key.
    pub fn issue_peer(&self, server: u64) -> Result<Issued, CertificateError> {
        self.issue(&peer_profile(server))
    }

    /// Signs a node's client certificate, for the user `system:node:<name>`. `machine` has the
    /// node's name, and a UID that distinguishes it from an earlier, revoked machine of that name.
    pub fn sign_node_client(
        &self,
        machine: &Machine,
        csr_pem: &str,
        start: NotBefore,
    ) -> Result<String, CertificateError> {
        let profile = Profile::Machine {
            name: format!("system:node:{}", machine.node),
            uid: machine.uid.clone(),
            group: Some(user::NODES.into()),
        };
        self.sign(csr_pem, &profile, start)
    }

    /// Signs the client certificate of a node's DNS server or Ingress proxy.
    pub fn sign_node_service(
        &self,
        service: user::NodeService,
        machine: &Machine,
        csr_pem: &str,
    ) -> Result<String, CertificateError> {
        let profile = Profile::Machine {
            name: service.user_name(&machine.node),
            uid: machine.uid.clone(),
            group: Some(service.group.into()),
        };
        self.sign(csr_pem, &profile, NotBefore::Epoch)
    }

    /// Signs the serving certificate of a node's kubelet API (port 10250).
    pub fn sign_node_server(
        &self,
        node: &str,
        csr_pem: &str,
        ips: &[IpAddr],
        start: NotBefore,
    ) -> Result<String, CertificateError> {
        let profile = Profile::Server {
            name: format!("system:node:{node}"),
            group: Some(user::NODES.into()),
            dns: vec![node.into()],
            ips: ips.to_vec(),
        };
        self.sign(csr_pem, &profile, start)
    }
}
