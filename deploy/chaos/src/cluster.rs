//! Makes a chaos test's requests to the API of the *lab*, the cluster on this machine that is under
//! test. Each request has a timeout, because the test makes servers fail.

use crate::snapshot::{PodState, Snapshot};
use anyhow::Context as _;
use caravel_client::{Api, Kubeconfig, connect};
use caravel_lab::{Host, Layout, Record, Role, status};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, Pod, Service};
use kube::api::{ListParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for finding the Raft leader. A healthy server responds much sooner, and one that is
/// down must not delay the reading of the cluster's state.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Cluster {
    /// The paths of the lab's files.
    layout: Layout,
    /// The lab's hosts and their addresses.
    record: Record,
    pub kubeconfig: Kubeconfig,
    /// The client is dropped after an error, because its connections may lead to a dead server.
    client: Mutex<Option<kube::Client>>,
}

impl Cluster {
    pub fn new(layout: &Layout, record: &Record) -> anyhow::Result<Self> {
        let path = layout.kubeconfig();
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        Ok(Self {
            layout: layout.clone(),
            record: record.clone(),
            kubeconfig: Kubeconfig::parse(&text)?,
            client: Mutex::new(None),
        })
    }

    /// Calls `send` with a client, under `TIMEOUT`. The client is kept only if the call succeeds.
    async fn request<T, F>(&self, send: impl FnOnce(kube::Client) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, kube::Error>>,
    {
        let cached = self.client.lock().take();
        let response = Box::pin(async {
            let client = match cached {
                Some(client) => client,
                None => connect::connect(&self.kubeconfig.config()).await?,
            };
            let response = send(client.clone()).await?;
            *self.client.lock() = Some(client);
            anyhow::Ok(response)
        });
        tokio::time::timeout(TIMEOUT, response)
            .await
            .context("the lab's API does not respond")?
    }

    pub async fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let lists = self.request(|client| async move {
            let all = ListParams::default();
            let nodes = Api::<Node>::all(client.clone()).list(&all).await?;
            let pods = Api::<Pod>::all(client.clone()).list(&all).await?;
            let warnings = Api::<Event>::all(client)
                .list(&all.fields("type=Warning"))
                .await?;
            Ok((nodes.items, pods.items, warnings.items))
        });
        let leader = async {
            // Skip the query if there is no second server, because the leader then cannot change.
            if self.record.servers().count() < 2 {
                return None;
            }
            status::leader(&self.layout, &self.record, LEADER_TIMEOUT).await
        };
        let (lists, leader) = tokio::join!(lists, Box::pin(leader));
        let (nodes, pods, warnings) = lists?;
        Ok(Snapshot::new(&nodes, &pods, &warnings, leader))
    }

    pub async fn services(&self) -> anyhow::Result<Vec<Service>> {
        let list = self.request(|client| async move {
            Api::<Service>::all(client)
                .list(&ListParams::default())
                .await
        });
        Ok(list.await?.items)
    }

    pub async fn is_cordoned(&self, name: &str) -> anyhow::Result<bool> {
        let node = self.request(|client| async move { Api::<Node>::all(client).get(name).await });
        Ok(node.await?.spec.and_then(|spec| spec.unschedulable) == Some(true))
    }

    /// Cordons or uncordons a Node. It is not an error if the Node has been deleted.
    pub async fn set_cordoned(&self, name: &str, is_cordoned: bool) -> anyhow::Result<()> {
        // To uncordon, the patch has `null`, which removes the field.
        let patch = json!({"spec": {"unschedulable": is_cordoned.then_some(true)}});
        self.request(|client| async move {
            let nodes = Api::<Node>::all(client);
            match nodes
                .patch(name, &PatchParams::default(), &Patch::Merge(&patch))
                .await
            {
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
                result => result.map(drop),
            }
        })
        .await
    }

    /// Requests an eviction. If a disruption budget refuses it, the client retries until the
    /// timeout.
    pub async fn evict(&self, pod: &PodState) -> anyhow::Result<()> {
        let (namespace, name) = (&pod.namespace, &pod.name);
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name}});
        let request = http::Request::post(format!(
            "/api/v1/namespaces/{namespace}/pods/{name}/eviction"
        ))
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(serde_json::to_vec(&eviction)?)?;
        self.request(|client| async move {
            match client.request_text(request).await {
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
                result => result.map(drop),
            }
        })
        .await
    }

    /// Whether the daemon of `host` works again. A server must pass `/readyz`, and a node must have
    /// renewed its Lease after `since`. The Node's Ready condition would not do, because it stays
    /// true during a short fault.
    pub async fn is_back(&self, host: &Host, since: Timestamp) -> bool {
        if host.role == Role::Server && !self.is_ready(host).await {
            return false;
        }
        if !self.record.runs_node(host) {
            return true;
        }
        let lease = self.request(|client| async move {
            Api::<Lease>::namespaced(client, "kube-node-lease")
                .get(&host.name)
                .await
        });
        let renewed = lease.await.ok().and_then(|lease| lease.spec?.renew_time);
        renewed.is_some_and(|time| time.0 > since)
    }

    async fn is_ready(&self, server: &Host) -> bool {
        let url = format!("https://{}:6443", server.address);
        let Ok(client) = connect::client(&self.kubeconfig.config(), &url) else {
            return false;
        };
        let Ok(request) = http::Request::get("/readyz").body(Vec::new()) else {
            return false;
        };
        let in_time = tokio::time::timeout(TIMEOUT, Box::pin(client.request_text(request))).await;
        in_time.is_ok_and(|response| response.is_ok())
    }
}
