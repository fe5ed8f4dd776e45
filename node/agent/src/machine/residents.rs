//! What the daemon and the keepers of its resident processes (DNS, the API load balancer, the Ingress proxy) tell each other.

use std::collections::BTreeMap;

use caravel_network::services::DnsPorts;
use tokio::sync::watch;

#[derive(Clone, Debug)]
pub struct Residents {
    /// The last error of each process that keeps exiting, by its command.
    pub failures: watch::Sender<BTreeMap<&'static str, String>>,
    /// Where the DNS process that serves listens. While it is being replaced, that is the predecessor.
    pub dns_ports: watch::Sender<DnsPorts>,
    /// Where the packet rules send DNS. `None` until this daemon has applied its rules.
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

/// Wakes the subscribers only if that is a change, and returns whether it is.
pub(crate) fn publish<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|old| {
        let is_changed = *old != new;
        *old = new;
        is_changed
    })
}
