//! Fills the node's stores (watch caches) of Services, EndpointSlices and Nodes from the node feed
//! (ADR 87), or from watches if the server has no feed.
//!
//! The *node feed* is one stream from the API server that replaces those three watches. It delivers
//! a snapshot and then batches of changes, which are applied to a [`Table`] of all the objects. The
//! objects have only the fields that routing needs.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use caravel_endpoints::{FeedState, Relay, Update, events_between};
use caravel_feed::{FeedError, Follower, Kind, Table};
use caravel_supervisor::Component;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::api::Api;
use crate::reflector::Reflector;

mod grace;
mod outage;

use grace::Grace;
use outage::Outage;

/// A node that uses watches tries the feed again after a random delay between this period and twice
/// this period.
const PROBE_PERIOD: Duration = Duration::from_secs(30);

fn probe_delay() -> Duration {
    caravel_host::random::range(PROBE_PERIOD..=PROBE_PERIOD * 2)
}

#[derive(Clone)]
pub struct NodeFeed {
    pub services: Reflector<Service>,
    pub slices: Reflector<EndpointSlice>,
    pub nodes: Reflector<Node>,
    api: Api,
    /// Whether the client talks to the node's local cache of API objects instead of a server. That
    /// cache serves lists and watches, but no feed.
    is_offline: bool,
    state: watch::Sender<FeedState>,
}

/// Marks the feed as stopped when dropped. Otherwise, after a panic, `relay_component` would keep
/// serving the last table to the node's DNS server and Ingress proxy.
struct StopOnDrop<'a>(&'a watch::Sender<FeedState>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send_replace(FeedState::Stopped);
    }
}

impl NodeFeed {
    pub fn new(api: Api, is_offline: bool) -> Self {
        Self {
            services: Reflector::new(api.clone()),
            slices: Reflector::new(api.clone()),
            nodes: Reflector::new(api.clone()),
            api,
            is_offline,
            state: watch::Sender::default(),
        }
    }

    pub fn component(&self) -> Component {
        Component::restarting("node-feed", self.clone(), Self::run)
    }

    /// Returns the supervised task that relays the table to the node's DNS server and Ingress
    /// proxy, which are separate processes. If the task fails, the node stays Ready, because those
    /// processes then watch the API themselves.
    pub fn relay_component(&self, run_dir: &Path) -> Component {
        let relay = |directory: &str, kinds: &'static [Kind]| Relay {
            directory: run_dir.join(directory),
            kinds,
            state: self.state.subscribe(),
        };
        let dns = relay("dns.d", &Kind::ALL);
        let ingress = relay("ingress.d", &[Kind::EndpointSlice, Kind::Service]);
        Component::restarting("feed-relay", (dns, ingress), |(dns, ingress)| async {
            tokio::try_join!(dns.run(), ingress.run()).map(drop)
        })
        .auxiliary()
    }

    /// Alternates between two modes:
    ///
    /// 1. `follow` fills the stores from the feed, until the feed turns out to be unusable.
    /// 2. The three watches fill the stores, until `probe` gets a snapshot from the feed again.
    ///
    /// An offline node stays in the second mode.
    async fn run(self) -> Infallible {
        let _stop = StopOnDrop(&self.state);
        // The snapshot that `probe` got, from which `follow` resumes.
        let mut probed = None;
        loop {
            if !self.is_offline {
                self.state.send_replace(FeedState::Connecting);
                let error = Box::pin(self.follow(probed.take())).await;
                tracing::info!(%error, "the node feed is unavailable: watching Services, EndpointSlices and Nodes");
            }
            self.state.send_replace(FeedState::Unavailable);
            // Run the watches until `probe` gets a snapshot. That snapshot may be older than the
            // watches' last events, so `follow` publishes it only after applying the later changes.
            tokio::select! {
                biased;
                table = Box::pin(self.probe()), if !self.is_offline => probed = Some(table),
                never = Box::pin(self.services.clone().run()) => match never {},
                never = Box::pin(self.slices.clone().run()) => match never {},
                never = Box::pin(self.nodes.clone().run()) => match never {},
            }
        }
    }

    /// Retries the feed periodically, and returns the first complete snapshot.
    async fn probe(&self) -> Table {
        loop {
            sleep(probe_delay()).await;
            if let Ok(batch) = Follower::default().next(&self.api.client()).await
                && let Ok(table) = caravel_host::blocking(|| Table::default().apply(&batch))
            {
                return table;
            }
        }
    }

    /// Follows the feed and updates the stores, until an error occurs that retrying will not fix.
    /// `server_table`, if given, is a snapshot to resume from, which the stores do not have yet.
    async fn follow(&self, mut server_table: Option<Table>) -> FeedError {
        let mut follower = Follower::since(server_table.as_ref().map_or(0, |table| table.revision));
        // `published` is the table that the stores have now. It equals `server_table`, except just
        // after a network partition: the server may then list working endpoints as not ready, and
        // `grace` keeps them ready for a short time.
        let mut published = None;
        let mut grace = Grace::default();
        // Distinguishes a failure of only the feed from an outage of the whole server.
        let mut outage = Outage::default();
        loop {
            let batch = match follower.next(&self.api.client()).await {
                Ok(batch) => batch,
                // The server refuses the feed (401, 403 or 404), or the feed cannot be parsed.
                Err(error) if error.is_refusal() || matches!(error, FeedError::Malformed) => {
                    return error;
                }
                // If the server works except for its feed, fall back to the watches.
                Err(error) if outage.affects_only_feed(&self.api).await => return error,
                // In the remaining cases, the next call of `follower.next` reconnects.
                Err(FeedError::Closed) => continue,
                Err(error) => {
                    tracing::warn!(%error, "node feed interrupted");
                    self.api.check_server().await;
                    continue;
                }
            };
            outage = Outage::default();
            let apply = || match server_table.clone().unwrap_or_default().apply(&batch) {
                Ok(next) => {
                    let amended = grace.amend(published.as_ref(), &next, Instant::now());
                    self.publish(published.as_ref(), &amended);
                    published = Some(amended);
                    Ok(next)
                }
                Err(error) => Err(error),
            };
            match caravel_host::blocking(apply) {
                Ok(next) => server_table = Some(next),
                // Even a snapshot cannot be applied, so requesting another would not help.
                Err(error) if server_table.is_none() => return error,
                // The batch is malformed, or the result differs from the server's table.
                Err(error) => {
                    tracing::info!(%error, "requesting a snapshot of the node feed");
                    follower.reset();
                    server_table = None;
                }
            }
        }
    }

    /// Hands `table` to `relay_component`, and applies its differences from `last_published` to the
    /// stores.
    fn publish(&self, last_published: Option<&Table>, table: &Table) {
        self.state.send_replace(FeedState::Synced(table.clone()));
        for kind in Kind::ALL {
            for event in events_between(last_published, table, kind) {
                match Update::decode(kind, event) {
                    Some(Update::Service(event)) => self.services.apply(&event),
                    Some(Update::Slice(event)) => self.slices.apply(&event),
                    Some(Update::Node(event)) => self.nodes.apply(&event),
                    None => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
