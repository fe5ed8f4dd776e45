//! Measures how many pods the scheduler binds per second on simulated nodes. The time starts when
//! the first pod is created.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};

use crate::cpu::ControlPlane;
use crate::simulated::{Api, PODS, ZONE, pod_spec};

/// The most pods in a *group*. They share a label, as the pods of one Deployment do.
const MAX_PODS_PER_GROUP: usize = 100;

#[derive(clap::Args)]
pub struct Args {
    #[arg(long)]
    kubeconfig: PathBuf,
    #[arg(long)]
    nodes: usize,
    #[arg(long)]
    pods: usize,
    #[arg(long, value_enum)]
    case: Case,
    #[command(flatten)]
    control_plane: ControlPlane,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Case {
    Plain,
    /// The pods of a group must be on different nodes, and prefer the same zone
    Affinity,
    /// Each group requires a skew of at most 1 over the zones
    Spreading,
    /// Every node is full, so each pod must preempt another; at most one pod is created for each
    /// node
    Preemption,
}

pub async fn run(mut args: Args) -> Result<()> {
    let api = Api::connect(&args.kubeconfig).await?;
    api.add_nodes(args.nodes).await?;
    if args.case == Case::Preemption {
        args.pods = args.pods.min(args.nodes);
        let class = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1000});
        api.send(
            "POST",
            "/apis/scheduling.k8s.io/v1/priorityclasses",
            Some(class),
        )
        .await?;
        // A node has 4 CPUs, so two pods that request 2 CPUs each fill it.
        let victim = |index| {
            let mut spec = pod_spec("2");
            spec["nodeName"] = format!("node-{}", index / 2).into();
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("low-{index}")}, "spec": spec})
        };
        api.create(PODS, 2 * args.nodes, victim).await?;
    }
    let bindings = api
        .watch_bound_pod_names()
        .await?
        .take(args.pods)
        .map_ok(drop);
    let meter = args.control_plane.start_cpu_meter()?;
    let begun = Instant::now();
    let rate = || (args.pods as f64 / begun.elapsed().as_secs_f64()).round();
    let create = async {
        api.create(PODS, args.pods, |index| pod(&args, index))
            .await
            .map(|()| rate())
    };
    let (creation_rate, ()) = tokio::try_join!(create, bindings.try_collect())?;
    println!(
        "{}",
        json!({"bound_per_s": rate(), "created_per_s": creation_rate, "cpu": meter.per_operation(args.pods)?})
    );
    Ok(())
}

fn pod(args: &Args, index: usize) -> Value {
    let labels = json!({"app": format!("app-{}", index / args.nodes.clamp(1, MAX_PODS_PER_GROUP))});
    let term = |key: &str| json!({"topologyKey": key, "labelSelector": {"matchLabels": labels}});
    let mut spec = pod_spec(if args.case == Case::Preemption {
        "2"
    } else {
        "100m"
    });
    match args.case {
        Case::Plain => {}
        Case::Affinity => {
            spec["affinity"] = json!({
                "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term("kubernetes.io/hostname")]},
                "podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 10, "podAffinityTerm": term(ZONE)}]}})
        }
        Case::Spreading => {
            spec["topologySpreadConstraints"] = json!([
                {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "topologyKey": ZONE, "labelSelector": {"matchLabels": labels}}])
        }
        Case::Preemption => spec["priorityClassName"] = "high".into(),
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("pod-{index}"), "labels": labels}, "spec": spec})
}
