//! Follows the API server's stream of NetworkPolicies and their peers. What is known stays known while no server answers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking_if_large;
use caravel_network::policy::Objects;
use caravel_pod::policy_feed::{HEARTBEAT, PATH, Update};
use futures::{AsyncBufReadExt, StreamExt};
use imbl::OrdMap;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::sources::api::{Api, code};

const RETRY: Duration = Duration::from_millis(500);
/// Between a stream that the server ended and the next.
const RESUME: Duration = Duration::from_millis(10);
const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies?limit=1";

#[derive(Default)]
pub(crate) struct Feed {
    pub known: Mutex<Known>,
    /// Also notified when a pod of this node gets or loses its IP, or changes its labels.
    pub changed: Notify,
}

#[derive(Clone, Default)]
pub(crate) struct Known {
    /// `None` until a stream has been complete once.
    pub objects: Option<Arc<Objects>>,
    /// Every policy up to this revision is in `objects`. The maximum while the server is of a release without NetworkPolicy.
    pub revision: u64,
}

/// What the kernel's rules cover.
#[derive(Default)]
pub(crate) struct InForce {
    pub revision: u64,
    /// By UID, each pod's IP and the revision of its namespace's policies. `None` where pods need no rules of their own, because
    /// there is no policy.
    pub pods: Option<BTreeMap<String, (IpAddr, u64)>>,
    pub error: Option<String>,
}

impl Feed {
    /// For a node that leaves policies to a CNI plugin.
    pub fn assume_no_policies(&self) {
        *self.known.lock() = Known {
            objects: Some(Arc::default()),
            revision: u64::MAX,
        };
        self.changed.notify_one();
    }

    pub async fn follow(&self, api: &Api) {
        loop {
            let Err(error) = self.stream(api).await else {
                tokio::time::sleep(RESUME).await;
                continue;
            };
            let is_refused = matches!(error.downcast_ref().and_then(code), Some(403 | 404));
            // The request also moves to another server if this one is down.
            if lacks_policies(api).await && is_refused {
                if self.known.lock().objects.is_none() {
                    self.known.lock().revision = u64::MAX;
                    self.changed.notify_one();
                } else {
                    tracing::warn!("this server's release has no NetworkPolicy: trying another");
                    api.reconnect().await;
                }
            } else {
                tracing::warn!(%error, "the stream of NetworkPolicies was interrupted");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn stream(&self, api: &Api) -> anyhow::Result<()> {
        let (client, request) = (api.client(), http::Request::get(PATH).body(Vec::new())?);
        let body = api.request(client.request_stream(request)).await?;
        let mut lines = std::pin::pin!(body.lines());
        let (mut updates, mut is_first) = (Vec::new(), true);
        let mut bytes = 0;
        while let Some(line) = tokio::time::timeout(HEARTBEAT * 3, lines.next()).await? {
            let line = line?;
            bytes += line.len();
            // Lines that are buffered already would otherwise be parsed in one poll.
            tokio::task::coop::consume_budget().await;
            match blocking_if_large(line.len(), || serde_json::from_str(&line))? {
                Update::Synced(revision) => {
                    let is_whole = std::mem::take(&mut is_first);
                    let updates = std::mem::take(&mut updates);
                    blocking_if_large(std::mem::take(&mut bytes), || {
                        self.apply(updates, is_whole, revision)
                    });
                }
                update => updates.push(update),
            }
        }
        anyhow::ensure!(!is_first, "the stream ended before it was complete");
        Ok(())
    }

    /// `is_whole`: the updates replace what was known.
    fn apply(&self, updates: Vec<Update>, is_whole: bool, revision: u64) {
        // Only this task writes, so the lock need not be held meanwhile.
        let before = self.known.lock().objects.clone().filter(|_| !is_whole);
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
        *self.known.lock() = Known { objects, revision };
        self.changed.notify_one();
    }
}

/// A policy that cannot be decoded isolates its own namespace, and does not hold up the others.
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

async fn lacks_policies(api: &Api) -> bool {
    let Ok(request) = http::Request::get(POLICIES).body(Vec::new()) else {
        return false;
    };
    let response = api.request(api.client().request_text(request)).await;
    response.is_err_and(|error| code(&error) == Some(404))
}
