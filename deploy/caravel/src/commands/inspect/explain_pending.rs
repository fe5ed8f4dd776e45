//! `caravel explain-pending`: lists the objects that the scheduler reads, and runs the scheduler's
//! filters on them in this process. It changes nothing in the cluster.

use crate::cli::{ExplainPendingArgs, Output};
use crate::commands::quorum::member;
use anyhow::{Context as _, Result, anyhow};
use caravel_api::{Kind, ObjectName};
use caravel_client::Api;
use caravel_client::connect::connect;
use caravel_diagnostics::plain::plain;
use caravel_scheduler::Config;
use caravel_scheduler::cache::listed::Listed;
use caravel_scheduler::pending::{Report, explain};
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use kube::api::ListParams;
use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;
use std::time::Duration;

const PAGE_SIZE: u32 = 500;
/// The timeout for each page of a list.
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: ExplainPendingArgs) -> Result<ExitCode> {
    let config = Config::load(args.scheduler_config.as_deref())?;
    let kubeconfig = member::kubeconfig(&args.admin)?;
    let client = connect(&kubeconfig.config()).await?;
    let mut objects = Listed::default();
    list::<Pod>(&client, &mut objects).await?;
    let name = args.pod.trim_start_matches("pod/");
    let namespace = args.namespace.as_ref().or(kubeconfig.namespace.as_ref());
    let namespace = namespace.map_or("default", String::as_str);
    let find = |namespace: &str| {
        objects
            .snapshot()
            .get::<Pod>(&ObjectName::new(namespace, name))
    };
    let pod = match find(namespace)? {
        // Fall back to `default`, because releases up to 0.4 searched only that namespace,
        // regardless of the kubeconfig's context.
        None if args.namespace.is_none() => find("default")?,
        pod => pod,
    };
    let pod = pod.with_context(|| {
        format!(
            "pod {name:?} not found in namespace {namespace:?}; select another namespace with -n"
        )
    })?;
    list::<Node>(&client, &mut objects).await?;
    list::<Namespace>(&client, &mut objects).await?;
    list::<PersistentVolumeClaim>(&client, &mut objects).await?;
    list::<PersistentVolume>(&client, &mut objects).await?;
    list::<StorageClass>(&client, &mut objects).await?;
    if caravel_api::storage::claims_of(&pod).next().is_some() {
        list::<CSIDriver>(&client, &mut objects).await?;
        list::<CSINode>(&client, &mut objects).await?;
        list::<CSIStorageCapacity>(&client, &mut objects).await?;
        list::<VolumeAttachment>(&client, &mut objects).await?;
    }
    if caravel_scheduler::cache::pod::PodView::read(&pod).may_need_devices() {
        list::<ResourceClaim>(&client, &mut objects).await?;
        list::<ResourceSlice>(&client, &mut objects).await?;
        list::<DeviceClass>(&client, &mut objects).await?;
        list::<DeviceTaintRule>(&client, &mut objects).await?;
    }
    // Default topology spread constraints select a pod's peers through its Services and its owner.
    if config
        .profile(&pod)
        .is_some_and(|profile| profile.args.default_spread.is_some())
    {
        list::<Service>(&client, &mut objects).await?;
        list::<ReplicaSet>(&client, &mut objects).await?;
        list::<StatefulSet>(&client, &mut objects).await?;
        list::<ReplicationController>(&client, &mut objects).await?;
    }
    let report = explain(&pod, &config, &objects.snapshot())?;
    let text = match args.output {
        Output::Table => text(&report),
        Output::Json => serde_json::to_string_pretty(&report)?,
    };
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

async fn list<K: Kind>(client: &kube::Client, objects: &mut Listed) -> Result<()> {
    let api = Api::<K>::all(client.clone());
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = match tokio::time::timeout(TIMEOUT, api.list(&params)).await {
            Ok(Err(kube::Error::Api(status))) => Err(anyhow!("{}", status.message)),
            Ok(page) => page.map_err(Into::into),
            Err(_) => Err(anyhow!("no response within {} s", TIMEOUT.as_secs())),
        };
        let page = page.with_context(|| format!("list {}", K::resource_type().plural))?;
        for mut object in page.items {
            object.metadata_mut().managed_fields = None;
            objects.add(&object)?;
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

fn text(report: &Report) -> String {
    let mut lines = vec![format!("pod {}", report.pod)];
    lines.extend(report.notes.iter().map(|note| format!("  {note}")));
    for node in &report.nodes {
        lines.push(format!("node {}", node.name));
        if node.refusals.is_empty() && report.has_unusable_claim {
            lines.push("  nothing else keeps it from this node".to_owned());
        } else if node.refusals.is_empty() {
            lines.push("  no filter refuses it".to_owned());
        }
        for refusal in &node.refusals {
            lines.push(format!("  {}: {}", refusal.plugin, refusal.reason));
            lines.extend(
                refusal
                    .advice
                    .iter()
                    .map(|advice| format!("    -> {advice}")),
            );
        }
    }
    // `plain` escapes control characters.
    lines
        .iter()
        .map(|line| plain(line))
        .collect::<Vec<_>>()
        .join("\n")
}
