//! `caravel doctor --network`: tests the pod network. It runs an HTTP server pod and a client pod
//! on every Ready node, in a namespace that it deletes afterwards.
//!
//! Each client pod reports its results in its termination message, which reaches the API even if
//! the kubelet's port is blocked.
//!
//! `observe` has these steps:
//!
//! 1. Create a Service and the server pods, and wait until they serve.
//! 2. Create a client pod on each node whose server pod serves. It requests every target.
//! 3. Meanwhile, check that the API server reaches each node.
//! 4. Fetch the nodes' WireGuard status, and find the nodes that are reached through a tunnel.
//!
//! The modules `paths` and `verdicts` then turn the results into findings.

mod paths;
mod pods;
mod verdicts;

use super::findings::{Finding, Severity};
use crate::node_route::{self, Route};
use anyhow::Context as _;
use caravel_client::{Api, Kubeconfig, connect, describe};
use caravel_codec::from_value;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service, ServiceAccount};
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use verdicts::{Observed, finding};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const RUN_TIMEOUT: Duration = Duration::from_secs(240);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PARALLEL_REQUESTS: usize = 32;
const POLL: Duration = Duration::from_millis(300);

pub async fn findings(kubeconfig: &Kubeconfig, image: &str) -> Vec<Finding> {
    match observe_in_new_namespace(kubeconfig, image).await {
        Ok(observed) => [paths::findings(&observed), verdicts::findings(&observed)]
            .into_iter()
            .flatten()
            .collect(),
        Err(error) => {
            let message = format!("the network was not tested: {}", describe(&error));
            vec![finding(
                Severity::Problem,
                "network-untested",
                "cluster",
                message,
                "fix that, and run it again".into(),
            )]
        }
    }
}

/// Creates a namespace, runs [`observe`] in it, and deletes it.
async fn observe_in_new_namespace(
    kubeconfig: &Kubeconfig,
    image: &str,
) -> anyhow::Result<Observed> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let namespaces = Api::<Namespace>::all(client.clone());
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let namespace =
        from_value(&json!({"metadata": {"generateName": "caravel-doctor-", "labels": labels}}))?;
    let namespace = namespaces
        .create(&PostParams::default(), &namespace)
        .await?;
    let name = namespace.metadata.name.unwrap_or_default();
    eprintln!("testing the network from pods in the namespace {name}");
    let time_limit = START_TIMEOUT + RUN_TIMEOUT + START_TIMEOUT;
    let observed = tokio::select! {
        observed = tokio::time::timeout(time_limit, Box::pin(observe(&client, &name, image))) => {
            observed.context("the API server stopped responding").flatten()
        }
        () = caravel_bootstrap::signals::terminated() => Err(anyhow::anyhow!("it was interrupted")),
    };
    // Delete the namespace even after a timeout or an interruption.
    let deleted = tokio::time::timeout(
        REQUEST_TIMEOUT,
        namespaces.delete(&name, &DeleteParams::default()),
    )
    .await;
    if !matches!(deleted, Ok(Ok(()))) {
        eprintln!("remove it with: kubectl delete namespace {name}");
    }
    observed
}

async fn observe(client: &kube::Client, namespace: &str, image: &str) -> anyhow::Result<Observed> {
    let mut nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await?
        .items;
    nodes.retain(caravel_net::node::is_ready);
    let names = Vec::from_iter(nodes.iter().filter_map(|node| node.metadata.name.clone()));
    let (api, post) = (
        Api::<Pod>::namespaced(client.clone(), namespace),
        PostParams::default(),
    );
    let accounts = Api::<ServiceAccount>::namespaced(client.clone(), namespace);
    // Pods cannot be created until the new namespace has its default ServiceAccount.
    while accounts.get_opt("default").await?.is_none() {
        tokio::time::sleep(POLL).await;
    }
    let service = Api::<Service>::namespaced(client.clone(), namespace)
        .create(&post, &from_value(&pods::service())?)
        .await?;
    for node in &names {
        api.create(&post, &from_value(&pods::server(node, image))?)
            .await?;
    }
    let servers = wait_for_pods(&api, "server", START_TIMEOUT, pods::is_serving).await?;
    let serving = Vec::from_iter(servers.iter().filter(|(_, pod)| pods::is_serving(pod)));
    let targets = pods::targets(&serving, &nodes, &service);
    for (node, _) in &serving {
        api.create(&post, &from_value(&pods::client(node, image, &targets))?)
            .await?;
    }
    let client_pods = wait_for_pods(&api, "client", RUN_TIMEOUT, |pod| {
        pods::report(pod).is_some()
    });
    let (client_pods, unreachable) = tokio::join!(client_pods, unreachable_nodes(client, &names));
    let client_pods = client_pods?;
    let wireguard = wireguard_statuses(client, &nodes).await;
    let responding = Vec::from_iter(
        names
            .iter()
            .filter(|name| !unreachable.contains(name))
            .cloned(),
    );
    let tunnelled = tunnelled_nodes(client, &responding).await;
    let stuck_servers = servers.iter().filter(|(_, pod)| !pods::is_serving(pod));
    let stuck_clients = client_pods
        .iter()
        .filter(|(_, pod)| pods::report(pod).is_none());
    let stuck = stuck_servers.chain(stuck_clients);
    Ok(Observed {
        stuck: stuck
            .map(|(node, pod)| (node.clone(), pods::why_stuck(pod)))
            .collect(),
        reports: client_pods
            .iter()
            .filter_map(|(node, pod)| Some((node.clone(), pods::report(pod)?)))
            .collect(),
        wireguard,
        tunnelled,
        unreachable,
        nodes: names.into_iter().zip(nodes).collect(),
    })
}

/// Returns the nodes whose kubelet port the API server cannot reach.
async fn unreachable_nodes(client: &kube::Client, names: &[String]) -> Vec<String> {
    let name_if_unreachable = async |node: &String| {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/healthz/ping"))
            .body(Vec::new())
            .ok()?;
        let answered = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await;
        match answered {
            Ok(Ok(_)) => None,
            _ => Some(node.clone()),
        }
    };
    let checks = futures::stream::iter(names)
        .map(name_if_unreachable)
        .buffered(PARALLEL_REQUESTS);
    checks.filter_map(std::future::ready).collect().await
}

/// Fetches the WireGuard status of each node that has published a key. A node whose status cannot
/// be fetched is left out.
async fn wireguard_statuses(
    client: &kube::Client,
    nodes: &[Node],
) -> BTreeMap<String, caravel_wireguard::Status> {
    let fetch = async |node: &Node| {
        let name = node.metadata.name.as_ref()?;
        let annotations = node.metadata.annotations.as_ref()?;
        if !annotations.contains_key(caravel_net::node::WIREGUARD_KEY) {
            return None;
        }
        let request = http::Request::get(format!("/api/v1/nodes/{name}/proxy/debug/wireguard"))
            .body(Vec::new())
            .ok()?;
        let answered = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await;
        let Ok(Ok(text)) = answered else {
            return None;
        };
        let status: caravel_wireguard::Status = serde_json::from_str(&text).ok()?;
        Some((name.clone(), status))
    };
    let fetches = futures::stream::iter(nodes)
        .map(fetch)
        .buffered(PARALLEL_REQUESTS);
    fetches.filter_map(std::future::ready).collect().await
}

/// Returns the nodes that have opened a tunnel to the API server, because it cannot connect to
/// them, as behind NAT.
async fn tunnelled_nodes(client: &kube::Client, names: &[String]) -> Vec<String> {
    let name_if_tunnelled = async |name: &String| match node_route::of(client, name).await? {
        Route::Reached { is_tunnelled, .. } => is_tunnelled.then(|| name.clone()),
        Route::Failed(_) => None,
    };
    let checks = futures::stream::iter(names)
        .map(name_if_tunnelled)
        .buffered(PARALLEL_REQUESTS);
    checks.filter_map(std::future::ready).collect().await
}

/// Waits until every pod of `role` is `done` or has failed, or for `max_wait`. Returns the pods by
/// node name.
async fn wait_for_pods(
    api: &Api<Pod>,
    role: &str,
    max_wait: Duration,
    done: fn(&Pod) -> bool,
) -> kube::Result<BTreeMap<String, Pod>> {
    let (end, params) = (
        Instant::now() + max_wait,
        ListParams::default().labels(&format!("role={role}")),
    );
    loop {
        let all = api.list(&params).await?.items;
        if Instant::now() >= end || all.iter().all(|pod| done(pod) || pods::has_failed(pod)) {
            let by_node = |pod: Pod| Some((pod.spec.as_ref()?.node_name.clone()?, pod));
            return Ok(all.into_iter().filter_map(by_node).collect());
        }
        tokio::time::sleep(POLL).await;
    }
}
