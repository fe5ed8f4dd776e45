//! A node's list of API servers. The daemon keeps it up to date in a file that the load balancer reads.
//!
//! It follows the endpoints of `default/kubernetes`, so servers can be added and removed without reconfiguring nodes. A server that
//! has just joined or restarted is not among those yet, so previously known servers stay at the end of the list: one that is not
//! ready costs nothing. As k3s's agent load balancer. A node outside the servers' network also learns their external IPs (ADR 64).

use crate::pinned_cluster;
use crate::tunnels::Tunnels;
use anyhow::Context as _;
use caravel_client::Api;
use caravel_client::{Config, connect};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::{WatchStreamExt as _, watcher};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Beside the node's certificates.
const FILE: &str = "servers.json";
/// Servers on the list; those known longest without being an endpoint leave first.
const MOST: usize = 16;

pub struct Servers {
    file: PathBuf,
    urls: Vec<String>,
}

/// What the file says; an error where it cannot be read whole.
pub fn read(file: &Path) -> anyhow::Result<Vec<String>> {
    let text = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{}", file.display()))
}

/// The servers as last learnt from the cluster, then the `known` ones.
pub fn current(dir: &Path, known: &[String]) -> Vec<String> {
    merged(read(&dir.join(FILE)).unwrap_or_default(), known)
}

impl Servers {
    /// Those that are given now, and those of the last run.
    pub fn open(dir: &Path, given: &[String]) -> Self {
        let file = dir.join(FILE);
        let last = read(&file).unwrap_or_default();
        let urls = merged(given.to_vec(), &last);
        let servers = Self { file, urls };
        if servers.urls != last {
            servers.save();
        }
        servers
    }

    pub fn file(&self) -> &Path {
        &self.file
    }

    /// On a disk that is full the list stays what it was, and a node must start to make room there.
    fn save(&self) {
        let beside = self.file.with_extension("new");
        let text = serde_json::json!(self.urls).to_string();
        let saved =
            std::fs::write(&beside, text).and_then(|()| std::fs::rename(&beside, &self.file));
        if let Err(error) = saved {
            tracing::warn!(file = %self.file.display(), %error, "the list of servers cannot be saved");
        }
    }

    /// The file with the node's cluster ID and generation.
    pub fn cluster_file(&self) -> PathBuf {
        self.file.with_file_name(pinned_cluster::FILE)
    }

    /// Keeps both files up to date until `shutdown`. `status` has the load balancer's report.
    /// Also keeps the tunnels from these servers to the node's API at `port`.
    pub async fn keep(
        mut self,
        config: &Config,
        port: u16,
        status: PathBuf,
        shutdown: CancellationToken,
    ) {
        let refused = watch::channel(Vec::new());
        let pinning = pinned_cluster::store(status, self.cluster_file(), refused.0);
        let (listed, public) = (
            watch::Sender::new(self.urls.clone()),
            watch::channel(Vec::new()),
        );
        let tunnels = Tunnels::new(config, port, public.0);
        let all = futures::future::join3(
            self.follow(config, public.1, &listed),
            pinning,
            tunnels.keep(listed.subscribe(), refused.1),
        );
        shutdown.run_until_cancelled(Box::pin(all)).await;
    }

    /// Follows the endpoints of the API and the servers' `public` URLs, and publishes the list as `listed`.
    async fn follow(
        &mut self,
        config: &Config,
        mut public: watch::Receiver<Vec<String>>,
        listed: &watch::Sender<Vec<String>>,
    ) {
        let Some(url) = config.servers.first() else {
            return;
        };
        let client = match connect::client(config, url) {
            Ok(client) => client,
            Err(error) => return tracing::error!(%error, "the list of servers cannot be watched"),
        };
        let slices: Api<EndpointSlice> = Api::namespaced(client, "default");
        let only = watcher::Config::default().fields("metadata.name=kubernetes");
        let mut changes = slices
            .watcher(only)
            .default_backoff()
            .applied_objects()
            .into_stream()
            .boxed();
        loop {
            let urls = tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(slice) => merged(urls(&slice), &self.urls),
                    Err(error) => {
                        tracing::debug!(%error, "the list of servers");
                        continue;
                    }
                },
                Ok(()) = public.changed() => {
                    let mut new = public.borrow_and_update().clone();
                    new.retain(|url| !self.urls.contains(url));
                    merged(new, &self.urls)
                }
                else => return,
            };
            if self.urls == urls {
                continue;
            }
            tracing::info!(servers = ?urls, "the cluster's servers");
            listed.send_replace(urls.clone());
            self.urls = urls;
            self.save();
        }
    }
}

/// Those first, and whoever else was known.
fn merged(first: Vec<String>, known: &[String]) -> Vec<String> {
    let mut all = first;
    for url in known {
        if all.len() < MOST && !all.contains(url) {
            all.push(url.clone());
        }
    }
    all
}

fn urls(slice: &EndpointSlice) -> Vec<String> {
    let port = slice
        .ports
        .iter()
        .flatten()
        .find_map(|port| port.port)
        .and_then(|port| u16::try_from(port).ok())
        .unwrap_or(6443);
    let addresses = slice
        .endpoints
        .iter()
        .flatten()
        .flat_map(|endpoint| endpoint.addresses.iter());
    let mut urls: Vec<String> = addresses
        .filter_map(|address| address.parse::<IpAddr>().ok())
        .map(|address| format!("https://{}", SocketAddr::new(address, port)))
        .collect();
    urls.sort();
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_name_the_servers() {
        let slice: EndpointSlice = serde_json::from_value(serde_json::json!({
            "addressType": "IPv4",
            "metadata": { "name": "kubernetes" },
            "endpoints": [{ "addresses": ["192.0.2.2"] }, { "addresses": ["192.0.2.1", "not one"] }],
            "ports": [{ "name": "https", "port": 7443 }],
        }))
        .unwrap();
        assert_eq!(
            urls(&slice),
            ["https://192.0.2.1:7443", "https://192.0.2.2:7443"]
        );
    }

    #[test]
    fn a_server_that_is_no_endpoint_stays_behind_them() {
        let list = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            merged(list(&["b"]), &list(&["a", "b", "c"])),
            ["b", "a", "c"]
        );
        assert_eq!(merged(list(&[]), &list(&["a"])), ["a"]);
        let many: Vec<String> = (0..20).map(|n| n.to_string()).collect();
        let kept = merged(list(&["new"]), &many);
        assert_eq!((kept.len(), kept[0].as_str()), (MOST, "new"));
    }

    #[test]
    fn the_last_list_is_known_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let given = |url: &str| Servers::open(dir.path(), &[url.to_owned()]);
        let first = given("https://192.0.2.2:6443");
        assert_eq!(read(first.file()).unwrap(), ["https://192.0.2.2:6443"]);
        let second = given("https://192.0.2.1:6443");
        assert_eq!(
            read(second.file()).unwrap(),
            ["https://192.0.2.1:6443", "https://192.0.2.2:6443"]
        );
        let many: Vec<String> = (0..MOST).map(|n| format!("https://old-{n}:6443")).collect();
        std::fs::write(second.file(), serde_json::json!(many).to_string()).unwrap();
        let third = given("https://192.0.2.3:6443");
        assert_eq!(read(third.file()).unwrap()[0], "https://192.0.2.3:6443");
    }
}
