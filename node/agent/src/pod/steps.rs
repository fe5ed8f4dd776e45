//! What the steps of a plan do to the world. Each is one future; it may be dropped at any await and begun again.
//!
//! Decides nothing about the pod's life: says only what came of what was asked.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_network::{Attached, PodNetwork};
use caravel_volumes::KernelMounter;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};

use super::cni;
pub(crate) use super::image::{NoImage, ensure as image};
use crate::NetworkMode;
use crate::container::{apparmor, handler, hosts, qos, spec};
use crate::context::NodeContext;
use crate::csi;
use crate::machine::network::policies;
use crate::sources::api::code;
use crate::sources::claims;
use crate::spawn::blocking;
use crate::status::events::Kind;

/// A pod waits this long for the node's network before it says why it does.
const NETWORK: Duration = Duration::from_secs(20);
/// Between two tries to give things back.
const RETRY: Duration = Duration::from_secs(2);

/// The network and resources of a pod's new sandbox.
pub(crate) struct CreatedSandbox {
    pub netns: Option<PathBuf>,
    pub ip: Option<IpAddr>,
    pub second_ip: Option<IpAddr>,
    /// Of the pod's cgroup.
    pub resources: caravel_runtime::Resources,
}

/// Why a pod has no sandbox.
pub(crate) struct NoSandbox {
    /// Of the event.
    pub reason: &'static str,
    /// What failed, as the event says it. `None` if nothing was tried.
    pub step: Option<&'static str>,
    pub message: String,
}

/// The devices of its claims, then namespaces, cgroup and address.
pub(crate) async fn sandbox(context: &NodeContext, pod: &Pod) -> Result<CreatedSandbox, NoSandbox> {
    let failed = |reason, step| {
        move |message| NoSandbox {
            reason,
            step: Some(step),
            message,
        }
    };
    if let Some(message) = cni::wait_reason(context, pod) {
        return Err(NoSandbox {
            reason: "NetworkNotReady",
            step: None,
            message,
        });
    }
    let prepared = Box::pin(crate::dra::prepare::all(context, pod)).await;
    prepared.map_err(failed(
        "FailedPrepareDynamicResources",
        "prepare dynamic resources",
    ))?;
    let created = caravel_host::offload(create_sandbox(context, pod)).await;
    created.map_err(failed("FailedCreatePodSandBox", "create pod sandbox"))
}

async fn create_sandbox(context: &NodeContext, pod: &Pod) -> Result<CreatedSandbox, String> {
    crate::admission::unsupported::admit(pod, apparmor::is_enabled())?;
    let runtime = handler::runtime(context, pod).await?;
    let hostname = {
        let files = context.machine_files();
        hosts::hostname(pod, &context.surroundings(&files))
    };
    let mut spec = spec::sandbox(pod, hostname);
    spec.resources.pids = context.config.pod_max_pids;
    let huge_pages = pod
        .spec
        .iter()
        .flat_map(|it| qos::huge_pages_of_pod(it, &context.machine.huge_pages));
    spec.resources.hugepages = huge_pages.collect();
    spec.runtime = runtime;
    let host_network = spec.host_network;
    let sandbox = context
        .runtime
        .create_sandbox(spec)
        .await
        .map_err(|e| e.to_string())?;
    let resources = super::resize::cpu_and_memory(&sandbox.spec.resources);
    if host_network {
        return Ok(CreatedSandbox {
            resources,
            netns: None,
            ip: Some(context.config.node_ip),
            second_ip: context.config.second_ip,
        });
    }
    let Some(netns) = sandbox.netns else {
        return Err("the sandbox has no network namespace".into());
    };
    let attached = if context.config.has_plugin_network() {
        Box::pin(cni::attach(context, pod, &netns, &sandbox.cgroup)).await?
    } else {
        attach(context, pod, &netns, &sandbox.cgroup).await?
    };
    policies::cover(context, pod, attached).await?;
    Ok(CreatedSandbox {
        resources,
        netns: Some(netns),
        ip: Some(attached.ip),
        second_ip: attached.second_ip,
    })
}

/// To the built-in network.
async fn attach(
    context: &NodeContext,
    pod: &Pod,
    netns: &Path,
    cgroup: &str,
) -> Result<Attached, String> {
    let uid = pod.metadata.uid();
    let network = open_network(context).await;
    let network =
        network.ok_or("network is not ready: the node has no pod range yet (spec.podCIDR)")?;
    if context.cni.addresses(uid).is_some() {
        Box::pin(cni::leave(context, pod)).await?;
    }
    let attached = network
        .attach(netns, uid)
        .await
        .map_err(|error| error.to_string())?;
    if context.config.cni.mode == NetworkMode::Chained {
        Box::pin(cni::chain(
            context,
            pod,
            (netns, cgroup),
            (&network, attached),
        ))
        .await?;
    }
    Ok(attached)
}

async fn open_network(context: &NodeContext) -> Option<Arc<PodNetwork>> {
    let mut network = context.network.clone();
    let opened = tokio::time::timeout(NETWORK, network.wait_for(Option::is_some)).await;
    opened.ok()?.ok()?.clone()
}

pub(crate) fn pod_directory(context: &NodeContext, pod: &Pod) -> PathBuf {
    context
        .config
        .pod_dir(pod.metadata.uid.as_deref().unwrap_or("unknown"))
}

/// Every volume; name -> path on this machine.
pub(crate) async fn volumes(
    context: &NodeContext,
    pod: &Arc<Pod>,
) -> Result<BTreeMap<String, PathBuf>, String> {
    Box::pin(context.objects.recall_environments(&context.api, pod)).await;
    let mut objects = context
        .objects
        .of_volumes(&context.api, pod)
        .await
        .map_err(|e| e.to_string())?;
    objects.claims = claims::of_pod(&context.api, pod)
        .await
        .map_err(|e| e.to_string())?;
    claims::check_node_affinity(&context.api, &context.config.name, &objects.claims).await?;
    (context.exclusive_claims).take(pod, &objects.claims, || context.all_pods())?;
    objects.published = Box::pin(csi::publish::all(context, pod, &objects)).await?;
    let (directory, facts, pod) = (pod_directory(context, pod), context.facts(&[]), pod.clone());
    let data_dir = context.config.data_dir.clone();
    blocking(move || {
        claims::follow_data_dir(&mut objects.claims, &data_dir);
        caravel_volumes::setup(&directory, &pod, &objects, &facts, &mut KernelMounter)
    })
    .await
    .map_err(|e| e.to_string())
}

/// Brings live volumes up to date.
pub(crate) async fn refresh(
    context: &NodeContext,
    pod: &Arc<Pod>,
    ips: &[IpAddr],
) -> Result<(), String> {
    let objects = context
        .objects
        .of_volumes(&context.api, pod)
        .await
        .map_err(|e| e.to_string())?;
    let (directory, facts, pod) = (pod_directory(context, pod), context.facts(ips), pod.clone());
    blocking(move || caravel_volumes::refresh(&directory, &pod, &objects, &facts))
        .await
        .map(drop)
        .map_err(|e| e.to_string())
}

/// Gives back everything the pod holds; goes on until it is done.
pub(crate) async fn clean_up(context: &NodeContext, pod: &Pod, containers: Vec<String>) {
    until_done(pod, || clean_up_once(context, pod, &containers)).await;
}

pub(crate) async fn unprepare(context: &NodeContext, pod: &Pod) {
    until_done(pod, || crate::dra::prepare::release(context, pod)).await;
}

async fn until_done<F: Future<Output = Result<(), String>>>(pod: &Pod, attempt: impl Fn() -> F) {
    let mut pause = RETRY / 4;
    while let Err(message) = attempt().await {
        tracing::warn!(
            pod = pod.metadata.name,
            namespace = pod.metadata.namespace,
            message,
            "pod not yet cleaned up"
        );
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY * 8);
    }
}

async fn clean_up_once(
    context: &NodeContext,
    pod: &Pod,
    containers: &[String],
) -> Result<(), String> {
    let uid = pod.metadata.uid().to_owned();
    for id in containers {
        context
            .runtime
            .remove(id)
            .await
            .map_err(|e| e.to_string())?;
    }
    if !context.cni.is_empty() {
        Box::pin(caravel_host::offload(cni::detach(context, pod))).await;
    }
    // Right after the daemon's start the network may not be open yet.
    let network = match caravel_host::blocking(|| context.config.address_dir().join(&uid).exists())
    {
        true => open_network(context).await,
        false => context.network.borrow().clone(),
    };
    if let Some(network) = network {
        network.detach(&uid).await.map_err(|e| e.to_string())?;
    }
    context
        .runtime
        .remove_sandbox(&uid)
        .await
        .map_err(|e| e.to_string())?;
    context.devices.release(&uid).await;
    // A DRA driver that is absent must not keep a volume attached.
    let unprepared = Box::pin(crate::dra::prepare::release(context, pod)).await;
    Box::pin(csi::unpublish::all(context, pod)).await?;
    unprepared?;
    let directory = pod_directory(context, pod);
    let removed = blocking(move || caravel_volumes::teardown(&directory, &mut KernelMounter)).await;
    let warn = |message| {
        context
            .events
            .pod(pod, Kind::Warning, "FailedUnmount", message)
    };
    let blocked = removed.map_err(|e| e.to_string());
    for path in blocked.inspect_err(|why| warn(format!("UnmountVolume failed: {why}")))? {
        let name = path.file_name().unwrap_or_default();
        warn(format!(
            "Volume {name:?} is detached from the pod, but its disk or server has not confirmed its last writes"
        ));
    }
    context.objects.forget(&context.api, &uid);
    context.verified_images.forget(&uid);
    context.rules_changed.notify_one();
    context.policy_feed.changed.notify_one();
    Ok(())
}

/// Takes the object away, if it is still this pod.
pub(crate) async fn delete(context: &NodeContext, pod: &Pod) {
    let meta = &pod.metadata;
    let pods = context.api.namespaced::<Pod>(meta.namespace());
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions {
            uid: meta.uid.clone(),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    loop {
        match context.api.request(pods.delete(meta.name(), &params)).await {
            Ok(_) => return,
            Err(error) if matches!(code(&error), Some(404 | 409)) => return,
            Err(error) => {
                tracing::warn!(pod = meta.name, namespace = meta.namespace, %error, "pod not yet deleted")
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}
