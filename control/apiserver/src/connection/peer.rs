//! The address and the client certificate of a connection's peer.

use caravel_auth::UserInfo;
use caravel_auth::validity::Validity;
use caravel_tls::pake::Session;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The client of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The peer's address; absent for calls without a socket.
    pub address: Option<SocketAddr>,
    /// The certificate chain that it presented, which is not verified yet.
    pub certificates: Arc<[CertificateDer<'static>]>,
    /// The password-authenticated key exchange (PAKE) of this connection. A joining machine uses it
    /// to prove that it knows a join secret chosen by an administrator. It is `None` for TLS
    /// versions before 1.3.
    pub pake: Option<Arc<Session>>,
    /// The time of the chain's last verification, and the user that the certificate names. This is
    /// cached because verification costs more than most requests.
    cached_user: Arc<Mutex<Option<(Instant, UserInfo)>>>,
    /// The client certificate's expiry, which is parsed on first use.
    not_after: Arc<OnceLock<Option<SystemTime>>>,
}

/// The time after which a connection's certificate is verified again, since it may have expired.
const VERIFICATION_TTL: Duration = Duration::from_secs(60);

impl Peer {
    /// `certificates` is the chain that the client presented, leaf first.
    #[must_use]
    pub fn new(address: Option<SocketAddr>, certificates: Vec<CertificateDer<'static>>) -> Self {
        Self {
            address,
            certificates: certificates.into(),
            pake: None,
            cached_user: Arc::default(),
            not_after: Arc::default(),
        }
    }

    /// The cached user of the client certificate, unless it is time to verify the chain again.
    pub(crate) fn cached_user(&self) -> Option<UserInfo> {
        self.cached_user
            .lock()
            .as_ref()
            .filter(|(at, _)| at.elapsed() < VERIFICATION_TTL)
            .map(|(_, user)| user.clone())
    }

    /// Whether a request has authenticated with the certificate as a node.
    pub(crate) fn is_node(&self) -> bool {
        let cached_user = self.cached_user.lock();
        cached_user
            .as_ref()
            .is_some_and(|(_, user)| user.as_node().is_some())
    }

    /// Whether a request has authenticated with the certificate as a node's DNS server or Ingress proxy.
    pub(crate) fn is_node_service(&self) -> bool {
        use caravel_auth::user::{DNS_SERVER, INGRESS_PROXY};
        let cached_user = self.cached_user.lock();
        let is_service = |service| {
            cached_user
                .as_ref()
                .is_some_and(|(_, user)| user.as_node_service(service).is_some())
        };
        is_service(DNS_SERVER) || is_service(INGRESS_PROXY)
    }

    /// The time until the client certificate expires.
    pub(crate) fn remaining_validity(&self) -> Option<Duration> {
        let parse = || {
            let leaf = self.certificates.first()?;
            Some(Validity::of_der(leaf)?.not_after)
        };
        let not_after = (*self.not_after.get_or_init(parse))?;
        Some(
            not_after
                .duration_since(caravel_api::clock::trusted())
                .unwrap_or_default(),
        )
    }

    /// Caches the user of a certificate that has just been verified.
    pub(crate) fn cache_user(&self, user: &UserInfo) {
        *self.cached_user.lock() = Some((Instant::now(), user.clone()));
    }
}
