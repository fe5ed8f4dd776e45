//! `caravel doctor --network`: tests the pod network. It runs an HTTP server pod and a client pod
//! on every Ready node, in a namespace that it deletes afterwards.
//!
//! Each client pod reports its results in its termination message, which reaches the API even if
//! the kubelet's port is blocked.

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
const POLL: Duration = Duration::from_millis(300);

pub async fn findings(kubeconfig: &Kubeconfig, image: &str) -> Vec<Finding> {
    let tested = async {
        let client = connect::connect(&kubeconfig.config()).await?;
        let namespaces = Api::<Namespace>::all(client.clone());
        let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
        let namespace = from_value(
            &json!({"metadata": {"generateName": "caravel-doctor-", "labels": labels}}),
        )?;
        let namespace = namespaces
            .create(&PostParams::default(), &namespace)
            .await?;
        let name = namespace.metadata.name.unwrap_or_default();
        eprintln!("testing the network from pods in the namespace {name}");
        let observed = tokio::select! {
            observed = tokio::time::timeout(START_TIMEOUT + RUN_TIMEOUT + START_TIMEOUT, Box::pin(observe(&client, &name, image))) => {
                observed.context("the API server stopped responding").flatten()
            }
            () = caravel_bootstrap::signals::terminated() => Err(anyhow::anyhow!("it was interrupted")),
        };
        let deleted = tokio::time::timeout(
            REQUEST_TIMEOUT,
            namespaces.delete(&name, &DeleteParams::default()),
        )
        .await;
        if !matches!(deleted, Ok(Ok(()))) {
            eprintln!("remove it with: kubectl delete namespace {name}");
        }
        observed
    };
    match tested.await {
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
    let serving = Vec::from_iter(servers.iter().filter(|entry| pods::is_serving(entry.1)));
    let targets = pods::targets(&serving, &nodes, &service);
    for (node, _) in &serving {
        api.create(&post, &from_value(&pods::client(node, image, &targets))?)
            .await?;
    }
    let clients = wait_for_pods(&api, "client", RUN_TIMEOUT, |pod| {
        pods::report(pod).is_some()
    });
    // While the clients run, check that the API server can reach each node's kubelet port.
    let name_if_unreachable = async |node: &String| {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/healthz/ping"))
            .body(Vec::new())
            .ok()?;
        let answered = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await;
        (!matches!(answered, Ok(Ok(_)))).then(|| node.clone())
    };
    let unreachable = futures::stream::iter(&names)
        .map(name_if_unreachable)
        .buffered(32)
        .collect::<Vec<_>>();
    let (clients, unreachable) = tokio::join!(clients, unreachable);
    let clients = clients?;
    // Fetch the WireGuard status of each node that has published a key.
    let wireguard = async |(name, node): (&String, &Node)| {
        node.metadata
            .annotations
            .as_ref()?
            .get(caravel_net::node::WIREGUARD_KEY)?;
        let request = http::Request::get(format!("/api/v1/nodes/{name}/proxy/debug/wireguard"));
        let response = tokio::time::timeout(
            REQUEST_TIMEOUT,
            client.request_text(request.body(Vec::new()).ok()?),
        );
        Some((
            name.clone(),
            serde_json::from_str(&response.await.ok()?.ok()?).ok()?,
        ))
    };
    let wireguard = futures::stream::iter(names.iter().zip(&nodes))
        .map(wireguard)
        .buffered(32);
    let wireguard = wireguard.filter_map(std::future::ready).collect().await;
    // A node that the API server cannot connect to, as behind NAT, opens a tunnel to the API server
    // instead. Find those nodes.
    let tunnelled = async |name: &String| match node_route::of(client, name).await? {
        Route::Reached { is_tunnelled, .. } => is_tunnelled.then(|| name.clone()),
        Route::Failed(_) => None,
    };
    let responding = Vec::from_iter(
        names
            .iter()
            .zip(&unreachable)
            .filter(|pair| pair.1.is_none())
            .map(|pair| pair.0),
    );
    let tunnelled = futures::stream::iter(responding)
        .map(tunnelled)
        .buffered(32);
    let tunnelled = tunnelled.filter_map(std::future::ready).collect().await;
    let waiting = servers.iter().filter(|entry| !pods::is_serving(entry.1));
    let stuck = waiting.chain(
        clients
            .iter()
            .filter(|entry| pods::report(entry.1).is_none()),
    );
    Ok(Observed {
        stuck: stuck
            .map(|(node, pod)| (node.clone(), pods::why_stuck(pod)))
            .collect(),
        reports: (clients.iter())
            .filter_map(|(node, pod)| Some((node.clone(), pods::report(pod)?)))
            .collect(),
        wireguard,
        tunnelled,
        unreachable: unreachable.into_iter().flatten().collect(),
        nodes: names.into_iter().zip(nodes).collect(),
    })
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
