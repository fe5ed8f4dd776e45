//! Renews the Lease on a node with fenced pods. A *fenced* pod has opted in to run only while its
//! node keeps renewing its Lease. The *ledger* has each such pod's deadline, at which the pod is
//! killed (ADR 90).
//!
//! A renewal has three steps:
//!
//! 1. `renew_at` writes the Lease, with an annotation that lists the fenced pods. The write is
//!    conditional on the resource version, so that a delayed request cannot restore an older list.
//! 2. If the write succeeds, `renew_at` has the ledger extend the pods' deadlines.
//! 3. `confirm` lets a new or stopped pod start, if the pod still belongs to this node.
//!
//! If the node stays silent for too long, the control plane's leader *revokes* the listed pods: it
//! records them in another annotation, and deletes them so that they can run elsewhere.

use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_fencing::{Ledger, Renewal};
use caravel_node_state::api::{Api, code};
use caravel_pod::fencing::{Coverage, Revocation};
use futures::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::{NAMESPACE, renew, spec};

const READS_AT_ONCE: usize = 4;

pub(super) struct FencedRenewal<'a> {
    pub api: &'a Api,
    pub node: &'a str,
    pub ledger: &'a Ledger,
    /// The timeout of the machine's watchdog device, or zero if it has none.
    pub watchdog: Duration,
    /// The timeout of each request.
    pub timeout: Duration,
}

impl FencedRenewal<'_> {
    /// Renews the Lease. `known_version` is its resource version after the last successful renewal.
    pub async fn run(&self, known_version: Option<String>) -> kube::Result<Lease> {
        if let Some(version) = known_version {
            match self.renew_at(&version).await {
                // The Lease was deleted or changed since then, so its version is read below.
                Err(error) if matches!(code(&error), Some(404 | 409)) => {}
                result => return result,
            }
        }
        let leases = self.api.namespaced::<Lease>(NAMESPACE);
        let lease = match self
            .api
            .within(self.timeout, leases.get_opt(self.node))
            .await?
        {
            Some(lease) => lease,
            // An ordinary renewal creates the missing Lease.
            None => renew(self.api, self.node, None).await?,
        };
        match &lease.metadata.resource_version {
            Some(version) => self.renew_at(version).await,
            // The Node has been deleted, so no Lease was created.
            None => Ok(lease),
        }
    }

    async fn renew_at(&self, version: &str) -> kube::Result<Lease> {
        // `renewal` has the pods to list. It is passed back to the ledger after the write.
        let renewal = self.ledger.begin(self.watchdog);
        let now = time::now_micro();
        // The `Coverage` annotation promises the leader that the pods will have stopped `seconds`
        // after this renewal, unless another renewal follows.
        let coverage = Coverage {
            pods: renewal.listed.clone(),
            seconds: renewal.leader_wait_seconds,
            renewal: now.as_microsecond(),
        };
        let annotations = json!({Coverage::KEY: json!(coverage).to_string()});
        let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}, "spec": spec(self.node, now)});
        let leases = self.api.namespaced::<Lease>(NAMESPACE);
        let lease = self
            .api
            .within(
                self.timeout,
                leases.patch(self.node, &PatchParams::default(), &Patch::Merge(&patch)),
            )
            .await?;
        // The leader sees a renewal only if the write changed the object, so a no-op must not extend any deadline.
        if lease.metadata.resource_version.as_deref() != Some(version) {
            let revoked = Revocation::of(&lease).unwrap_or_default().pods;
            match self.ledger.extend(&renewal, &revoked) {
                Ok(unconfirmed) => self.confirm(&renewal, unconfirmed).await,
                Err(error) => {
                    tracing::error!(%error, "the deadlines of fenced pods were not extended")
                }
            }
        }
        Ok(lease)
    }

    /// Reads each pod from the API server, so that the ledger can confirm that the pod still
    /// belongs to this node. Pods that are not read in time wait for the next renewal.
    async fn confirm(&self, renewal: &Renewal, pods: Vec<(String, ObjectName)>) {
        let reads = futures::stream::iter(pods).for_each_concurrent(READS_AT_ONCE, |(uid, name)| async move {
            let pod = match self.api.namespaced::<Pod>(&name.namespace).get_opt(&name.name).await {
                Ok(pod) => pod,
                // A node may read only its own pods, so 403 means that this pod is no longer on the
                // node.
                Err(error) if code(&error) == Some(403) => None,
                Err(error) => return tracing::warn!(pod = %name, %error, "fenced pod not read"),
            };
            if let Err(error) = self.ledger.confirm(renewal, &uid, pod.as_ref()) {
                tracing::error!(pod = %name, %error, "the deadline of a fenced pod was not written");
            }
        });
        _ = tokio::time::timeout(self.timeout, reads).await;
    }
}
