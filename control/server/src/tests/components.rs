//! Tests a server's *components*, its supervised loops. A component that panics is restarted and
//! reported. If the component is *essential*, its panic stops the server instead. This file also
//! tests that the metrics API serves what was scraped from a node.

use crate::start::simulation::{Nodes, Server};
use caravel_api::Kind as _;
use caravel_apiserver::{ApiServer, empty_body};
use caravel_auth::UserInfo;
use caravel_store::Store;
use caravel_supervisor::{PATH as STATUSES_PATH, Status};
use futures::FutureExt as _;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

async fn get(api: &Arc<ApiServer>, user: &UserInfo, path: &str) -> (u16, String) {
    let request = Request::get(path).extension(user.clone());
    let response = api.handle(request.body(empty_body()).unwrap()).await;
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

fn admin() -> UserInfo {
    UserInfo::new("admin", &["system:masters", "system:authenticated"])
}

#[tokio::test(start_paused = true)]
async fn a_panic_fails_only_healthz_until_the_component_has_restarted() {
    let store = Store::memory().await.unwrap();
    let server = Server::start(store, Nodes::default()).await.unwrap();
    let (api, statuses, executor) = (server.api(), server.statuses(), server.executor());
    let running = caravel_host::spawn(server.run(executor));
    let (admin, anonymous) = (admin(), UserInfo::anonymous());
    sleep(Duration::from_secs(1)).await;
    for Status { name, .. } in statuses.list().iter().filter(|status| !status.essential) {
        assert!(statuses.inject_panic(name));
        sleep(Duration::from_millis(1)).await;
        let withheld = format!("[-]{name} failed: reason withheld\n");
        for (user, path, expected_status, expected_text) in [
            (&anonymous, "/healthz", 500, withheld.as_str()),
            (&anonymous, &format!("/healthz?exclude={name}"), 200, "ok"),
            (&anonymous, "/readyz", 200, "ok"),
            (&anonymous, "/livez", 200, "ok"),
            (&anonymous, STATUSES_PATH, 403, "Forbidden"),
            (
                &admin,
                &format!("/healthz/{name}"),
                500,
                "injected by a test",
            ),
            (&admin, STATUSES_PATH, 200, r#""state":"restarting""#),
        ] {
            let (status, body) = get(&api, user, path).await;
            assert!(
                status == expected_status && body.contains(expected_text),
                "{path}: {status} {body}"
            );
        }
        sleep(Duration::from_secs(2)).await;
        let (status, body) = get(&api, &anonymous, "/healthz?verbose").await;
        assert!(
            status == 200 && body.contains(&format!("[+]{name} ok\n")),
            "{body}"
        );
    }
    let (_, metrics) = get(&api, &admin, "/metrics").await;
    assert!(metrics.contains(r#"caravel_component_restarts_total{component="scheduler"} 1"#));
    // `raft` is essential.
    assert!(statuses.inject_panic("raft"));
    assert!(running.await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn the_metrics_api_serves_the_usage_of_a_fake_node() {
    let began = Instant::now();
    let origin = caravel_api::clock::now();
    let nodes = Nodes::new(move |_, _| async move {
        let at = (origin + began.elapsed()).as_millisecond();
        let text = format!(
            "node_cpu_usage_seconds_total 1 {at}\nnode_memory_working_set_bytes 7168 {at}\n"
        );
        Ok(Response::new(text.into()))
    });
    let store = Store::memory().await.unwrap();
    let server = Server::start(store, nodes).await.unwrap();
    let (api, executor) = (server.api(), server.executor());
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.2"}]);
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
    let client = api.internal(admin(), None);
    client
        .create(Node::resource_type(), "", node)
        .boxed_local()
        .await
        .unwrap();
    let running = caravel_host::spawn(server.run(executor));
    sleep(Duration::from_secs(20)).await;
    let (_, body) = get(&api, &admin(), "/apis/metrics.k8s.io/v1beta1/nodes/n").await;
    let metrics: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(metrics["usage"]["memory"], "7Ki", "{body}");
    running.abort();
}
