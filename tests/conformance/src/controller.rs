//! Tests a small kube-rs operator for the custom resource Greeting. The operator copies each
//! Greeting's text into a ConfigMap that the Greeting owns, and writes the observed generation into
//! the Greeting's status.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher::Config;
use kube::{Api, Client, CustomResource, CustomResourceExt, KubeSchema, Resource, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Clone, Debug, CustomResource, Deserialize, KubeSchema, Serialize)]
#[kube(
    group = "kube-rs.example.com",
    version = "v1",
    kind = "Greeting",
    namespaced,
    status = "GreetingStatus"
)]
pub struct GreetingSpec {
    text: String,
    #[x_kube(validation = Rule::new("self == oldSelf").message("is immutable"))]
    language: String,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct GreetingStatus {
    observed: Option<i64>,
}

struct Apis {
    greetings: Api<Greeting>,
    config_maps: Api<ConfigMap>,
}

/// Installs the CRD, and runs the controller while a user changes a Greeting.
pub async fn run(client: Client, namespace: &str) -> Result<()> {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    definitions
        .create(&PostParams::default(), &Greeting::crd())
        .await
        .context("create the CRD")?;
    await_condition(
        definitions,
        Greeting::crd_name(),
        conditions::is_crd_established(),
    )
    .await?;
    let apis = Arc::new(Apis {
        greetings: Api::namespaced(client.clone(), namespace),
        config_maps: Api::namespaced(client, namespace),
    });
    until("the kind is served", async || {
        Ok(apis.greetings.list(&ListParams::default()).await.is_ok())
    })
    .await?;
    let controller = Controller::new(apis.greetings.clone(), Config::default())
        .owns(apis.config_maps.clone(), Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(Duration::from_secs(1)),
            apis.clone(),
        );
    tokio::select! {
        _ = controller.count() => bail!("the controller ended"),
        result = Box::pin(act_as_user(&apis)) => result,
    }
}

async fn reconcile(greeting: Arc<Greeting>, apis: Arc<Apis>) -> Result<Action, kube::Error> {
    let name = greeting.name_any();
    let map = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "data": {"text": greeting.spec.text},
        "metadata": {"name": name, "ownerReferences": [greeting.controller_owner_ref(&())]},
    });
    apis.config_maps
        .patch(&name, &PatchParams::apply("greeter"), &Patch::Apply(map))
        .await?;
    let status = json!({"status": {"observed": greeting.metadata.generation}});
    apis.greetings
        .patch_status(&name, &PatchParams::default(), &Patch::Merge(status))
        .await?;
    Ok(Action::await_change())
}

async fn act_as_user(
    Apis {
        greetings,
        config_maps,
    }: &Apis,
) -> Result<()> {
    let is_reconciled = async |text: &str, generation| {
        let data = config_maps.get_opt("g").await?.and_then(|map| map.data);
        let status = greetings.get("g").await?.status;
        Ok(data.is_some_and(|data| data["text"] == text)
            && status.is_some_and(|status| status.observed == Some(generation)))
    };
    let change = async |spec| {
        greetings
            .patch(
                "g",
                &PatchParams::default(),
                &Patch::Merge(json!({"spec": spec})),
            )
            .await
    };
    let spec = GreetingSpec {
        text: "hello".into(),
        language: "en".into(),
    };
    greetings
        .create(&PostParams::default(), &Greeting::new("g", spec))
        .await?;
    until("a new object is reconciled", async || {
        is_reconciled("hello", 1).await
    })
    .await?;
    change(json!({"text": "ahoy"})).await?;
    until("a change is reconciled", async || {
        is_reconciled("ahoy", 2).await
    })
    .await?;
    match change(json!({"language": "pt"})).await {
        Err(kube::Error::Api(status)) if status.message.contains("is immutable") => {}
        other => bail!("the CRD's validation rule is not enforced: {other:?}"),
    }
    config_maps.delete("g", &DeleteParams::default()).await?;
    until("the ConfigMap is recreated", async || {
        is_reconciled("ahoy", 2).await
    })
    .await?;
    greetings.delete("g", &DeleteParams::default()).await?;
    until("the ConfigMap is garbage-collected", async || {
        Ok(config_maps.get_opt("g").await?.is_none())
    })
    .await
}

async fn until(what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    for _ in 0..300 {
        if holds().await.with_context(|| what.to_owned())? {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    bail!("not in time: {what}")
}
