//! A node's list of API servers. The node daemon keeps it up to date in a file that the node's
//! local API load balancer reads.
//!
//! The list follows the endpoints of `default/kubernetes`, as k3s's agent load balancer does, so
//! servers can be added and removed without reconfiguring nodes. A server that has just joined or
//! restarted is not an endpoint yet, so previously known servers stay at the end of the list. An
//! unready server on the list does no harm. A node outside the servers' network also learns the
//! servers' external IPs (ADR 64).

use crate::pinned_cluster;
use crate::tunnels::Tunnels;
use anyhow::Context as _;
use caravel_client::Api;
use caravel_client::{Config, ConnectError, connect};
use caravel_supervisor::Component;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::{WatchStreamExt as _, watcher};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio::sync::watch;

/// The list's file name, in the directory of the node's certificates.
const FILE: &str = "servers.json";
/// Servers that are no longer endpoints are kept only while the list is shorter than this. Those
/// that stopped being endpoints longest ago are dropped first.
const MAX_SERVERS: usize = 16;

#[derive(Clone)]
pub struct Servers {
    file: PathBuf,
    urls: Vec<String>,
}

/// Reads the list of server URLs from `file`.
pub fn read(file: &Path) -> anyhow::Result<Vec<String>> {
    let text = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{}", file.display()))
}

/// Returns the servers last learned from the cluster, followed by the `known` ones.
pub fn current(dir: &Path, known: &[String]) -> Vec<String> {
    merged(read(&dir.join(FILE)).unwrap_or_default(), known)
}

impl Servers {
    /// Merges the `given` servers with those stored by the last run, and saves the result.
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

    /// Saves the list. A failure is only logged, because a node with a full disk must still start
    /// in order to free space.
    fn save(&self) {
        let text = serde_json::json!(self.urls).to_string();
        if let Err(error) = caravel_host::files::replace_unflushed(&self.file, text, 0o644) {
            tracing::warn!(file = %self.file.display(), %error, "the list of servers cannot be saved");
        }
    }

    /// The file that pins the node to its cluster. It holds the cluster's ID and generation. A
    /// restore or reset of the cluster increments the generation.
    pub fn cluster_file(&self) -> PathBuf {
        self.file.with_file_name(pinned_cluster::FILE)
    }

    /// Returns three supervised tasks. They are auxiliary: their health does not affect the node's
    /// readiness, because running pods depend on none of them.
    ///
    /// - `pinned-cluster` updates [`Self::cluster_file`] from the load balancer's report in the
    ///   file `status`.
    /// - `server-list` updates the list of servers.
    /// - `tunnel-offers` offers each server a reverse connection to the node's API at `port`, for
    ///   the case that the server cannot reach the node directly.
    pub fn components(self, config: &Config, port: u16, status: PathBuf) -> [Component; 3] {
        // `listed` carries the current list. `refused` carries the servers that still run the
        // cluster as it was before a restore or reset. `public` carries the servers' public URLs.
        let listed = watch::Sender::new(self.urls.clone());
        let refused = watch::Sender::default();
        let public = watch::Sender::default();
        [
            Component::restarting(
                "pinned-cluster",
                (status, self.cluster_file(), refused.clone()),
                |(status, file, refused)| pinned_cluster::store(status, file, refused),
            ),
            Component::restarting(
                "server-list",
                (self, config.clone(), public.subscribe(), listed.clone()),
                |(servers, config, public, listed)| servers.follow(config, public, listed),
            ),
            Component::restarting(
                "tunnel-offers",
                (
                    config.clone(),
                    public,
                    listed.subscribe(),
                    refused.subscribe(),
                ),
                move |(config, public, listed, refused)| async move {
                    Tunnels::new(&config, port, public)
                        .run(listed, refused)
                        .await;
                },
            ),
        ]
        .map(Component::auxiliary)
    }

    /// Adds the API's endpoints and the servers' `public` URLs to the list whenever they change,
    /// and sends each new list to `listed`.
    async fn follow(
        mut self,
        config: Config,
        mut public: watch::Receiver<Vec<String>>,
        listed: watch::Sender<Vec<String>>,
    ) -> Result<(), ConnectError> {
        self.urls.clone_from(&listed.borrow());
        let url = config.servers.first().ok_or(ConnectError::NoServers)?;
        let client = connect::client(&config, url)?;
        let slices: Api<EndpointSlice> = Api::namespaced(client, "default");
        let selector = watcher::Config::default().fields("metadata.name=kubernetes");
        let mut changes = slices
            .watcher(selector)
            .default_backoff()
            .applied_objects()
            .into_stream()
            .boxed();
        loop {
            let urls = tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(slice) => merged(endpoint_urls(&slice), &self.urls),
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
                else => return Ok(()),
            };
            if self.urls == urls {
                continue;
            }
            tracing::info!(servers = ?urls, "the list of servers has changed");
            listed.send_replace(urls.clone());
            self.urls = urls;
            caravel_host::blocking(|| self.save());
        }
    }
}

/// Returns `first`, followed by the other `known` servers up to the limit.
fn merged(first: Vec<String>, known: &[String]) -> Vec<String> {
    let mut all = first;
    for url in known {
        if all.len() < MAX_SERVERS && !all.contains(url) {
            all.push(url.clone());
        }
    }
    all
}

fn endpoint_urls(slice: &EndpointSlice) -> Vec<String> {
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
            endpoint_urls(&slice),
            ["https://192.0.2.1:7443", "https://192.0.2.2:7443"]
        );
    }

    #[test]
    fn former_servers_are_listed_after_the_endpoints() {
        let list = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            merged(list(&["b"]), &list(&["a", "b", "c"])),
            ["b", "a", "c"]
        );
        assert_eq!(merged(list(&[]), &list(&["a"])), ["a"]);
        let many: Vec<String> = (0..20).map(|n| n.to_string()).collect();
        let kept = merged(list(&["new"]), &many);
        assert_eq!((kept.len(), kept[0].as_str()), (MAX_SERVERS, "new"));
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
        let many: Vec<String> = (0..MAX_SERVERS)
            .map(|n| format!("https://old-{n}:6443"))
            .collect();
        std::fs::write(second.file(), serde_json::json!(many).to_string()).unwrap();
        let third = given("https://192.0.2.3:6443");
        assert_eq!(read(third.file()).unwrap()[0], "https://192.0.2.3:6443");
    }
}
