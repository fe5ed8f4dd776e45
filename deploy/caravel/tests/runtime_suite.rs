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
const MAX_OUTPUT_BYTES: usize = 100;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
const KILLED_EXIT_CODE: i32 = 128 + SIGKILL;

/// Returns a container that runs this machine's `sleep`. Because `sleep` is the first process of
/// its PID namespace, it ignores SIGTERM.
fn container(id: &str, image: &Path) -> ContainerSpec {
    let mount_if_present = |path: &str| {
        let source = std::fs::canonicalize(path).ok()?;
        let read_only = true;
        Some(Mount::bind(source, path, read_only))
    };
    let system_dirs = ["/usr", "/bin", "/lib", "/lib64"].into_iter();
    ContainerSpec {
        id: id.into(),
        pod_uid: "pod".into(),
        labels: [("name".into(), id.into())].into(),
        lower: vec![image.into()],
        mounts: system_dirs.filter_map(mount_if_present).collect(),
        args: vec!["/bin/sleep".into(), "300".into()],
        ..ContainerSpec::default()
    }
}

/// Takes one pod through its life cycle. `reboot` simulates a reboot of the machine, and returns
/// the runtime as it is afterwards.
async fn life_cycle_suite<R: Runtime>(
    runtime: &R,
    image: &Path,
    reboot: impl AsyncFnOnce() -> Arc<R>,
) {
    let start = |id| runtime.start(container(id, image));
    let exec = |id| runtime.exec_sync(id, vec!["/bin/true".into()], TIMEOUT, MAX_OUTPUT_BYTES);
    // Before the sandbox exists, each call reports which object is missing.
    assert!(matches!(start("a").await, Err(RuntimeError::NoSandbox(_))));
    assert!(matches!(
        runtime.state("a").await,
        Err(RuntimeError::NoContainer(_))
    ));
    assert!(matches!(
        runtime.pod_stats("pod").await,
        Err(RuntimeError::NoSandbox(_))
    ));

    // Creating the same sandbox twice returns the first one.
    let spec = SandboxSpec {
        pod_uid: "pod".into(),
        hostname: "pod".into(),
        ..SandboxSpec::default()
    };
    let sandbox = runtime.create_sandbox(spec.clone()).await.unwrap();
    assert!(sandbox.netns.is_some());
    assert_eq!(runtime.create_sandbox(spec).await.unwrap(), sandbox);
    assert_eq!(runtime.sandboxes().await.unwrap(), [sandbox]);

    // A container starts only once, accepts an exec, and survives SIGTERM.
    let mut exits = runtime.exits();
    let started = start("a").await.unwrap();
    assert!(matches!(start("a").await, Err(RuntimeError::Exists(_))));
    assert_eq!(exec("a").await.unwrap().code, 0);
    runtime.signal("a", SIGTERM).await.unwrap();
    assert_eq!(
        runtime.state("a").await.unwrap(),
        ContainerState::Running(started)
    );

    // SIGKILL terminates it, with an exit event.
    runtime.signal("a", SIGKILL).await.unwrap();
    let exit_event = tokio::time::timeout(TIMEOUT, exits.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((&*exit_event.id, &*exit_event.pod_uid), ("a", "pod"));
    let killed = runtime.state("a").await.unwrap();
    assert!(
        matches!(&killed, ContainerState::Exited(exit) if exit.code == KILLED_EXIT_CODE),
        "{killed:?}"
    );
    // Signalling an exited container is not an error, but an exec is.
    runtime.signal("a", SIGKILL).await.unwrap();
    assert!(matches!(exec("a").await, Err(RuntimeError::NotRunning(_))));

    // A reboot removes the sandbox. Both containers are still listed with their labels: `a` keeps
    // its exit status, and `b`, which was running, is reported as interrupted.
    start("b").await.unwrap();
    let rebooted = reboot().await;
    assert_eq!(rebooted.sandboxes().await.unwrap(), []);
    let [a, b] = rebooted.list().await.unwrap().try_into().unwrap();
    assert_eq!(a.state, killed);
    assert!(
        matches!(&b.state, ContainerState::Interrupted(exit) if exit.code == 255),
        "{b:?}"
    );
    assert!(a.earlier_boot && b.earlier_boot);
    // Of the spec, only the ID, the pod and the labels survive a reboot.
    assert!(b.spec.args.is_empty());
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
/// when the deadline passes. `drive_enforcer` is called repeatedly until then, because the fake
/// enforcer has no process of its own.
async fn fencing_suite(
    runtime: &impl Runtime,
    enforcer: &impl Enforcer,
    run_dir: &Path,
    image: &Path,
    drive_enforcer: impl Fn(),
) {
    let deadlines = Deadlines::new(run_dir);
    let distant = deadlines::now() + 10 * TIMEOUT;
    let start = |id, uid: &str| {
        runtime.start(ContainerSpec {
            pod_uid: uid.into(),
            ..container(id, image)
        })
    };
    // Start two pods with distant deadlines. Each has one container, which is named like the pod.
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

    // Let one deadline pass. The enforcer must kill that pod's container, and leave the other.
    deadlines.set("expires", deadlines::now()).unwrap();
    let is_recorded_as_stopped = || deadlines.term("expires") == Some(Term::Stopped);
    let stopped = async {
        while !is_recorded_as_stopped() || runtime.state("expires").await.unwrap().is_running() {
            drive_enforcer();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, stopped).await.unwrap();
    assert!(
        matches!(runtime.state("expires").await, Ok(ContainerState::Exited(exit)) if exit.code == KILLED_EXIT_CODE)
    );
    assert!(runtime.state("lasts").await.unwrap().is_running());
    // No new container may start in the expired pod.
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
    let dir = tempfile::tempdir().unwrap();
    let (run_dir, kubelet_dir) = (dir.path(), dir.path());
    let mounter = Arc::new(caravel_volumes::FakeMounter::default());
    let enforcer = FakeEnforcer::new(run_dir, kubelet_dir, fake.clone(), mounter);
    let image = Path::new("/image");
    fencing_suite(&*fake, &enforcer, run_dir, image, || enforcer.enforce()).await;
    let reboot = async || {
        fake.reboot();
        fake.clone()
    };
    life_cycle_suite(&*fake, image, reboot).await;
}

#[tokio::test]
async fn the_real_runtime() {
    if caravel_support::skip::without_root() {
        return;
    }
    // Only the inner run, which `rerun_in_new_namespaces` starts, has this variable.
    let Some(root) = std::env::var_os("SUITE_ROOT").map(PathBuf::from) else {
        rerun_in_new_namespaces();
        return;
    };
    let image = root.join("image");
    std::fs::create_dir(&image).unwrap();
    check_real_fencing(&root, &image).await;
    check_incomplete_sandbox_is_removed(&root).await;
    // A reboot empties the run directory, so a new run directory simulates a reboot.
    let reboot = async || open_runtime(&root, "next-run").await;
    let runtime = open_runtime(&root, "run").await;
    life_cycle_suite(&*runtime, &image, reboot).await;
}

/// Runs the test `the_real_runtime` again in new namespaces, so that no mount or process outlives
/// it, and asserts that it passes.
fn rerun_in_new_namespaces() {
    let script = r#"mount -t tmpfs suite "$SUITE_ROOT" && "$0" --exact the_real_runtime; exit"#;
    let root = tempfile::tempdir().unwrap();
    let status = Command::new("unshare")
        .args(["--mount-proc", "--pid", "--fork", "--net"])
        .args(["bash", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .env("SUITE_ROOT", root.path())
        .status();
    Hierarchy::detect().remove(&cgroup(root.path())).unwrap();
    assert!(status.unwrap().success());
}

/// Opens the real runtime as a starting daemon would.
async fn open_runtime(root: &Path, run_dir_name: &str) -> Arc<Shims> {
    let config = ShimsConfig {
        program: env!("CARGO_BIN_EXE_caravel").into(),
        run: root.join(run_dir_name),
        data: root.join("data"),
        cgroup_parent: cgroup(root),
    };
    Shims::open(config).await.unwrap()
}

async fn check_real_fencing(root: &Path, image: &Path) {
    // The real enforcer is a pair of processes, each of which reads its instructions from an
    // `.order` file. A directory in place of the second file keeps the second process from
    // starting, which tests that one process is enough.
    std::fs::create_dir_all(root.join("run/fencing/second.order")).unwrap();
    let enforcer = Pair {
        program: env!("CARGO_BIN_EXE_caravel").into(),
        node: Node {
            run_dir: root.join("run"),
            kubelet_dir: root.join("kubelet"),
            cgroup_parent: cgroup(root),
        },
        settings: Default::default(),
    };
    let runtime = open_runtime(root, "run").await;
    let do_nothing = || ();
    fencing_suite(&*runtime, &enforcer, &root.join("run"), image, do_nothing).await;
}

/// Simulates a daemon that was killed just before it saved a new sandbox. Opening the runtime again
/// must remove the remains.
async fn check_incomplete_sandbox_is_removed(root: &Path) {
    let spec = SandboxSpec {
        pod_uid: "incomplete".into(),
        hostname: "pod".into(),
        ..SandboxSpec::default()
    };
    let runtime = open_runtime(root, "run").await;
    runtime.create_sandbox(spec).await.unwrap();
    drop(runtime);
    let incomplete = root.join("run/sandboxes/incomplete");
    std::fs::remove_file(incomplete.join("sandbox.json")).unwrap();

    let reopened = open_runtime(root, "run").await;
    drop(reopened);
    assert!(!incomplete.exists());
}

fn cgroup(root: &Path) -> String {
    format!("/caravel-suite{}", root.file_name().unwrap().display())
}
