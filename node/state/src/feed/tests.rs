//! Tests the agent's feed against a mock server that is upgraded, restored and downgraded.

use std::sync::Arc;

use caravel_feed::{PATH, Publisher};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::api::{Connector, Transport};

/// Without a table, it is of a release that has no feed. A stream ends after its first batch.
#[derive(Clone, Default)]
struct Server(Arc<Mutex<Option<Table>>>);

impl Server {
    async fn respond(self, uri: String) -> http::Result<http::Response<Body>> {
        let table = self.0.lock().clone();
        let (status, body): (u16, _) = match (uri.strip_prefix(&format!("{PATH}?since=")), table) {
            (Some(since), Some(table)) => {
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
            (Some(_), None) => (403, Vec::new()),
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
async fn the_stores_follow_any_release_and_a_restore() {
    let server = Server::default();
    let api = Api::connect(Arc::new(server.clone()), Transport::Multiplexed).await;
    let feed = NodeFeed::new(api, false);
    let running = caravel_host::spawn(feed.clone().run());
    for (table, seconds, expected) in [
        (None, 1, "listed"),
        (Some(table(5, "upgraded", 5)), 61, "upgraded"),
        (Some(table(7, "changed", 7)), 4, "changed"),
        (Some(table(1000, "restored", 2)), 7, "restored"),
        (None, 4, "listed"),
    ] {
        let has_feed = table.is_some();
        *server.0.lock() = table;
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
