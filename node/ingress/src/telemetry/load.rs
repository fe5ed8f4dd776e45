//! Tracks the load on each Service port for autoscaling, and which ports have had recent requests
//! (ADR 62). The *reporter* is the task that samples this load and sends it to the node's daemon.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use caravel_api::ObjectName;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The load on one Service port. This value exists as long as a route uses the port, even if the
/// pods change.
#[derive(Debug, Default)]
pub(crate) struct Load {
    pub service: ObjectName,
    /// The pods that could not be reached.
    pub failures: crate::pool::balancer::Failures,
    pub pods: watch::Sender<Pods>,
    /// Whether a pod has accepted a connection since the Service last had no pods.
    pub is_listening: AtomicBool,
    /// Of the requests that wait for a pod, only the one that holds this lock tries to connect.
    pub probe: tokio::sync::Mutex<()>,
    /// The requests that have arrived since the last sample.
    pub requests: AtomicU64,
    /// The requests in flight.
    pub open: AtomicU64,
    /// The requests that wait for the Service to be scaled up from zero.
    pub waiting: AtomicU64,
    /// Whether the reporter is sampling this port, or has been asked to.
    pub is_sampled: AtomicBool,
}

/// The port's current endpoints, which waiting requests watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pods {
    /// Whether the Service scales to zero, and is scaled up when a request waits for it.
    pub scales_to_zero: bool,
    pub addresses: Arc<[SocketAddr]>,
}

impl PartialEq for Load {
    fn eq(&self, other: &Self) -> bool {
        self.service == other.service
    }
}

impl Eq for Load {}

impl Load {
    pub fn of(service: &ObjectName) -> Arc<Self> {
        Arc::new(Self {
            service: service.clone(),
            ..Self::default()
        })
    }

    pub fn set_pods(&self, scales_to_zero: bool, addresses: &[SocketAddr]) {
        if addresses.is_empty() {
            self.is_listening.store(false, SeqCst);
        }
        self.failures.retain(addresses);
        let addresses = addresses.into();
        self.pods.send_replace(Pods {
            scales_to_zero,
            addresses,
        });
    }
}

/// The channel through which requests notify the reporter.
#[derive(Default)]
pub(crate) struct Loads {
    /// The ports that were idle and now have a request.
    pub newly_active_ports: Mutex<Vec<Arc<Load>>>,
    /// Whether a request has begun to wait for a Service that had no waiting request before.
    pub has_new_waiter: AtomicBool,
    pub changed: Notify,
}

/// A guard that counts a request as open.
pub(crate) struct Open(Arc<Load>);

/// A guard that counts a request as waiting for a pod.
pub(crate) struct Waiting<'a>(&'a Load);

impl Loads {
    /// Counts a new request, and asks the reporter to sample its port.
    pub fn open(&self, load: &Arc<Load>) -> Open {
        load.requests.fetch_add(1, SeqCst);
        load.open.fetch_add(1, SeqCst);
        // The plain read spares most requests the atomic write.
        if !load.is_sampled.load(SeqCst) && !load.is_sampled.swap(true, SeqCst) {
            self.newly_active_ports.lock().push(load.clone());
            self.changed.notify_one();
        }
        Open(load.clone())
    }

    /// Counts a request as waiting, or returns `None` if `limit` requests are already waiting.
    pub fn wait<'a>(&self, load: &'a Load, limit: u64) -> Option<Waiting<'a>> {
        let already_waiting = load.waiting.fetch_add(1, SeqCst);
        // If the request is over the limit, dropping this guard undoes the count.
        let guard = Waiting(load);
        if already_waiting == 0 {
            self.has_new_waiter.store(true, SeqCst);
            self.changed.notify_one();
        }
        (already_waiting < limit).then_some(guard)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, SeqCst);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}
