//! Compares how long Caravel's shim and other OCI runtimes (*engines*, such as crun and runc) take
//! to start a container. They take turns, and all use the same root file system. Each measurement
//! ends when the container's process is running.
//!
//! - For Caravel, it is the time of `Runtime::start`: spawning the shim, mounting the overlay,
//!   libcontainer's create and start, and the shim's reply. The sandbox already exists, as it does
//!   for a pod's first container. Creating a sandbox is measured separately.
//! - For an engine, it is the time of `ENGINE run --detach`, which creates the namespaces itself
//!   and mounts no overlay.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use caravel_runtime::{ContainerSpec, Runtime, SandboxSpec, Shims, ShimsConfig};
use serde_json::{Map, Value, json};

use crate::figures::summary;

#[derive(clap::Args)]
pub struct Args {
    /// The `caravel` program, which is its own shim
    #[arg(long)]
    program: PathBuf,
    /// A root file system with busybox in it
    #[arg(long)]
    rootfs: PathBuf,
    /// An empty directory; its path must be short, for the sockets in it
    #[arg(long)]
    work: PathBuf,
    #[arg(long, default_value_t = 30)]
    count: usize,
    /// Engines to compare with
    #[arg(long, value_delimiter = ',', default_value = "crun,runc")]
    engines: Vec<String>,
}

const POD: &str = "bench";

pub async fn run(args: Args) -> anyhow::Result<()> {
    let cgroup = format!("/caravel-bench-{}", std::process::id());
    let config = ShimsConfig {
        program: args.program.clone(),
        run: args.work.join("run"),
        data: args.work.join("data"),
        cgroup_parent: cgroup.clone(),
    };
    let shims = Shims::open(config).await?;
    let mut sandbox_times = Vec::new();
    for _ in 0..args.count {
        let begun = Instant::now();
        shims.create_sandbox(sandbox()).await?;
        sandbox_times.push(begun.elapsed());
        shims.remove_sandbox(POD).await?;
    }
    shims.create_sandbox(sandbox()).await?;
    for engine in &args.engines {
        write_bundle(engine, &args.rootfs, &args.work.join(engine))?;
    }
    let mut ours = Vec::new();
    let mut theirs = vec![Vec::new(); args.engines.len()];
    let result = async {
        for n in 0..args.count {
            ours.push(time_shim_start(&shims, &args.rootfs, n).await?);
            for (engine, times) in args.engines.iter().zip(&mut theirs) {
                times.push(time_engine_start(engine, &args.work.join(engine), n)?);
            }
        }
        anyhow::Ok(())
    }
    .await;
    shims.remove_sandbox(POD).await?;
    remove_cgroups(&cgroup);
    result?;
    let mut figures = Map::new();
    figures.insert("sandbox".into(), summary(sandbox_times));
    figures.insert("caravel".into(), summary(ours));
    for (engine, times) in args.engines.iter().zip(theirs) {
        figures.insert(engine.clone(), summary(times));
    }
    println!("{}", Value::Object(figures));
    Ok(())
}

fn sandbox() -> SandboxSpec {
    SandboxSpec {
        pod_uid: POD.into(),
        hostname: POD.into(),
        ..SandboxSpec::default()
    }
}

fn command() -> Vec<String> {
    ["/bin/sleep", "600"].map(str::to_owned).to_vec()
}

async fn time_shim_start(shims: &Arc<Shims>, rootfs: &Path, n: usize) -> anyhow::Result<Duration> {
    let id = format!("bench-{n}");
    let spec = ContainerSpec {
        id: id.clone(),
        pod_uid: POD.into(),
        lower: vec![rootfs.to_owned()],
        args: command(),
        ..ContainerSpec::default()
    };
    let begun = Instant::now();
    let started = shims.start(spec).await;
    let elapsed = begun.elapsed();
    shims.remove(&id).await?;
    started?;
    Ok(elapsed)
}

/// Writes the engine's default OCI bundle to `dir`, changed to run `command()` in `rootfs` without
/// a terminal.
fn write_bundle(engine: &str, rootfs: &Path, dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)?;
    let status = Command::new(engine).arg("spec").current_dir(dir).status();
    if !status
        .with_context(|| format!("run {engine}; is it installed?"))?
        .success()
    {
        bail!("{engine} spec failed");
    }
    let path = dir.join("config.json");
    let mut spec: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    spec["process"]["terminal"] = json!(false);
    spec["process"]["args"] = json!(command());
    spec["root"] = json!({"path": rootfs, "readonly": true});
    std::fs::write(&path, serde_json::to_vec(&spec)?)?;
    Ok(())
}

fn time_engine_start(engine: &str, bundle: &Path, n: usize) -> anyhow::Result<Duration> {
    let id = format!("caravel-bench-{}-{n}", std::process::id());
    let mut run = Command::new(engine);
    // With `--detach`, the container inherits the engine's standard streams. Use /dev/null, so that
    // the container does not hold this process's streams open.
    run.args(["run", "--detach", "--bundle"])
        .arg(bundle)
        .arg(&id);
    run.stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let begun = Instant::now();
    let status = run.status()?;
    let elapsed = begun.elapsed();
    Command::new(engine)
        .args(["delete", "--force", &id])
        .stderr(Stdio::null())
        .status()?;
    if !status.success() {
        bail!("{engine} run failed: {status}");
    }
    Ok(elapsed)
}

/// Removes the parent cgroups of the pods, which the runtime keeps for the next pod. They are empty
/// by now. Failures are ignored.
fn remove_cgroups(parent: &str) {
    let Ok(controllers) = std::fs::read_dir("/sys/fs/cgroup") else {
        return;
    };
    let roots: Vec<PathBuf> = controllers
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .chain([PathBuf::from("/sys/fs/cgroup")])
        .collect();
    for root in roots {
        for below in ["kubepods/burstable", "kubepods/besteffort", "kubepods", ""] {
            let _ = std::fs::remove_dir(root.join(parent.trim_start_matches('/')).join(below));
        }
    }
}
