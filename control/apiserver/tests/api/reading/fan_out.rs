//! Tests how events are delivered to many watches of the same kind. Under load, the server sends
//! several events in one write to the response. Without load, an event is not delayed.

use std::time::Duration;

use caravel_apiserver::full_body;
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ROUNDS: usize = 40;

#[tokio::test(start_paused = true)]
async fn a_burst_is_coalesced_and_its_first_event_does_not_wait() {
    let clients = 3;
    let (created, watchers) = fan_out(clients).await;
    for arrivals in watchers {
        assert_eq!(arrivals[0], created[0]);
        assert!(arrivals.len() < ROUNDS / 3, "{}", arrivals.len());
    }
}

#[tokio::test(start_paused = true)]
async fn events_that_are_committed_one_at_a_time_wait_for_no_batch() {
    let clients = 1;
    let (created, watchers) = fan_out(clients).await;
    for arrivals in watchers {
        for at in &created {
            let delivered = arrivals.iter().find(|arrival| *arrival >= at).unwrap();
            assert!(*delivered - *at <= Duration::from_millis(2));
        }
    }
}

/// Runs `ROUNDS` rounds, one each millisecond, in which each of `clients` creates an object.
/// Returns the time of each round, and for each of 50 watchers the times at which it received data.
async fn fan_out(clients: usize) -> (Vec<Instant>, Vec<Vec<Instant>>) {
    let api = with_default_namespace(server(authority(), None).await).await;
    let mut watchers = JoinSet::new();
    for _ in 0..50 {
        let request = Request::get(format!("{CONFIG_MAPS}?watch=1"))
            .extension(UserInfo::new("admin", &["system:masters"]));
        let mut body = api
            .handle(request.body(full_body("")).unwrap())
            .await
            .into_body();
        watchers.spawn(async move {
            let mut arrivals = Vec::new();
            let mut events = 0;
            while events < ROUNDS * clients {
                let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
                events += String::from_utf8_lossy(&data).lines().count();
                arrivals.push(Instant::now());
            }
            arrivals
        });
    }
    let mut created = Vec::new();
    for round in 0..ROUNDS {
        let create = async |client| {
            let name = format!("m{round}-{client}");
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            assert_eq!(
                as_admin(&api, "POST", CONFIG_MAPS, &map.to_string())
                    .await
                    .0,
                201
            );
        };
        futures::future::join_all((0..clients).map(create)).await;
        created.push(Instant::now());
        sleep(Duration::from_millis(1)).await;
    }
    (created, watchers.join_all().await)
}
