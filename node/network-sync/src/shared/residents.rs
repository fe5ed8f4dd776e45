//! The state that the agent shares with the supervisors of its *residents*, the processes that
//! outlive the daemon: DNS, the API load balancer and the Ingress proxy.

use std::collections::BTreeMap;

use caravel_network::services::DnsPorts;
use tokio::sync::watch;

#[derive(Clone, Debug)]
pub struct Residents {
    /// The last error of each process that keeps exiting, by its command.
    pub failures: watch::Sender<BTreeMap<&'static str, String>>,
    /// The ports of the active DNS process. While a new process starts up to replace it, that is
    /// still the old one.
    pub dns_ports: watch::Sender<DnsPorts>,
    /// The ports to which the Service rules send DNS queries. `None` until this daemon has applied its rules.
    pub translated_to: watch::Sender<Option<DnsPorts>>,
}

impl Residents {
    pub fn new(dns_ports: DnsPorts) -> Self {
        Self {
            failures: watch::Sender::default(),
            dns_ports: watch::Sender::new(dns_ports),
            translated_to: watch::Sender::default(),
        }
    }
}
