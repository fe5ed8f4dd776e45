//! Receives the API server's stream of NetworkPolicies, and of the namespaces and pods that they
//! may select. Updates arrive in batches that each end with `Update::Synced`, and the first batch
//! is a full snapshot. The last state is kept while no server responds.
//!
//! The state is stored in `Policies::received` with its revision. A new pod does not start until
//! the node enforces the policies up to the pod's own resource version.

use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking_if_large;
use caravel_node_state::api::{Api, code};
use caravel_pod::policy_feed::{HEARTBEAT, PATH, Update};
use futures::{AsyncBufReadExt, StreamExt};
use imbl::OrdMap;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};
use tokio::time::error::Elapsed;

use super::{Policies, Received};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay after a stream that the server closed.
const RECONNECT_DELAY: Duration = Duration::from_millis(10);
/// A revision above every resource version, which lets every pod start at once.
const START_ALL_PODS: u64 = u64::MAX;
const LIST_POLICIES_PATH: &str = "/apis/networking.k8s.io/v1/networkpolicies?limit=1";

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Api(#[from] Box<kube::Error>),
    #[error(transparent)]
    NoHeartbeat(#[from] Elapsed),
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("the stream ended before it was complete")]
    Incomplete,
}

impl StreamError {
    fn is_forbidden_or_not_found(&self) -> bool {
        matches!(self, Self::Api(error) if matches!(code(error), Some(403 | 404)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Batch {
    /// The updates replace all previous objects.
    Snapshot,
    Incremental,
}

#[derive(Clone)]
pub(crate) struct Feed {
    /// False on a node that leaves policies to a CNI plugin.
    pub is_enabled: bool,
    pub api: Api,
    pub policies: Policies,
}

impl Feed {
    /// Returns only if policies are disabled.
    pub async fn run(self) {
        if !self.is_enabled {
            // An empty snapshot removes any rules that remain from when policies were enabled.
            return self.apply(Vec::new(), Batch::Snapshot, START_ALL_PODS);
        }
        loop {
            let Err(error) = self.stream().await else {
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            };
            // Call `lacks_policies` after any error: if this server is down, the failure of that
            // request makes the client switch to another server.
            let is_resource_missing = lacks_policies(&self.api).await;
            if is_resource_missing && error.is_forbidden_or_not_found() {
                // The server's release has no NetworkPolicy. If no server has sent a snapshot yet,
                // let pods start without policies. Otherwise keep the policies, and try another
                // server.
                if self.policies.received.lock().objects.is_none() {
                    self.policies.received.lock().revision = START_ALL_PODS;
                    self.policies.request_sync();
                } else {
                    tracing::warn!("this server's release has no NetworkPolicy: trying another");
                    self.api.reconnect().await;
                }
            } else {
                tracing::warn!(%error, "the stream of NetworkPolicies was interrupted");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn stream(&self) -> Result<(), StreamError> {
        let client = self.api.client();
        let request = http::Request::get(PATH).body(Vec::new())?;
        let body = self
            .api
            .request(client.request_stream(request))
            .await
            .map_err(Box::new)?;
        let mut lines = std::pin::pin!(body.lines());
        let mut updates = Vec::new();
        let mut batch = Batch::Snapshot;
        let mut batch_bytes = 0;
        while let Some(line) = tokio::time::timeout(HEARTBEAT * 3, lines.next()).await? {
            // The supervisor reports a stall if this guard is held for too long.
            let _stall_guard = caravel_supervisor::busy();
            let line = line?;
            batch_bytes += line.len();
            // Yield now and then, or all buffered lines would be parsed in one poll.
            tokio::task::coop::consume_budget().await;
            match blocking_if_large(line.len(), || serde_json::from_str(&line))? {
                Update::Synced(revision) => {
                    let updates = std::mem::take(&mut updates);
                    blocking_if_large(batch_bytes, || self.apply(updates, batch, revision));
                    batch = Batch::Incremental;
                    batch_bytes = 0;
                }
                update => updates.push(update),
            }
        }
        // If `batch` is still `Snapshot`, the stream ended before its first `Synced`.
        if batch == Batch::Snapshot {
            return Err(StreamError::Incomplete);
        }
        Ok(())
    }

    /// Applies a batch of updates.
    fn apply(&self, updates: Vec<Update>, batch: Batch, revision: u64) {
        // Only this task writes, so the lock need not be held during the update.
        let before = match batch {
            Batch::Snapshot => None,
            Batch::Incremental => self.policies.received.lock().objects.clone(),
        };
        let mut objects = before.unwrap_or_default();
        for update in updates {
            let objects = Arc::make_mut(&mut objects);
            match update {
                Update::Policy(key, json) => {
                    let policy = json.map(|json| decode(&key, json.get()));
                    set(&mut objects.policies, key, policy);
                }
                Update::Namespace(name, labels) => set(&mut objects.namespaces, name, labels),
                Update::Pod(key, peer) => set(&mut objects.pods, key, peer),
                Update::Synced(_) => {}
            }
        }
        let objects = Some(objects);
        *self.policies.received.lock() = Received { objects, revision };
        self.policies.request_sync();
    }
}

/// Decodes a policy. An invalid policy becomes a deny-all policy for its namespace, instead of an
/// error that would stop the updates for all namespaces.
fn decode(key: &str, json: &str) -> NetworkPolicy {
    caravel_codec::from_slice(json.as_bytes()).unwrap_or_else(|error| {
        tracing::warn!(policy = key, %error, "invalid NetworkPolicy: denying all traffic of its namespace");
        let spec = NetworkPolicySpec {
            policy_types: Some(vec!["Ingress".into(), "Egress".into()]),
            ..NetworkPolicySpec::default()
        };
        NetworkPolicy { spec: Some(spec), ..NetworkPolicy::default() }
    })
}

fn set<T>(all: &mut OrdMap<String, Arc<T>>, key: String, value: Option<T>) {
    match value {
        Some(value) => all.insert(key, Arc::new(value)),
        None => all.remove(&key),
    };
}

/// Whether the API server does not serve the NetworkPolicy resource at all.
async fn lacks_policies(api: &Api) -> bool {
    let Ok(request) = http::Request::get(LIST_POLICIES_PATH).body(Vec::new()) else {
        return false;
    };
    let response = api.request(api.client().request_text(request)).await;
    response.is_err_and(|error| code(&error) == Some(404))
}
