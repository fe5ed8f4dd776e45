//! Tests of the *node feed*: one stream with the Services, EndpointSlices and Nodes that a node
//! needs for routing. Nodes read the feed instead of three watches. The tests check who may read
//! the feed, and which changes it sends.

use crate::reading::indexes::{commit, get, put};
use crate::server::{authority, config};
use crate::support::ask::with_default_namespace;
use caravel_api::Selector;
use caravel_apiserver::ApiServer;
use caravel_auth::{Authority, UserInfo};
use caravel_feed::{Batch, Kind, PATH, Table};
use caravel_node_api::{CertificateFeed, NodeFeed, PolicyFeed};
use caravel_store::Store;
use futures::TryStreamExt as _;
use http_body_util::BodyExt as _;
use serde_json::json;
use std::sync::Arc;

async fn start() -> Arc<ApiServer> {
    with_default_namespace(server_with_feeds(authority(), Selector::default()).await).await
}

/// A server with the extra routes that nodes read. Only the nodes that `ingress_nodes` selects get
/// the TLS keys of Ingresses.
pub async fn server_with_feeds(
    authority: Arc<Authority>,
    ingress_nodes: Selector,
) -> Arc<ApiServer> {
    let store = Store::memory().await.unwrap();
    let mut config = config(store.clone(), authority, None);
    let node_feed = Arc::new(NodeFeed::new(store.clone(), &config.metrics).unwrap());
    caravel_host::spawn(node_feed.clone().run());
    config.extra_routes = vec![
        node_feed,
        Arc::new(PolicyFeed::new(store.clone())),
        Arc::new(CertificateFeed::new(store, ingress_nodes)),
    ];
    ApiServer::new(config).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_feed_needs_the_permissions_of_the_watches_that_it_replaces() {
    let api = start().await;
    let rule = |verbs: &[&str], resources: &[&str]| json!({"apiGroups": ["", "discovery.k8s.io"], "verbs": verbs, "resources": resources});
    let all = ["nodes", "services", "endpointslices"];
    let both = ["list", "watch"];
    for (name, rule, expected) in [
        ("all", rule(&both, &all), 200),
        ("no-watch", rule(&["list"], &all), 403),
        ("no-list", rule(&["watch"], &all), 403),
        (
            "no-nodes",
            rule(&both, &["services", "endpointslices"]),
            403,
        ),
        ("no-slices", rule(&both, &["nodes", "services"]), 403),
        (
            "no-services",
            rule(&both, &["nodes", "endpointslices"]),
            403,
        ),
        (
            "urls",
            json!({"verbs": ["*"], "nonResourceURLs": ["*"]}),
            403,
        ),
    ] {
        let role = json!({"metadata": {"name": name}, "rules": [rule]});
        let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "User", "name": name}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}});
        let role = put("rbac.authorization.k8s.io/clusterroles", &role);
        let binding = put("rbac.authorization.k8s.io/clusterrolebindings", &binding);
        commit(&api, vec![role, binding]).await;
        let user = UserInfo::new(name, &[]);
        for path in [PATH, &format!("{PATH}/")] {
            assert_eq!(get(&api, &user, path).await.status(), expected, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_feed_sends_the_latest_state_of_a_node_but_not_its_heartbeats() {
    let api = start().await;
    let report = async |status: &str, time: &str| {
        let ready = json!({"type": "Ready", "status": status, "lastHeartbeatTime": time});
        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": [ready]}});
        commit(&api, vec![put("core/nodes", &node)]).await;
    };
    report("True", "1").await;
    let user = UserInfo::new("admin", &["system:masters"]);
    assert_eq!(
        get(&api, &user, &format!("{PATH}?since=-1")).await.status(),
        400
    );
    let body = get(&api, &user, PATH).await.into_body().into_data_stream();
    let mut body = body.map_err(std::io::Error::other).into_async_read();
    // The table is the reader's copy of the state, to which it applies each batch of changes.
    let mut table = Table::default();
    // The columns are the Ready statuses that are written, whether the next batch of the feed is
    // empty, and the status that the reader knows afterwards.
    for (writes, is_empty, expected) in [
        (&[][..], false, "True"),
        (&["True"], true, "True"),
        (&["False", "True", "Unknown"], false, "Unknown"),
        (&[], true, "Unknown"),
    ] {
        for status in writes {
            report(status, "2").await;
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let batch = Batch::read(&mut body).await.unwrap();
        assert_eq!(batch.is_empty(), is_empty, "{writes:?}");
        assert_eq!(batch.revision, api.store().snapshot().revision().0);
        table = table.apply(&batch).unwrap();
        let (_, json) = table.section(Kind::Node).iter().next().unwrap();
        assert!(
            String::from_utf8_lossy(json).contains(expected),
            "{writes:?}"
        );
    }
}
