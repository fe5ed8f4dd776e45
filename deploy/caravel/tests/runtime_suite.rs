//! Runs the same tests against the real container runtime (`Shims`) and against the fake that the
//! simulated cluster uses. The tests are in this package because the real runtime runs the
//! `caravel` binary as each container's shim.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use caravel_fencing::enforcer::{Node, Pair};
use caravel_fencing::{Enforcer, FakeEnforcer};
use caravel_runtime::cgroup::Hierarchy;
use caravel_runtime::deadlines::{self, Deadlines, Term};
use caravel_runtime::fake::Fake;
use caravel_runtime::{
    ContainerSpec, ContainerState, Mount, Runtime, RuntimeError, SandboxSpec, Shims, ShimsConfig,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a container that runs this machine's `sleep`. Because `sleep` is the first process of
/// its PID namespace, it ignores SIGTERM.
fn container(id: &str, image: &Path) -> ContainerSpec {
    let system = ["/usr", "/bin", "/lib", "/lib64"].into_iter();
    ContainerSpec {
        id: id.into(),
        pod_uid: "pod".into(),
        labels: [("name".into(), id.into())].into(),
        lower: vec![image.into()],
        mounts: system
            .filter_map(|path| Some(Mount::bind(std::fs::canonicalize(path).ok()?, path, true)))
            .collect(),
        args: vec!["/bin/sleep".into(), "300".into()],
        ..ContainerSpec::default()
    }
}

async fn suite<R: Runtime>(runtime: &R, image: &Path, reboot: impl AsyncFnOnce() -> Arc<R>) {
    let start = |id| runtime.start(container(id, image));
    let exec = |id| runtime.exec_sync(id, vec!["/bin/true".into()], TIMEOUT, 100);
    assert!(matches!(start("a").await, Err(RuntimeError::NoSandbox(_))));
    assert!(matches!(
        runtime.state("a").await,
        Err(RuntimeError::NoContainer(_))
    ));
    assert!(matches!(
        runtime.pod_stats("pod").await,
        Err(RuntimeError::NoSandbox(_))
    ));

    let spec = SandboxSpec {
        pod_uid: "pod".into(),
        hostname: "pod".into(),
        ..SandboxSpec::default()
    };
    let sandbox = runtime.create_sandbox(spec.clone()).await.unwrap();
    assert!(sandbox.netns.is_some());
    assert_eq!(runtime.create_sandbox(spec).await.unwrap(), sandbox);
    assert_eq!(runtime.sandboxes().await.unwrap(), [sandbox]);

    let mut exits = runtime.exits();
    let started = start("a").await.unwrap();
    assert!(matches!(start("a").await, Err(RuntimeError::Exists(_))));
    assert_eq!(exec("a").await.unwrap().code, 0);
    runtime.signal("a", 15).await.unwrap();
    assert_eq!(
        runtime.state("a").await.unwrap(),
        ContainerState::Running(started)
    );

    runtime.signal("a", 9).await.unwrap();
    let exit_event = tokio::time::timeout(TIMEOUT, exits.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((&*exit_event.id, &*exit_event.pod_uid), ("a", "pod"));
    let killed = runtime.state("a").await.unwrap();
    assert!(
        matches!(&killed, ContainerState::Exited(exit) if exit.code == 137),
        "{killed:?}"
    );
    runtime.signal("a", 9).await.unwrap();
    assert!(matches!(exec("a").await, Err(RuntimeError::NotRunning(_))));

    start("b").await.unwrap();
    let rebooted = reboot().await;
    assert_eq!(rebooted.sandboxes().await.unwrap(), []);
    let [a, b] = rebooted.list().await.unwrap().try_into().unwrap();
    assert_eq!(a.state, killed);
    assert!(
        matches!(&b.state, ContainerState::Interrupted(exit) if exit.code == 255),
        "{b:?}"
    );
    assert!(a.earlier_boot && b.earlier_boot && b.spec.args.is_empty());
    assert_eq!(b.labels()["name"], "b");

    // Removal is idempotent.
    for _ in 0..2 {
        runtime.remove("a").await.unwrap();
        runtime.remove("b").await.unwrap();
        runtime.remove_sandbox("pod").await.unwrap();
    }
    assert_eq!(runtime.list().await.unwrap(), []);
    assert_eq!(runtime.sandboxes().await.unwrap(), []);
}

/// Tests fencing. A *fenced* pod has a deadline, and the `enforcer` must stop the pod's containers
/// when the deadline passes. `Term::Stopped` records that the enforcer has done so. `run` is the
/// node's run directory. `step` runs one round of the fake enforcer, which has no process of its
/// own.
async fn fencing_suite(
    runtime: &impl Runtime,
    enforcer: &impl Enforcer,
    run: &Path,
    image: &Path,
    step: impl Fn(),
) {
    let deadlines = Deadlines::new(run);
    let distant = deadlines::now() + 10 * TIMEOUT;
    let start = |id, uid: &str| {
        runtime.start(ContainerSpec {
            pod_uid: uid.into(),
            ..container(id, image)
        })
    };
    for uid in ["expires", "lasts"] {
        deadlines.grant(uid, distant).unwrap();
        let spec = SandboxSpec {
            pod_uid: uid.into(),
            hostname: uid.into(),
            ..SandboxSpec::default()
        };
        runtime.create_sandbox(spec).await.unwrap();
        start(uid, uid).await.unwrap();
        // `ensure` starts the enforcer. It returns the watchdog's timeout, which is zero without a
        // watchdog.
        assert_eq!(enforcer.ensure().await.unwrap(), Duration::ZERO);
    }

    deadlines.set("expires", deadlines::now()).unwrap();
    let stopped = async {
        while deadlines.term("expires") != Some(Term::Stopped)
            || runtime.state("expires").await.unwrap().is_running()
        {
            step();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, stopped).await.unwrap();
    assert!(
        matches!(runtime.state("expires").await, Ok(ContainerState::Exited(exit)) if exit.code == 137)
    );
    assert!(runtime.state("lasts").await.unwrap().is_running());
    assert!(matches!(
        start("late", "expires").await,
        Err(RuntimeError::Start { .. })
    ));

    enforcer.dismiss();
    for uid in ["expires", "lasts"] {
        runtime.remove(uid).await.unwrap();
        runtime.remove_sandbox(uid).await.unwrap();
    }
}

#[tokio::test]
async fn the_fake_runtime() {
    let fake = Arc::new(Fake::default());
    let run = tempfile::tempdir().unwrap();
    let enforcer = FakeEnforcer::new(
        &run,
        &run,
        fake.clone(),
        Arc::new(caravel_volumes::FakeMounter::default()),
    );
    fencing_suite(&*fake, &enforcer, run.path(), Path::new("/image"), || {
        enforcer.enforce()
    })
    .await;
    suite(&*fake, Path::new("/image"), async || {
        fake.reboot();
        fake.clone()
    })
    .await;
}

#[tokio::test]
async fn the_real_runtime() {
    if caravel_support::skip::without_root() {
        return;
    }
    let Some(root) = std::env::var_os("SUITE_ROOT").map(PathBuf::from) else {
        // The test runs itself again in new namespaces, so that no mount or process outlives it.
        let script = r#"mount -t tmpfs suite "$SUITE_ROOT" && "$0" --exact the_real_runtime; exit"#;
        let root = tempfile::tempdir().unwrap();
        let status = Command::new("unshare")
            .args([
                "--mount-proc",
                "--pid",
                "--fork",
                "--net",
                "bash",
                "-c",
                script,
            ])
            .arg(std::env::current_exe().unwrap())
            .env("SUITE_ROOT", root.path())
            .status();
        Hierarchy::detect().remove(&cgroup(root.path())).unwrap();
        return assert!(status.unwrap().success());
    };
    let open = async |run| {
        let config = ShimsConfig {
            program: env!("CARGO_BIN_EXE_caravel").into(),
            run: root.join(run),
            data: root.join("data"),
            cgroup_parent: cgroup(&root),
        };
        Shims::open(config).await.unwrap()
    };
    let image = root.join("image");
    std::fs::create_dir(&image).unwrap();
    // The real enforcer is a pair of processes, each of which reads its instructions from an
    // `.order` file. A directory in place of the second file keeps the second process from
    // starting, which tests that one process is enough.
    std::fs::create_dir_all(root.join("run/fencing/second.order")).unwrap();
    let enforcer = Pair {
        program: env!("CARGO_BIN_EXE_caravel").into(),
        node: Node {
            run_dir: root.join("run"),
            kubelet_dir: root.join("kubelet"),
            cgroup_parent: cgroup(&root),
        },
        settings: Default::default(),
    };
    fencing_suite(
        &*open("run").await,
        &enforcer,
        &root.join("run"),
        &image,
        || (),
    )
    .await;
    // Simulate a daemon that was killed just before it saved a new sandbox. Opening the runtime
    // again must remove the remains.
    let spec = SandboxSpec {
        pod_uid: "incomplete".into(),
        hostname: "pod".into(),
        ..SandboxSpec::default()
    };
    open("run").await.create_sandbox(spec).await.unwrap();
    let incomplete = root.join("run/sandboxes/incomplete");
    std::fs::remove_file(incomplete.join("sandbox.json")).unwrap();
    open("run").await;
    assert!(!incomplete.exists());
    // A reboot empties the run directory, so a new run directory simulates a reboot.
    suite(&*open("run").await, &image, async || open("next-run").await).await;
}

fn cgroup(root: &Path) -> String {
    format!("/caravel-suite{}", root.file_name().unwrap().display())
}
