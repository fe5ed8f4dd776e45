//! Tests a real cluster with an unmodified kube-rs client, using the operations that controllers
//! use: list, watch, patch, apply and delete.
//!
//! `tests/e2e/clients/kube-rs.sh` runs this program with KUBECONFIG and a namespace. The program
//! exits with a non-zero status at the first failed check.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client};
use serde_json::json;

mod controller;

/// The timeout for one step, such as the arrival of a watch event.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let namespace = std::env::args()
        .nth(1)
        .context("usage: kube-rs-client NAMESPACE")?;
    caravel_tls::provider().install_default().ok();
    let client = Client::try_default()
        .await
        .context("no cluster: is KUBECONFIG set?")?;
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
    tokio::time::timeout(STEP_TIMEOUT * 3, test_config_map_operations(&config_maps))
        .await
        .context("the ConfigMap operations took too long")??;
    println!("kube-rs lists, watches, patches, applies and deletes");
    tokio::time::timeout(
        STEP_TIMEOUT * 9,
        Box::pin(controller::run(client, &namespace)),
    )
    .await
    .context("the controller took too long")??;
    println!("kube-rs reconciles a custom resource");
    Ok(())
}

async fn test_config_map_operations(config_maps: &Api<ConfigMap>) -> Result<()> {
    let labels = ListParams::default().labels("made-by=kube-rs");
    let mut events = watcher(
        config_maps.clone(),
        watcher::Config::default().labels("made-by=kube-rs"),
    )
    .boxed();
    wait_for_event(&mut events, |e| matches!(e, Event::InitDone))
        .await
        .context("the watcher's first list")?;

    let config_map: ConfigMap = serde_json::from_value(
        json!({"metadata": {"name": "k", "labels": {"made-by": "kube-rs"}}, "data": {"a": "1"}}),
    )?;
    let created = config_maps
        .create(&PostParams::default(), &config_map)
        .await
        .context("create")?;
    ensure!(
        created.metadata.uid.is_some() && created.metadata.resource_version.is_some(),
        "no uid or version: {created:?}"
    );
    wait_for_event(
        &mut events,
        |e| matches!(e, Event::Apply(m) if m.data == config_map.data),
    )
    .await
    .context("wait for the watch event of the creation")?;
    ensure!(
        config_maps.list(&labels).await?.items.len() == 1,
        "expected only the new object in the list"
    );

    config_maps
        .patch(
            "k",
            &PatchParams::default(),
            &Patch::Merge(json!({"data": {"b": "2"}})),
        )
        .await
        .context("merge patch")?;
    config_maps
        .patch(
            "k",
            &PatchParams::default(),
            &Patch::Strategic(json!({"metadata": {"annotations": {"n": "v"}}})),
        )
        .await
        .context("strategic patch")?;
    let applied = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "k"}, "data": {"c": "3"}});
    let patched = config_maps
        .patch("k", &PatchParams::apply("kube-rs"), &Patch::Apply(&applied))
        .await
        .context("server-side apply")?;
    let keys: Vec<&str> = patched
        .data
        .iter()
        .flatten()
        .map(|(k, _)| k.as_str())
        .collect();
    ensure!(
        keys == ["a", "b", "c"],
        "expected the keys of all patches, but found {keys:?}"
    );
    ensure!(
        patched
            .metadata
            .managed_fields
            .iter()
            .flatten()
            .any(|f| f.manager.as_deref() == Some("kube-rs")),
        "no field is managed by kube-rs"
    );
    wait_for_event(
        &mut events,
        |e| matches!(e, Event::Apply(m) if m.data.as_ref().is_some_and(|d| d.contains_key("c"))),
    )
    .await
    .context("wait for the watch event of the apply")?;

    let stale = config_maps
        .replace("k", &PostParams::default(), &created)
        .await;
    match stale {
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        other => bail!("a stale replace is not a conflict: {other:?}"),
    }
    config_maps
        .delete("k", &DeleteParams::default())
        .await
        .context("delete")?;
    wait_for_event(&mut events, |e| matches!(e, Event::Delete(_)))
        .await
        .context("wait for the watch event of the deletion")?;
    ensure!(
        config_maps.list(&labels).await?.items.is_empty(),
        "the list is not empty after the deletion"
    );
    Ok(())
}

async fn wait_for_event<S>(events: &mut S, wanted: impl Fn(&Event<ConfigMap>) -> bool) -> Result<()>
where
    S: futures::Stream<Item = Result<Event<ConfigMap>, watcher::Error>> + Unpin,
{
    let found = async {
        while let Some(event) = events.next().await {
            if wanted(&event?) {
                return Ok(());
            }
        }
        bail!("the watcher ended")
    };
    tokio::time::timeout(STEP_TIMEOUT, found).await?
}
