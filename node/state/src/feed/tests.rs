//! Tests the client of the node feed against a mock server that is upgraded, restored and
//! downgraded.
//!
//! The *node feed* is one stream with the Services, EndpointSlices and Nodes, and a *table* is the
//! set of those objects at one revision. If the server has no feed, the client lists and watches
//! instead. The mock's lists return one object with the name `listed`.

use std::sync::Arc;

use caravel_feed::{PATH, Publisher};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::api::{Connector, Transport};

/// A mock server. Without a table, it acts as an older release that has no feed. Each stream
/// closes after it has delivered the current table.
#[derive(Clone, Default)]
struct Server {
    table: Arc<Mutex<Option<Table>>>,
    /// Requests below this path get 503.
    failing: Arc<Mutex<Option<&'static str>>>,
    /// The number of requests for a full snapshot of the feed.
    snapshots: Arc<Mutex<usize>>,
}

impl Server {
    async fn respond(self, uri: String) -> http::Result<http::Response<Body>> {
        let table = self.table.lock().clone();
        let fails = self
            .failing
            .lock()
            .is_some_and(|path| uri.starts_with(path));
        let (status, body): (u16, _) = match (uri.strip_prefix(&format!("{PATH}?since=")), table) {
            _ if fails => (503, Vec::new()),
            // A request for the feed. `since=0` asks for a snapshot.
            (Some(since), Some(table)) => {
                if since == "0" {
                    *self.snapshots.lock() += 1;
                }
                let mut publisher = Publisher::default();
                publisher.publish(table);
                let mut delivery = publisher.open(since.parse().unwrap());
                (
                    200,
                    std::iter::from_fn(|| delivery.next_bytes())
                        .flatten()
                        .collect(),
                )
            }
            // An older release refuses the feed's path.
            (Some(_), None) => (403, Vec::new()),
            // A watch never delivers anything, and any other request is a list.
            _ if uri.contains("watch=") => std::future::pending().await,
            _ => {
                let list = json!({"metadata": {"resourceVersion": "1"}, "items": [{"metadata": {"name": "listed"}}]});
                (200, list.to_string().into_bytes())
            }
        };
        http::Response::builder().status(status).body(body.into())
    }
}

#[async_trait::async_trait]
impl Connector for Server {
    async fn connect(&self, _: Transport) -> Result<kube::Client, caravel_client::ConnectError> {
        let server = self.clone();
        let respond =
            move |request: http::Request<Body>| server.clone().respond(request.uri().to_string());
        Ok(kube::Client::new(tower::service_fn(respond), "default"))
    }

    fn has_several_servers(&self) -> bool {
        false
    }
}

/// Builds a table at `revision`. It has the Service `name`, last written at the revision
/// `written_at`, and one Service that cannot be decoded.
fn table(revision: u64, name: &str, written_at: u64) -> Table {
    let mut table = Table::default();
    table.revision = revision;
    let json = json!({"metadata": {"name": name}}).to_string();
    let services = table.section_mut(Kind::Service);
    services.put(name, written_at, json.as_bytes());
    services.put("undecodable", 1, br#"{"spec": 1}"#);
    table
}

#[tokio::test(start_paused = true)]
async fn the_stores_stay_current_across_an_upgrade_a_restore_and_a_downgrade() {
    let server = Server::default();
    let api = Api::connect(Arc::new(server.clone()), Transport::Multiplexed).await;
    let is_offline = false;
    let feed = NodeFeed::new(api, is_offline);
    let running = caravel_host::spawn(feed.clone().run());
    // Each step has the server's table, the seconds to wait, and the name of the Service that the
    // client's store must then contain.
    for (table, seconds, expected) in [
        (None, 1, "listed"),
        // The server is upgraded. The client tries the feed again within 60 seconds.
        (Some(table(5, "upgraded", 5)), 61, "upgraded"),
        (Some(table(7, "changed", 7)), 4, "changed"),
        // A restore brings back an object that is older than the client's revision, 7.
        (Some(table(1000, "restored", 2)), 7, "restored"),
        (None, 4, "listed"),
    ] {
        let has_feed = table.is_some();
        *server.table.lock() = table;
        sleep(Duration::from_secs(seconds)).await;
        let services = feed.services.store().state();
        let names = services
            .iter()
            .filter_map(|service| service.metadata.name.as_deref());
        assert_eq!(Vec::from_iter(names), [expected]);
        assert_eq!(
            matches!(*feed.state.borrow(), FeedState::Synced(_)),
            has_feed
        );
    }
    running.abort();
    assert!(running.await.is_err());
    assert!(matches!(*feed.state.borrow(), FeedState::Stopped));
}

#[tokio::test(start_paused = true)]
async fn the_client_falls_back_to_watches_if_only_the_feed_fails() {
    let server = Server::default();
    *server.table.lock() = Some(table(5, "fed", 5));
    let api = Api::connect(Arc::new(server.clone()), Transport::Multiplexed).await;
    let is_offline = false;
    let feed = NodeFeed::new(api, is_offline);
    let running = caravel_host::spawn(feed.clone().run());
    // Each step has the path that fails, the seconds to wait, the name of the Service that the
    // client's store must then contain, and the total number of snapshot requests.
    for (failing, seconds, expected, snapshots) in [
        (None, 1, "fed", 1),
        // The whole server is down, so the client keeps its table and does not fall back.
        (Some("/"), 600, "fed", 1),
        // Only the feed fails. Falling back takes three successful lists, 30 to 60 seconds apart.
        (Some(PATH), 59, "fed", 1),
        (Some(PATH), 140, "listed", 1),
        // The feed works again, and one snapshot is enough to return to it.
        (None, 61, "fed", 2),
    ] {
        *server.failing.lock() = failing;
        sleep(Duration::from_secs(seconds)).await;
        let services = feed.services.store().state();
        assert_eq!(services[0].metadata.name.as_deref(), Some(expected));
        let is_unavailable = matches!(*feed.state.borrow(), FeedState::Unavailable);
        assert_eq!(is_unavailable, expected == "listed");
        assert_eq!(*server.snapshots.lock(), snapshots);
    }
    running.abort();
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_became_unready_during_an_outage_has_a_grace_period() {
    let server = Server::default();
    let api = Api::connect(Arc::new(server.clone()), Transport::Multiplexed).await;
    let is_offline = false;
    let feed = NodeFeed::new(api, is_offline);
    let running = caravel_host::spawn(feed.clone().run());
    // The server reports the endpoint as ready only at revision 1. Each step has the revision, the
    // path that fails, the seconds to wait, and whether the node then treats the endpoint as ready.
    for (revision, failing, seconds, expected) in [
        (1, None, 1, true),
        (2, Some("/"), 50, true),
        // The outage is over, and the grace period of 30 seconds begins.
        (2, None, 20, true),
        (2, None, 20, false),
    ] {
        let mut table = table(revision, "web", 1);
        let slice = json!({"metadata": {"name": "web"}, "endpoints": [{"addresses": ["a"], "conditions": {"ready": revision == 1}}]});
        table
            .section_mut(Kind::EndpointSlice)
            .put("web", revision, slice.to_string().as_bytes());
        *server.table.lock() = Some(table);
        *server.failing.lock() = failing;
        sleep(Duration::from_secs(seconds)).await;
        let slice = caravel_codec::to_value(&*feed.slices.store().state()[0]);
        assert_eq!(slice["endpoints"][0]["conditions"]["ready"], expected);
    }
    running.abort();
}
