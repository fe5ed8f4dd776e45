//! `--offline-cache`: runs the node from the API servers or from its local cache, and restarts the
//! node agent to switch between the two (ADR 55). The *recorder* keeps a copy of the API objects
//! that the node's pods need. While the node is offline, a local API server serves that copy.
//!
//! The cache is used only if no server responds at the start. Once a node has synchronized with a
//! server, it does not switch to the cache in a later outage. The cache lacks the Service endpoints
//! on other nodes, and those endpoints may still work.
//!
//! The node's [`ApiClients`] are the agent, the DNS server and the Ingress proxy. A [`Snapshot`] is
//! the content of the cache.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use caravel_agent::{CachedObjects, NodeConfig, OfflineMode, Pods};
use caravel_bootstrap::pinned_cluster;
use caravel_client::fence::Cluster;
use caravel_client::{Api, connect};
use caravel_host::{DedicatedThread, spawn_blocking};
use caravel_offline::{CacheFile, Consumer, LocalServer, Owner, Recorder, Snapshot};
use caravel_supervisor::{Component, supervise};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{ApiClients, supervise_during};

/// How long to wait for a server after a boot. Static pods wait longer, so the cache is in use
/// before they start, and can supply their environment variables for Services.
const WAIT_AT_BOOT: Duration = Duration::from_secs(8);
/// How long to wait for a server after a restart of only the daemon. The firewall rules from before
/// the restart still route to pods on other nodes. Switching to the cache would remove those
/// routes, so this wait is long.
const WAIT_AFTER_RESTART: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: Duration = Duration::from_secs(7);
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// A marker file in the run directory, which a reboot clears. The file exists if the node's current
/// firewall rules were built from a server's data, and not from the cache.
const SYNCED_MARKER: &str = "offline-cache.synced";

fn cache_file(data_dir: &Path) -> CacheFile {
    CacheFile {
        path: data_dir.join(caravel_offline::FILE),
        key: caravel_offline::KEY_FILE.into(),
    }
}

/// Deletes the cache of a node on which `--offline-cache` is off.
pub(super) fn delete_cache(data_dir: &Path) {
    if let Err(error) = cache_file(data_dir).delete() {
        tracing::warn!(%error, "the offline cache is switched off, but could not be deleted");
    }
}

/// The state that is needed to run the node in either mode.
struct ModeSwitch {
    api_clients: ApiClients,
    file: CacheFile,
    /// Reads the identity of the node's cluster, so that another cluster's cache is never used.
    cluster: Arc<dyn Fn() -> Option<Cluster> + Send + Sync>,
    /// The client that checks whether a server is reachable.
    probe: kube::Client,
    synced_marker: PathBuf,
    /// The thread that runs the cache's recorder and the local API server.
    thread: Arc<DedicatedThread>,
    shutdown: CancellationToken,
}

/// Like [`ApiClients::run`], with the offline cache. `cluster_file` is the file that identifies the
/// node's cluster. The node switches modes as follows:
///
/// ```text
/// boot      -> offline   there is a cache, and no server responds for WAIT_AT_BOOT
/// start     -> online    in every other case
/// online    -> offline   there is a cache, and an outage precedes the first synchronization
/// offline   -> online    a server responds
/// ```
pub(super) async fn run(
    api_clients: ApiClients,
    cluster_file: PathBuf,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let config = &api_clients.agent;
    let ca = config.client.ca.clone();
    let switch = ModeSwitch {
        file: cache_file(&config.data_dir),
        cluster: Arc::new(move || pinned_cluster::load(&cluster_file, &ca)),
        probe: connect::client(&config.client, &config.client.servers[0])?,
        synced_marker: config.run_dir.join(SYNCED_MARKER),
        thread: Arc::new(DedicatedThread::start("offline-cache").context("start a thread")?),
        shutdown: shutdown.clone(),
        api_clients,
    };
    // `cache` is `Some` if the next mode is offline.
    let mut cache = None;
    // Without the marker, there are no firewall rules worth keeping, so the node may start offline.
    if !switch.synced_marker.exists() {
        let waiting = switch.cache_unless_reachable(WAIT_AT_BOOT);
        cache = shutdown.run_until_cancelled(waiting).await.flatten();
    }
    while !shutdown.is_cancelled() {
        match cache.take() {
            Some(snapshot) => Box::pin(switch.run_offline(snapshot)).await?,
            None => cache = Box::pin(switch.run_online()).await?,
        }
    }
    Ok(())
}

impl ModeSwitch {
    fn config(&self) -> &NodeConfig {
        &self.api_clients.agent
    }

    /// Runs the node from the API servers. Returns the cache if the node must switch to it, because
    /// the servers became unreachable before the first synchronization finished.
    ///
    /// Three things run concurrently until `stop`: the API clients, the recorder, and `fallback`,
    /// which cancels `stop` in such an outage.
    async fn run_online(&self) -> anyhow::Result<Option<Snapshot>> {
        let stop = self.shutdown.child_token();
        // The first synchronization is complete once the recorder has fetched the node's objects
        // from a server. From then on, the recorder publishes its snapshot here.
        let (sender, mut snapshots) = watch::channel(None::<Snapshot>);
        let latest_snapshot = snapshots.clone();
        // The online agent can fall back on the snapshot for ConfigMaps and Secrets.
        let lookup = move |resource: &str, namespace: &str, name: &str| {
            latest_snapshot
                .borrow()
                .as_ref()?
                .lookup(resource, namespace, name)
        };
        let recorder = Recorder {
            file: self.file.clone(),
            node: self.config().name.clone(),
            cluster: self.cluster.clone(),
            client: self.config().client.clone(),
            ingress_client: self.api_clients.ingress.clone(),
            synced: sender,
        };
        let recording = Component::restarting(
            "offline-cache-recorder",
            (recorder, self.thread.clone(), stop.clone()),
            |(recorder, thread, stop)| {
                thread.run(caravel_supervisor::monitored(recorder.run(stop)))
            },
        );
        // The recorder gets time to finish at shutdown, and does not affect the node's readiness.
        let recording = vec![recording.graceful().auxiliary()];
        let max_wait = if self.synced_marker.exists() {
            WAIT_AFTER_RESTART
        } else {
            WAIT_AT_BOOT
        };
        let first_sync = async { snapshots.wait_for(Option::is_some).await.is_ok() };
        // Whichever comes first decides: the first synchronization, or an outage.
        let fallback = async {
            tokio::select! {
                // The result is false if the recorder has ended, which disables this branch.
                true = first_sync => {
                    drop(std::fs::write(&self.synced_marker, ""));
                    None
                }
                snapshot = self.cache_after_outage(max_wait) => {
                    self.stop_for_switch(&stop).await;
                    Some(snapshot)
                }
            }
        };
        let mut api_clients = self.api_clients.clone();
        api_clients.agent.offline = OfflineMode::Standby(CachedObjects(Arc::new(lookup)));
        let (clients_result, recorder_result, cache) = tokio::join!(
            Box::pin(api_clients.run(stop.clone())),
            supervise(recording, &self.config().daemon.statuses, stop.clone()),
            stop.run_until_cancelled(fallback)
        );
        recorder_result?;
        clients_result?;
        Ok(cache.flatten())
    }

    /// Returns the cache once no server has responded for `max_wait`. Without a cache, it never
    /// returns.
    async fn cache_after_outage(&self, max_wait: Duration) -> Snapshot {
        // Probe the servers until an outage lasts `max_wait`. `WAIT_AT_BOOT` is reused as a pause.
        loop {
            sleep(WAIT_AT_BOOT).await;
            if timeout(max_wait, self.until_reachable()).await.is_err() {
                break;
            }
        }
        match self.load_cache().await {
            Some(snapshot) => snapshot,
            None => std::future::pending().await,
        }
    }

    /// Runs the node from the cache until a server is reachable.
    async fn run_offline(&self, snapshot: Snapshot) -> anyhow::Result<()> {
        tracing::warn!("no server is reachable: running this node from its offline cache");
        drop(std::fs::remove_file(&self.synced_marker));
        let server = LocalServer::bind(snapshot).context("serve the offline cache")?;
        let pods = Pods::default();
        // Point all three clients at the local server. The agent publishes its pods in `pods`, and
        // the local server derives the endpoints of Services from them.
        let mut api_clients = self.api_clients.clone();
        api_clients.agent.offline = OfflineMode::Active(pods.clone());
        api_clients.agent.client = server.client(Consumer::Agent);
        api_clients.dns = server.client(Consumer::Dns);
        api_clients.ingress = server.client(Consumer::Ingress);
        let serving = self.thread.run(server.run(move || pods.with_status()));
        let serving = async { serving.await.context("serve the offline cache") };
        let components = vec![Component::essential("offline-cache-server", serving)];
        let stop = self.shutdown.child_token();
        let until_online = async {
            self.until_reachable().await;
            tracing::info!("a server is reachable: leaving the offline cache");
            self.stop_for_switch(&stop).await;
            // Never complete, so that the `select!` waits for the agent's orderly stop.
            std::future::pending().await
        };
        tokio::select! {
            result = supervise_during(components, &self.config().daemon.statuses, Box::pin(api_clients.run(stop.clone()))) => result,
            never = until_online => never,
        }
    }

    /// Stops the agent, so that it restarts in the other mode. If the node is already stopping its
    /// pods for a shutdown, this never returns.
    async fn stop_for_switch(&self, stop: &CancellationToken) {
        if self.config().drain.is_requested() {
            std::future::pending::<()>().await;
        }
        stop.cancel();
    }

    /// Returns the cache, if there is one and no server responds within `max_wait`.
    async fn cache_unless_reachable(&self, max_wait: Duration) -> Option<Snapshot> {
        let snapshot = self.load_cache().await?;
        let is_reachable = timeout(max_wait, self.until_reachable()).await.is_ok();
        (!is_reachable).then_some(snapshot)
    }

    async fn load_cache(&self) -> Option<Snapshot> {
        let (file, cluster) = (self.file.clone(), self.cluster.clone());
        let node = self.config().name.clone();
        let load = move || file.load(cluster().map(|cluster| Owner { node, cluster }).as_ref());
        spawn_blocking(load).await.unwrap_or_else(|error| {
            tracing::warn!(
                "the offline cache {} is not used: {error}. Only static pods can start until a server is reachable, which also replaces the cache",
                self.file.path.display()
            );
            None
        })
    }

    /// Waits until a server responds. A response that refuses the node also counts, because a
    /// revoked or deleted node must not keep running its pods from the cache.
    async fn until_reachable(&self) {
        let nodes = Api::<Node>::all(self.probe.clone());
        loop {
            match timeout(PROBE_TIMEOUT, nodes.get(&self.config().name)).await {
                Ok(Ok(_)) => return,
                Ok(Err(kube::Error::Api(status))) if matches!(status.code, 401 | 403 | 404) => {
                    return;
                }
                _ => sleep(PROBE_PAUSE).await,
            }
        }
    }
}
