//! Detects a clone, which is a machine with a copy of a running node's disk. The clone must not
//! register as that node, or start that node's pods.
//!
//! A clone is indistinguishable from a node that rebooted with a new address, until one of two
//! things happens. If the node's Lease is renewed, the *original* machine is still running, and
//! this machine is a clone. If the Lease expires, this machine may register.

use std::time::Duration;

use caravel_net::node::{is_alive, other_machine};
use caravel_node_state::api::Api;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::config::NodeConfig;
use crate::config::daemon::Original;

#[derive(Debug, thiserror::Error)]
pub(super) enum Conflict {
    #[error(
        "this machine is a clone of the node at {0}: delete tls in node-data-dir, and join with another node-name. To replace that node, stop it and restart this one"
    )]
    Clone(String),
    #[error("the node may still be running at {0}: waiting for its Lease to expire")]
    MayBeRunning(String),
}

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Fails while `node` belongs to another machine. This function sleeps before it fails, to slow
/// down the caller's retries.
pub(super) async fn check(
    config: &NodeConfig,
    boot_id: &str,
    api: &Api,
    node: &Node,
) -> kube::Result<()> {
    let addresses = Vec::from_iter(config.node_ips());
    // The address of the machine that last wrote the Node's status, unless that is this machine.
    let Some(other) = other_machine(node, &addresses, boot_id) else {
        return Ok(());
    };
    let leases = api.namespaced::<Lease>("kube-node-lease");
    let lease = api.request(leases.get_opt(&config.name)).await?;
    // This state persists between calls. It becomes `Exists` once `observe` has seen two different
    // renewal times.
    let original = &config.daemon.original;
    if let Some(renewed) = lease.and_then(|lease| lease.spec?.renew_time) {
        original.lock().observe(renewed);
    }
    let conflict = if *original.lock() == Original::Exists {
        Conflict::Clone(other.to_string())
    } else if is_alive(node) {
        Conflict::MayBeRunning(other.to_string())
    } else {
        return Ok(());
    };
    tokio::time::sleep(RETRY_DELAY).await;
    Err(kube::Error::Service(conflict.into()))
}
