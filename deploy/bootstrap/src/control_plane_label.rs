//! Keeps the label `node-role.kubernetes.io/control-plane` on the Node of a machine that runs both
//! a node and a server.
//!
//! A node may not give itself a role, so the server's administrator credentials are used.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use caravel_client::{Api, Kubeconfig, connect, describe};
use caravel_host::Backoff;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};

const LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The first retry delay. It doubles up to `PERIOD`.
const FIRST_RETRY: Duration = Duration::from_millis(100);
/// How often the label is checked, because the Node may be deleted and registered again.
const PERIOD: Duration = Duration::from_secs(30);

/// Keeps the label on `node`, through this machine's server at the URL `server`. This function
/// first waits for the file `identity`, which the node writes once it has joined. Until then, a
/// Node of that name may belong to another machine.
pub async fn run(kubeconfig: &Path, server: &str, node: &str, identity: &Path) -> Infallible {
    while !identity.exists() {
        tokio::time::sleep(FIRST_RETRY).await;
    }
    let mut backoff = Backoff::new(FIRST_RETRY, PERIOD);
    let mut pause = backoff.next_delay();
    loop {
        // The supervisor reports a stall if this guard is held for longer than its limit.
        let busy = caravel_supervisor::busy_for(PERIOD * 2);
        let labelled = tokio::time::timeout(PERIOD, label(kubeconfig, server, node)).await;
        drop(busy);
        match labelled.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => pause = PERIOD,
            // Failures are expected during start-up. Start-up counts as over once the pause is
            // `PERIOD`, which is after a success or when the back-off has reached its maximum.
            Err(error) if pause == PERIOD => {
                tracing::warn!("the label {LABEL} is not set: {}", describe(&error))
            }
            Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        // The pause never shrinks, so it stays at `PERIOD` after the first success.
        pause = pause.max(backoff.next_delay());
    }
}

/// Sets the label to "true", as k3s does. An existing value is kept, such as kubeadm's empty one.
async fn label(kubeconfig: &Path, server: &str, name: &str) -> anyhow::Result<()> {
    let kubeconfig = Kubeconfig::parse(&std::fs::read_to_string(kubeconfig)?)?;
    let nodes = Api::<Node>::all(connect::connect(&kubeconfig.at(server).config()).await?);
    let labels = nodes.get(name).await?.metadata.labels.unwrap_or_default();
    if !labels.contains_key(LABEL) {
        let patch = serde_json::json!({"metadata": {"labels": {LABEL: "true"}}});
        nodes
            .patch(name, &PatchParams::default(), &Patch::Merge(&patch))
            .await?;
    }
    Ok(())
}
