//! Retries the CNI DELs that have failed, so that plugins release the addresses of deleted pods.

use std::sync::Arc;
use std::time::Duration;

use caravel_cni::Attachments;
use caravel_host::Backoff;
use caravel_supervisor::busy_for;

use crate::shared::warnings::{NodeEvents, Warnings};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// The time after which the supervisor considers one pass of retries to be stuck. The time is long
/// because a pass may wait for a plugin's timeout once for each deleted pod.
const STALL_LIMIT: Duration = Duration::from_secs(3600);
/// The most failures that are reported as warnings at one time.
const MAX_REPORTED: usize = 4;

#[derive(Clone)]
pub(crate) struct Deletions {
    pub attachments: Arc<Attachments>,
    pub node_events: NodeEvents,
}

impl Deletions {
    pub async fn run(self) {
        let mut warnings = Warnings::default();
        let mut backoff = RETRY_BACKOFF;
        loop {
            let stall_guard = busy_for(STALL_LIMIT);
            let failures = self.attachments.retry_deletions().await;
            drop(stall_guard);
            if failures.is_empty() {
                backoff.reset();
            }
            let remedy = "repair the plugin; the node tries again for about 100 minutes";
            let reported = failures.iter().take(MAX_REPORTED).map(|(pod, error)| {
                (
                    format!("the network of the pod {pod} is not deleted: {error}"),
                    remedy.to_owned(),
                )
            });
            warnings.set(&self.node_events, "FailedCNIDelete", reported.collect());
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}
