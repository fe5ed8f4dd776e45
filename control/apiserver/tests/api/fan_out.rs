//! Many watches of a busy kind get every event in few writes.

use std::time::Duration;

use caravel_apiserver::full_body;
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::ask::{ask, prepared};
use crate::server::{authority, server};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const EVENTS: usize = 40;

#[tokio::test(start_paused = true)]
async fn a_burst_is_coalesced_and_its_first_event_does_not_wait() {
    let api = prepared(server(authority(), None).await).await;
    let mut watchers = JoinSet::new();
    for _ in 0..50 {
        let request = Request::get(format!("{MAPS}?watch=1"))
            .extension(UserInfo::new("admin", &["system:masters"]));
        let mut body = api
            .handle(request.body(full_body("")).unwrap())
            .await
            .into_body();
        watchers.spawn(async move {
            let mut writes = Vec::new();
            let mut events = 0;
            while events < EVENTS {
                let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
                events += String::from_utf8_lossy(&data).lines().count();
                writes.push(Instant::now());
            }
            writes
        });
    }
    let mut created = Vec::new();
    for number in 0..EVENTS {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{number}")}});
        assert_eq!(ask(&api, "POST", MAPS, &map.to_string()).await.0, 201);
        created.push(Instant::now());
        sleep(Duration::from_millis(1)).await;
    }
    for writes in watchers.join_all().await {
        assert_eq!(writes[0], created[0]);
        assert!(writes.len() < EVENTS / 3, "{}", writes.len());
    }
}
