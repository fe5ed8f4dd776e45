//! Keeps a machine with a copy of a running node's disk from registering as that node, and so from starting its pods.
//!
//! A clone cannot be told from a node that rebooted with a new address, until the Lease is renewed by the original or expires.

use std::time::Duration;

use caravel_net::node::{is_alive, other_machine};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use parking_lot::Mutex;

use crate::context::NodeContext;

const PAUSE: Duration = Duration::from_secs(3);

/// Outlives a reload of the daemon.
static ORIGINAL: Mutex<Original> = Mutex::new(Original::Unseen);

#[derive(Clone, Debug, PartialEq)]
enum Original {
    Unseen,
    LastRenewed(MicroTime),
    /// It has renewed its Lease since, so it keeps its name through its own reboots.
    Exists,
}

impl Original {
    fn observe(&mut self, renewed: MicroTime) {
        match self {
            Self::Unseen => *self = Self::LastRenewed(renewed),
            Self::LastRenewed(first) if *first != renewed => *self = Self::Exists,
            Self::LastRenewed(_) | Self::Exists => {}
        }
    }
}

/// Fails, after a pause, while `node` belongs to another machine.
pub(super) async fn check(context: &NodeContext, node: &Node) -> kube::Result<()> {
    let addresses = Vec::from_iter(context.config.node_ips());
    let Some(other) = other_machine(node, &addresses, &context.machine.boot_id) else {
        return Ok(());
    };
    let leases = context.api.namespaced::<Lease>("kube-node-lease");
    let lease = context
        .api
        .request(leases.get_opt(&context.config.name))
        .await?;
    if let Some(renewed) = lease.and_then(|lease| lease.spec?.renew_time) {
        ORIGINAL.lock().observe(renewed);
    }
    let message = if *ORIGINAL.lock() == Original::Exists {
        format!(
            "this machine is a clone of the node at {other}: delete tls in node-data-dir, and join with another node-name. To replace that node, stop it and restart this one"
        )
    } else if is_alive(node) {
        format!("the node may still be running at {other}: waiting for its Lease to expire")
    } else {
        return Ok(());
    };
    context
        .shutdown
        .run_until_cancelled(tokio::time::sleep(PAUSE))
        .await;
    Err(kube::Error::Service(message.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_proves_that_the_original_exists() {
        let mut original = Original::Unseen;
        for (second, exists) in [(5, false), (5, false), (15, true), (15, true)] {
            original.observe(MicroTime(jiff::Timestamp::from_second(second).unwrap()));
            assert_eq!(original == Original::Exists, exists, "{second}");
        }
    }
}
