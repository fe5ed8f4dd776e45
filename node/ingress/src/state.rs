//! Everything that a request needs: routes, their pods, and certificates. It is replaced whole, except that pods change in place.

use std::sync::Arc;

use caravel_ingress_rules::Table;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::certificates::Certificates;
use crate::upstreams::Upstreams;

/// `None` until the cluster has been read once.
pub(crate) type Current = watch::Sender<Option<Arc<State>>>;

pub(crate) struct State {
    pub table: Arc<Table>,
    pub upstreams: Arc<Upstreams>,
    pub counters: Arc<crate::traffic::Counters>,
    pub certificates: Certificates,
    /// Whether the class and an Ingress of it exist.
    pub is_needed: bool,
}

impl State {
    pub fn certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let secret = self.table.secret(host).or(self.table.default_secret())?;
        self.certificates.get(secret).cloned()
    }
}
