//! Tests the real runtime against the real kernel, with a root file system that contains busybox:
//! `shimtest <rootfs> <scratch directory>`. It needs root, prints one line for each check, and
//! stops at the first failure. A third argument, such as `exec`, runs only that scenario.
//!
//! `Shims` is the runtime. It supervises each container with a *shim* process, for which it runs
//! this same program again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_runtime::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn main() {
    let mut args = std::env::args_os().skip(1);
    match args.next() {
        Some(word) if word == "shim" => shim::main(args),
        Some(word) if word == "exec-helper" => exec_helper::main(args),
        Some(rootfs) => {
            let scratch = PathBuf::from(args.next().expect("a scratch directory"));
            let only = args.next().map(|word| word.to_string_lossy().into_owned());
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(run(Path::new(&rootfs), &scratch, only.as_deref()));
        }
        None => panic!("usage: shimtest <rootfs> <scratch directory>"),
    }
}

fn check(what: &str, ok: bool, seen: impl std::fmt::Debug) {
    println!("{} {what}: {seen:?}", if ok { "ok  " } else { "FAIL" });
    assert!(ok, "{what}");
}

async fn read_stdout(session: &mut Session) -> String {
    let mut text = String::new();
    session
        .stdout
        .take()
        .expect("stdout")
        .read_to_string(&mut text)
        .await
        .expect("read");
    text
}

struct Fixture {
    shims: Arc<Shims>,
    rootfs: PathBuf,
    logs: PathBuf,
}

impl Fixture {
    fn container(&self, id: &str, script: &str) -> ContainerSpec {
        ContainerSpec {
            id: id.into(),
            pod_uid: "pod1".into(),
            lower: vec![self.rootfs.clone()],
            args: vec!["sh".into(), "-c".into(), script.into()],
            log: LogSpec {
                path: Some(self.logs.join(format!("{id}.log"))),
                ..LogSpec::default()
            },
            ..ContainerSpec::default()
        }
    }

    async fn wait_for_exit(&self, id: &str) -> Exit {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            match self.shims.state(id).await.expect("state") {
                ContainerState::Exited(exit) => return exit,
                state => assert!(Instant::now() < deadline, "{id} is {state:?}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the container's CRI log lines, such as `stdout F hi`, joined by `|` without times.
    fn log(&self, id: &str) -> String {
        let text = std::fs::read_to_string(self.logs.join(format!("{id}.log"))).unwrap_or_default();
        text.lines()
            .map(|line| line.split_once(' ').map(|x| x.1).unwrap_or(line))
            .collect::<Vec<_>>()
            .join("|")
    }

    /// Runs a script in a running container, and returns its exit code and output.
    async fn sh(&self, id: &str, script: &str) -> (i32, String) {
        let args = vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()];
        let out = self
            .shims
            .exec_sync(id, args, Duration::from_secs(10), 1 << 16)
            .await
            .expect("exec");
        (
            out.code,
            String::from_utf8_lossy(&out.output).trim_end().to_owned(),
        )
    }
}

async fn run(rootfs: &Path, scratch: &Path, only: Option<&str>) {
    let config = ShimsConfig {
        program: std::env::current_exe().expect("own path"),
        run: scratch.join("run"),
        data: scratch.join("data"),
        cgroup_parent: "/caravel-shimtest".into(),
    };
    let shims = Shims::open(config.clone()).await.expect("open");
    // Remove whatever an earlier, failed run has left.
    for container in shims.list().await.expect("list") {
        shims.remove(container.id()).await.expect("remove");
    }
    for sandbox in shims.sandboxes().await.expect("sandboxes") {
        shims
            .remove_sandbox(&sandbox.spec.pod_uid)
            .await
            .expect("remove");
    }
    let fixture = Fixture {
        shims: shims.clone(),
        rootfs: rootfs.to_owned(),
        logs: scratch.join("logs"),
    };
    let _ = std::fs::remove_dir_all(&fixture.logs);
    let spec = SandboxSpec {
        pod_uid: "pod1".into(),
        hostname: "host-a".into(),
        ..SandboxSpec::default()
    };
    let begin = Instant::now();
    let sandbox = shims.create_sandbox(spec.clone()).await.expect("sandbox");
    check("sandbox", sandbox.netns.is_some(), begin.elapsed());
    check(
        "creating a sandbox is idempotent",
        shims.create_sandbox(spec).await.expect("sandbox") == sandbox,
        (),
    );

    let wanted = |name: &str| only.is_none_or(|only| only == name);
    if wanted("basic") {
        basic(&fixture).await;
    }
    if wanted("errors") {
        errors(&fixture).await;
    }
    if wanted("limits") {
        limits(&fixture).await;
    }
    if wanted("exec") {
        exec(&fixture).await;
    }
    if wanted("attach") {
        attach(&fixture).await;
    }
    if wanted("adopt") {
        adopt(&fixture, config).await;
    }
    if wanted("shared") {
        shared_pid_namespace(&fixture).await;
    }
    for container in shims.list().await.expect("list") {
        shims.remove(container.id()).await.expect("remove");
    }
    shims.remove_sandbox("pod1").await.expect("remove sandbox");
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
    let left: Vec<&str> = mounts
        .lines()
        .filter(|line| line.contains(&*scratch.to_string_lossy()))
        .collect();
    check("no mounts left", left.is_empty(), left);
    let group = Path::new("/sys/fs/cgroup/memory/caravel-shimtest/kubepods/besteffort/podpod1");
    check("no cgroup left", !group.exists(), ());
}

/// A container gets its mounts, environment and working directory, and its exit is reported.
async fn basic(fixture: &Fixture) {
    let mut exits = fixture.shims.exits();
    let mut spec = fixture.container(
        "basic",
        "echo hello; echo oops >&2; hostname; pwd; id; echo $A $HOSTNAME; cat /data/f; echo $0; exit 3",
    );
    std::fs::create_dir_all(&fixture.logs).expect("logs");
    std::fs::write(fixture.logs.join("f"), "mounted\n").expect("file");
    spec.mounts = vec![Mount::bind(fixture.logs.join("f"), "/data/f", true)];
    spec.env = vec![("A".into(), "b c".into())];
    spec.cwd = Some("/srv/work".into());
    let begin = Instant::now();
    let started = fixture.shims.start(spec).await.expect("start");
    check("start", started.pid > 0, begin.elapsed());
    let exit = fixture.wait_for_exit("basic").await;
    check("exit code", exit.code == 3 && !exit.oom, &exit);
    let notification = tokio::time::timeout(Duration::from_secs(5), exits.recv()).await;
    check(
        "exit notification",
        notification
            .as_ref()
            .is_ok_and(|event| event.as_ref().is_ok_and(|event| event.id == "basic")),
        notification,
    );
    let log = fixture.log("basic");
    for part in [
        "stdout F hello",
        "stderr F oops",
        "F host-a",
        "F /srv/work",
        "F uid=0(root)",
        "F b c host-a",
        "F mounted",
    ] {
        check(part, log.contains(part), &log);
    }
    fixture.shims.remove("basic").await.expect("remove");
    check(
        "removed",
        matches!(
            fixture.shims.state("basic").await,
            Err(RuntimeError::NoContainer(_))
        ),
        (),
    );
}

/// A failed start names its cause, and a confined container has no privileges.
async fn errors(fixture: &Fixture) {
    let mut spec = fixture.container("bad", "");
    spec.args = vec!["nosuchprogram".into()];
    let error = fixture
        .shims
        .start(spec.clone())
        .await
        .expect_err("no such program")
        .to_string();
    check(
        "wrong command",
        error.contains("exec: \"nosuchprogram\": executable file not found in $PATH"),
        &error,
    );
    spec.user.image = "nobodyknows".into();
    let error = fixture
        .shims
        .start(spec.clone())
        .await
        .expect_err("no such user")
        .to_string();
    check(
        "wrong user",
        error.contains("unable to find user nobodyknows"),
        &error,
    );
    check(
        "a failed start leaves no container",
        fixture.shims.list().await.expect("list").is_empty(),
        (),
    );
    let mut spec = fixture.container("user", "id; cat /proc/self/status | grep -i -e cap -e nonew; touch /x; echo $HOME; cat /proc/kcore; mount -t tmpfs x /mnt; grep -e SigIgn -e SigBlk /proc/self/status");
    spec.user.uid = Some(1000);
    spec.user.supplemental = vec![2000];
    spec.security.no_new_privileges = true;
    spec.security.seccomp = Seccomp::RuntimeDefault;
    spec.security.read_only_root = true;
    spec.oom_score_adj = Some(1000);
    fixture.shims.start(spec).await.expect("start");
    fixture.wait_for_exit("user").await;
    let log = fixture.log("user");
    for part in [
        "uid=1000 gid=0(root) groups=0(root),2000",
        "Read-only file system",
        "CapEff:\t0000000000000000",
        "NoNewPrivs:\t1",
    ] {
        check(part, log.contains(part), &log);
    }
    let ignored = log
        .split("SigIgn:\t")
        .nth(1)
        .and_then(|rest| u64::from_str_radix(&rest[..16], 16).ok());
    // Check only SIGPIPE (bit 12), because libc and the shell ignore other signals themselves.
    let clean = ignored.is_some_and(|mask| mask & (1 << 12) == 0)
        && log.contains("SigBlk:\t0000000000000000");
    check("no signal settings are inherited", clean, &log);
    fixture.shims.remove("user").await.expect("remove");
}

/// A container sees its cgroup v1 limits, and is OOM-killed when `tail /dev/zero` exceeds them.
async fn limits(fixture: &Fixture) {
    let mut spec = fixture.container("limit", "cat /sys/fs/cgroup/memory/memory.limit_in_bytes; cat /sys/fs/cgroup/cpuacct/cpuacct.usage; cat /sys/fs/cgroup/pids/pids.max; echo 1 > /sys/fs/cgroup/memory/memory.limit_in_bytes; tail /dev/zero");
    spec.resources.memory_limit = Some(32 << 20);
    spec.resources.pids = Some(50);
    spec.resources.cpu_quota = Some(50_000);
    fixture.shims.start(spec).await.expect("start");
    let exit = fixture.wait_for_exit("limit").await;
    let log = fixture.log("limit");
    check(
        "the container sees its limits, read-only",
        log.contains("F 33554432") && log.contains("F 50") && log.contains("Read-only"),
        &log,
    );
    check("oom", exit.oom && exit.code == 137, exit);
    let spec = fixture.container("stat", "exec sleep 1000");
    fixture.shims.start(spec).await.expect("start");
    let stats = fixture.shims.stats("stat").await.expect("stats");
    check(
        "stats",
        stats.pids == 1 && stats.memory_usage > 0 && stats.cpu_nanos > 0,
        &stats,
    );
    fixture.shims.signal("stat", 9).await.expect("signal");
    check(
        "killed",
        fixture.wait_for_exit("stat").await.code == 137,
        (),
    );
}

/// An exec passes its streams, terminal and exit code, and is killed after a timeout.
#[expect(clippy::too_many_lines, reason = "one test scenario")]
async fn exec(fixture: &Fixture) {
    let mut spec = fixture.container("exec", "trap 'exit 7' TERM; while true; do sleep 0.1; done");
    spec.env = vec![("A".into(), "1".into())];
    fixture.shims.start(spec).await.expect("start");
    let begin = Instant::now();
    let out = fixture
        .sh("exec", "echo out $A; echo err >&2; exit 42")
        .await;
    check(
        "exec",
        out == (42, "out 1\nerr".into()),
        (&out, begin.elapsed()),
    );
    let exec = ExecSpec {
        args: vec!["cat".into()],
        stdin: true,
        stdout: true,
        ..ExecSpec::default()
    };
    let mut session = fixture.shims.exec("exec", exec).await.expect("exec");
    let mut stdin = session.stdin.take().expect("stdin");
    stdin.write_all(b"through").await.expect("write");
    drop(stdin);
    let text = read_stdout(&mut session).await;
    check(
        "stdin",
        text == "through" && session.exit.await.expect("exit") == 0,
        text,
    );
    let exec = ExecSpec {
        args: vec!["sh".into(), "-c".into(), "tty; stty size; exit 5".into()],
        tty: true,
        stdin: true,
        size: Some(Size {
            width: 90,
            height: 33,
        }),
        ..ExecSpec::default()
    };
    let mut session = fixture.shims.exec("exec", exec).await.expect("exec");
    let text = read_stdout(&mut session).await;
    let code = session.exit.await.expect("exit");
    check(
        "terminal",
        text.contains("/dev/pts/") && text.contains("33 90") && code == 5,
        (&text, code),
    );
    let error = fixture
        .shims
        .exec(
            "exec",
            ExecSpec {
                args: vec!["nosuch".into()],
                ..ExecSpec::default()
            },
        )
        .await;
    check(
        "wrong command",
        error
            .as_ref()
            .is_err_and(|e| e.to_string().contains("not found in $PATH")),
        error.err(),
    );
    let timed_out = fixture
        .shims
        .exec_sync(
            "exec",
            vec!["sleep".into(), "1000".into()],
            Duration::from_millis(300),
            10,
        )
        .await;
    check(
        "timeout",
        matches!(timed_out, Err(RuntimeError::Timeout(_))),
        (),
    );
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let (_, ps) = fixture.sh("exec", "ps").await;
        if !ps.contains("sleep 1000") {
            break;
        }
        assert!(Instant::now() < deadline, "{ps}");
    }
    fixture.shims.signal("exec", 15).await.expect("signal");
    check("TERM", fixture.wait_for_exit("exec").await.code == 7, ());
    let error = fixture
        .shims
        .exec(
            "exec",
            ExecSpec {
                args: vec!["true".into()],
                ..ExecSpec::default()
            },
        )
        .await;
    check(
        "exec in an exited container",
        matches!(error, Err(RuntimeError::NotRunning(_))),
        error.err(),
    );
}

/// A client can attach to a container's streams, and to its terminal.
async fn attach(fixture: &Fixture) {
    let mut spec = fixture.container(
        "attach",
        "while read x; do echo got $x; [ $x = end ] && exit 4; done; echo eof",
    );
    spec.stdin = true;
    fixture.shims.start(spec).await.expect("start");
    let mut session = fixture.shims.attach("attach", true).await.expect("attach");
    let mut stdin = session.stdin.take().expect("stdin");
    stdin.write_all(b"one\nend\n").await.expect("write");
    let text = read_stdout(&mut session).await;
    check("attach", text == "got one\ngot end\n", &text);
    check("attach's exit", session.exit.await.expect("exit") == 4, ());
    let mut spec = fixture.container("tty", "exec sh");
    (spec.stdin, spec.tty) = (true, true);
    fixture.shims.start(spec).await.expect("start");
    let mut session = fixture.shims.attach("tty", true).await.expect("attach");
    session
        .resize
        .as_ref()
        .expect("resize")
        .send(Size {
            width: 77,
            height: 11,
        })
        .await
        .expect("resize");
    session
        .stdin
        .as_mut()
        .expect("stdin")
        .write_all(b"echo a$((6*7)); stty size; exit\n")
        .await
        .expect("write");
    let text = read_stdout(&mut session).await;
    check(
        "terminal",
        text.contains("a42") && text.contains("11 77"),
        &text,
    );
}

/// Returns the PID of a container's shim, which is the parent of the container's process.
fn shim_of(pid: impl std::fmt::Display) -> i32 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("stat");
    // The line is `PID (NAME) STATE PARENT ...`.
    let (_, after_name) = stat.rsplit_once(") ").expect("name");
    let parent = after_name.split(' ').nth(1).expect("ppid");
    parent.parse().expect("pid")
}

/// A restarted daemon adopts a running container, and notices a shim that was killed.
async fn adopt(fixture: &Fixture, config: ShimsConfig) {
    let mut spec = fixture.container("adopt", "while true; do echo tick; sleep 0.05; done");
    spec.labels.insert("name".into(), "x".into());
    let started = fixture.shims.start(spec.clone()).await.expect("start");
    // As after a restart, a second daemon opens the same directories and adopts the container.
    let second = Shims::open(config).await.expect("open");
    let mut exits = second.exits();
    let list = second.list().await.expect("list");
    let found = list.iter().find(|c| c.id() == "adopt").expect("adopted");
    check(
        "adopted",
        found.spec == spec && found.state == ContainerState::Running(started),
        &found.state,
    );
    let shim = shim_of(started.pid);
    let status = std::fs::read_to_string(format!("/proc/{shim}/status")).expect("status");
    let memory: Vec<&str> = status
        .lines()
        .filter(|l| l.starts_with("VmRSS") || l.starts_with("RssAnon") || l.starts_with("Threads"))
        .collect();
    check("shim is small", status.contains("Threads:\t1"), memory);
    second.signal("adopt", 9).await.expect("signal");
    let notification = tokio::time::timeout(Duration::from_secs(5), exits.recv()).await;
    check("exit is notified", notification.is_ok(), notification);
    check("exit", fixture.wait_for_exit("adopt").await.code == 137, ());
    // When a shim is killed, its container is killed too, and is no longer reported as running.
    let spec = fixture.container("lost", "exec sleep 1000");
    let started = second.start(spec).await.expect("start");
    let shim = shim_of(started.pid);
    let _ = std::process::Command::new("kill")
        .args(["-9", &shim.to_string()])
        .status();
    let deadline = Instant::now() + Duration::from_secs(5);
    while second.state("lost").await.expect("state") != ContainerState::Lost {
        assert!(
            Instant::now() < deadline,
            "a container whose shim was killed must reach the state Lost"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let stat =
            std::fs::read_to_string(format!("/proc/{}/stat", started.pid)).unwrap_or_default();
        if stat.is_empty() || stat.contains(") Z ") {
            break check("killed with its shim", true, stat);
        }
        assert!(Instant::now() < deadline, "killed with its shim: {stat}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    second.remove("lost").await.expect("remove");
}

/// The containers of a pod share a PID namespace, whose PID 1 is the pod's pause process.
async fn shared_pid_namespace(fixture: &Fixture) {
    let spec = SandboxSpec {
        pod_uid: "pod2".into(),
        hostname: "b".into(),
        share_pid: true,
        qos: Qos::Burstable,
        sysctls: [(
            "net.ipv4.ip_unprivileged_port_start".to_owned(),
            "80".to_owned(),
        )]
        .into(),
        ..SandboxSpec::default()
    };
    let sandbox = fixture.shims.create_sandbox(spec).await.expect("sandbox");
    check("pause", sandbox.pause.is_some(), sandbox.pause);
    let mut spec = fixture.container("a", "sleep 1000 & exec sleep 2000");
    spec.pod_uid = "pod2".into();
    fixture.shims.start(spec.clone()).await.expect("start");
    (spec.id, spec.args) = ("b".into(), vec!["sleep".into(), "3000".into()]);
    fixture.shims.start(spec).await.expect("start");
    let (_, ps) = fixture.sh("b", "ps; cat /proc/1/cmdline; cat /proc/sys/net/ipv4/ip_unprivileged_port_start; cat /sys/fs/cgroup/pids/cgroup.procs").await;
    check(
        "shared processes",
        ps.contains("sleep 2000") && ps.contains("pause") && ps.contains("80"),
        &ps,
    );
    // The first process of `a` is not PID 1, so the runtime itself must kill its child.
    fixture.shims.signal("a", 9).await.expect("signal");
    fixture.wait_for_exit("a").await;
    let (_, ps) = fixture.sh("b", "ps").await;
    check(
        "all processes of a killed container exit",
        !ps.contains("sleep 1000") && ps.contains("sleep 3000"),
        &ps,
    );
    // Killing the pause process kills the namespace. The next start must create a new one.
    let pause_pid = sandbox.pause.expect("pause").pid;
    let _ = std::process::Command::new("kill")
        .args(["-9", &pause_pid.to_string()])
        .status();
    fixture.wait_for_exit("b").await;
    fixture.shims.remove("b").await.expect("remove");
    let mut spec = fixture.container("b", "exec sleep 3000");
    spec.pod_uid = "pod2".into();
    fixture
        .shims
        .start(spec)
        .await
        .expect("start after the pause process died");
    let (_, ps) = fixture.sh("b", "ps").await;
    check(
        "a new pause process",
        ps.contains("pause") && ps.contains("sleep 3000"),
        &ps,
    );
    for id in ["a", "b"] {
        fixture.shims.remove(id).await.expect("remove");
    }
    fixture.shims.remove_sandbox("pod2").await.expect("remove");
}
