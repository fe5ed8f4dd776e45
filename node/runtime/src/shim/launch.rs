//! Launches a container from its stored specification: mounts the root, resolves the user, writes
//! the OCI bundle, and calls libcontainer or an external runtime. This runs only in the
//! single-threaded shim, the process that supervises the container.
//!
//! `spec` is Caravel's description of the container, and `oci` is the OCI specification that is
//! built from it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::pipe2;

use super::idmap::IdMapper;
use super::{image_volumes, mount_points, volumes};
use crate::container::diagnosis::{ErrorLog, blame_memory};
use crate::container::executor::CommandExecutor;
use crate::container::external::{self, ExternalRuntime};
use crate::container::oci::{self, Context};
use crate::container::security::confinement;
use crate::container::security::devices;
use crate::container::security::seccomp;
use crate::container::security::user;
use crate::disk::deadlines::{self, Deadlines};
use crate::disk::paths::{self, LIBCONTAINER_ID, ROOTFS};
use crate::host::cgroup::Hierarchy;
use crate::host::fds;
use crate::host::inside;
use crate::host::machine::{DeviceNode, Machine};
use crate::host::oom_score;
use crate::host::socket_path::SocketPath;
use crate::spec::{ContainerSpec, Mount, PidMode, Propagation, Resources, Seccomp};
use crate::state::{Process, Sandbox, Started, UserNamespace};

/// The container's streams as the shim holds them.
#[derive(Default)]
pub struct Streams {
    pub stdin: Option<OwnedFd>,
    pub stdout: Option<OwnedFd>,
    pub stderr: Option<OwnedFd>,
    /// The master side of the container's terminal. If it is set, the three streams above are absent.
    pub terminal: Option<OwnedFd>,
}

pub struct Launched {
    pub process: Process,
    pub streams: Streams,
}

/// Why a launch failed, as a message for the pod's status.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The OCI specification cannot be built, for example because its seccomp profile is missing.
    /// As under containerd, this does not count as a run of the container.
    #[error("{0}")]
    Create(String),
    #[error("{0}")]
    Start(String),
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::Start(message)
    }
}

impl From<&str> for Failure {
    fn from(message: &str) -> Self {
        Self::Start(message.to_owned())
    }
}

/// Creates and starts the container, in five steps:
///
/// 1. Mount the root file system, and prepare the volumes' mount points.
/// 2. Build the OCI specification, and save it as the bundle's `config.json`.
/// 3. Create the container with its streams. Its process now exists, but waits to be started.
/// 4. Limit the memory, and check that the pod may still run.
/// 5. Start the container, which then executes its command.
///
/// `dir` is the container's run directory, `layer` is the directory of its writable layer, and
/// `group` is its cgroup.
pub fn launch(
    dir: &Path,
    layer: &Path,
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    group: &str,
) -> Result<Launched, Failure> {
    // The container must not inherit the daemon's umask and session keyring.
    confinement::leave_daemon_session();
    // Step 1: the root file system and the mount points.
    prepare_mount_namespace(&spec.mounts)?;
    // A pod with a user namespace needs ID-mapped mounts, which `mapper` makes.
    let mapper = sandbox.users.as_ref().map(IdMapper::enter).transpose();
    let mapper = mapper.map_err(|error| format!("user namespace: {error}"))?;
    let rootfs = dir.join(ROOTFS);
    mount_root(dir, layer, spec, &rootfs, mapper.as_ref())
        .map_err(|error| format!("failed to mount rootfs: {error}"))?;
    let mut spec = image_volumes::mount(spec, &rootfs, layer, sandbox.host_id(0))
        .map_err(|error| format!("failed to create the image's volumes: {error}"))?;
    // `external` is set if an OCI runtime such as crun replaces libcontainer for this pod.
    let external = ExternalRuntime::of(sandbox, dir);
    // libcontainer creates devices only in `/dev`. Any other device is created there too, and
    // `volumes::finish_mounts` later mounts it at its real path.
    let device_mounts = match external.is_none() && mapper.is_none() {
        true => volumes::relocate_devices(&mut spec),
        false => Vec::new(),
    };
    spec.mounts = mount_points::prepare(&rootfs, &spec.mounts)?;
    let spec = &spec;
    check_supported(spec, sandbox)?;

    // Step 2: the OCI specification.
    let mut oci = build_oci_spec(spec, sandbox, group, dir, &rootfs).map_err(Failure::Create)?;
    prepare_working_directory(spec, sandbox, &rootfs, &mut oci)?;
    let uid = oci
        .process()
        .as_ref()
        .map_or(0, |process| process.user().uid());
    // The container's user will own its pipes or its terminal.
    let host_uid = sandbox.host_id(uid);
    let save = |oci: &oci_spec::runtime::Spec| {
        (oci.save(dir.join("config.json")))
            .map_err(|error| format!("failed to write the bundle: {error}"))
    };
    // In a user namespace, the container cannot reach the node's directories. So `stage` mounts
    // each source at a temporary path that the container can reach, and the bundle names that path.
    match &mapper {
        Some(mapper) => {
            let staged = mapper.stage(&oci, (spec, sandbox), &rootfs, &layer.join("upper"));
            save(&staged.map_err(|error| error.to_string())?)?;
        }
        None => save(&oci)?,
    }

    // Step 3: create the container. Without a terminal, it gets pipes. With a terminal, the runtime
    // opens that terminal, and sends its master side back over the socket `console`.
    let console_path = SocketPath::of(&dir.join("console.sock"))
        .map_err(|error| format!("console socket: {error}"))?;
    let console = spec.tty.then(|| UnixListener::bind(&console_path));
    let console = console
        .transpose()
        .map_err(|error| format!("console socket: {error}"))?;
    let (mut streams, container_streams) = match spec.tty {
        true => (
            Streams::default(),
            external::Streams::Terminal(console_path.as_ref().to_owned()),
        ),
        false => pipes(spec.stdin, host_uid).map_err(|error| format!("pipe: {error}"))?,
    };
    let (pid, created) = match external {
        Some(runtime) => (
            runtime.create(container_streams)?,
            Created::External(runtime),
        ),
        None => create_with_libcontainer(dir, spec, container_streams)?,
    };
    if let Some(listener) = console {
        let failed = |error| format!("console: {error}");
        let master = fds::receive_one(&listener).map_err(failed)?;
        confinement::chown_terminal(&master, host_uid).map_err(failed)?;
        streams.terminal = Some(master);
        let _ = std::fs::remove_file(&console_path);
    }
    // Identify the process now, while it still waits. Once started, it could exit and be reaped at
    // any time, and its PID would no longer identify it.
    let process = Process::of(pid).ok_or("the container's process exited before it was started")?;

    // Step 4: the memory limits and the pod's deadline.
    limit_memory(group, &spec.resources)?;
    check_fencing_deadline(dir, spec)?;

    // Step 5: start the container. libcontainer leaves the device rules and some mounts to the
    // shim.
    match created {
        Created::External(runtime) => runtime.start()?,
        Created::Libcontainer(mut container, error_log) => {
            restrict_devices(&oci, group).map_err(|error| {
                format!("failed to deny access to the machine's devices: {error}")
            })?;
            volumes::finish_mounts(pid, spec, &device_mounts)
                .map_err(|error| format!("failed to finish the mounts: {error}"))?;
            (container.start()).map_err(|error| error_log.explain(&error))?;
        }
    }
    // For a user namespace, the bundle was saved with temporary mount sources that exist only in
    // this mount namespace. Save it again with the original paths, because an exec also reads the
    // bundle.
    if mapper.is_some() {
        save(&oci)?;
    }
    Ok(Launched { process, streams })
}

/// Makes the source of each propagating mount a shared mount, and hides the node's mounts whose
/// paths are not UTF-8.
fn prepare_mount_namespace(mounts: &[Mount]) -> Result<(), Failure> {
    for mount in mounts {
        if mount.propagation != Propagation::Private {
            crate::host::propagation::share(&mount.source).map_err(|error| {
                Failure::Create(format!(
                    "path {:?} is not on a shared mount: {error}",
                    mount.source
                ))
            })?;
        }
    }
    // libcontainer fails on mounts whose paths are not UTF-8, so hide them. Hiding needs a new
    // mount namespace, from which `Bidirectional` mounts would not propagate to the node. So
    // nothing is hidden for a container with such a mount.
    if mounts
        .iter()
        .all(|mount| mount.propagation != Propagation::Bidirectional)
    {
        crate::host::mount_table::hide_undecodable()
            .map_err(|error| format!("mount table: {error}"))?;
    }
    Ok(())
}

/// Fails if the pod may no longer run. A pod that has opted in to fencing may run only until a
/// deadline, which is extended each time the node renews its Lease.
///
/// The container's process must already be in the pod's cgroup. If the deadline passes after this
/// check, the process is then killed with that cgroup.
fn check_fencing_deadline(dir: &Path, spec: &ContainerSpec) -> Result<(), Failure> {
    // A trial container only tests the machine, and has no pod.
    if spec.is_trial {
        return Ok(());
    }
    // `dir` is `<run directory>/containers/<ID>`.
    if let Some(run_dir) = dir.ancestors().nth(2)
        && !Deadlines::new(run_dir).allows(&spec.pod_uid)
    {
        return Err(deadlines::EXPIRED_MESSAGE.into());
    }
    Ok(())
}

/// Limits the swap and the huge pages of the container's cgroup.
fn limit_memory(group: &str, resources: &Resources) -> Result<(), Failure> {
    if let Err(error) = Hierarchy::detect().confine_memory(group, resources.memory_limit) {
        // This is only a warning, which goes to `shim.log`. A failure to write the warning, as on a
        // full disk, must not fail the start either.
        _ = writeln!(io::stderr(), "warning: failed to limit swap: {error}");
    }
    let hugepages = resources.hugepages.clone();
    Hierarchy::detect()
        .limit(
            group,
            &Resources {
                hugepages,
                ..Resources::default()
            },
        )
        .map_err(|error| format!("failed to limit huge pages: {error}"))?;
    Ok(())
}

/// A container that was created but not started.
enum Created<'a> {
    Libcontainer(Box<Container>, ErrorLog),
    External(ExternalRuntime<'a>),
}

/// Rejects settings that a user namespace or an external runtime cannot support.
fn check_supported(spec: &ContainerSpec, sandbox: &Sandbox) -> Result<(), String> {
    let is_external = sandbox.spec.runtime.is_some();
    // A *late* mount is one in `/dev` that can only be made after libcontainer has created the
    // container.
    let late = spec.mounts.iter().find(|mount| oci::is_late(spec, mount));
    if let Some(mount) = late
        && sandbox.users.is_some()
        && !is_external
    {
        return Err(format!(
            "a pod with hostUsers: false cannot mount a volume at {:?}",
            mount.target
        ));
    }
    if is_external && let Some((name, _)) = spec.binary_env.first() {
        return Err(format!(
            "environment variable {name} is not UTF-8, which an external runtime needs"
        ));
    }
    Ok(())
}

/// Creates the pipes for the container's streams. Returns the shim's ends and the container's ends.
fn pipes(has_stdin: bool, uid: u32) -> io::Result<(Streams, external::Streams)> {
    let pipe = || {
        let ends = pipe2(OFlag::O_CLOEXEC)?;
        confinement::chown_stream(&ends.0, uid).map(|()| ends)
    };
    let (container_stdin, stdin) = match has_stdin {
        true => pipe().map(|(read, write)| (read, Some(write)))?,
        false => (File::open("/dev/null")?.into(), None),
    };
    let (stdout, container_stdout) = pipe()?;
    let (stderr, container_stderr) = pipe()?;
    let ours = Streams {
        stdin,
        stdout: Some(stdout),
        stderr: Some(stderr),
        terminal: None,
    };
    Ok((
        ours,
        external::Streams::Pipes([container_stdin, container_stdout, container_stderr]),
    ))
}

/// Creates the container with libcontainer, without starting it. Returns its PID and its handle.
fn create_with_libcontainer(
    dir: &Path,
    spec: &ContainerSpec,
    streams: external::Streams,
) -> Result<(i32, Created<'static>), String> {
    let error_log =
        ErrorLog::collect(dir.join("libcontainer.log")).map_err(|error| error.to_string())?;
    let builder = ContainerBuilder::new(LIBCONTAINER_ID.to_owned(), SyscallType::default())
        .with_executor(CommandExecutor {
            binary_env: spec.binary_env.clone(),
            working_directory: spec.cwd.clone(),
            confinement: None,
            is_trial: spec.is_trial,
        })
        .with_root_path(dir)
        .map_err(|error| error_log.explain(&error))?;
    let shim_score = oom_score::own();
    let built = confinement::with_streams(builder, streams)
        .as_init(dir)
        .with_systemd(false)
        .with_detach(true)
        .build();
    // libcontainer has set the container's OOM score on this process, so that the container
    // inherits it. Restore the shim's own score.
    oom_score::set_own(shim_score);
    let (container, _) = built
        .map_err(|error| blame_memory(error_log.explain(&error), spec.resources.memory_limit))?;
    let pid = container
        .pid()
        .ok_or("the container's process is unknown")?;
    Ok((
        pid.as_raw(),
        Created::Libcontainer(Box::new(container), error_log),
    ))
}

/// Attaches the device filter on cgroup v2. On cgroup v1, libcontainer has already applied the
/// rules, but has also allowed the console, so this function denies the console.
fn restrict_devices(oci: &oci_spec::runtime::Spec, group: &str) -> io::Result<()> {
    let hierarchy = Hierarchy::detect();
    let Some(rules) = devices::rules(oci) else {
        return Ok(());
    };
    // Inside a user namespace, no process can create devices or load the filter.
    if !devices::is_initial_user_namespace(&std::fs::read_to_string("/proc/self/uid_map")?) {
        return Ok(());
    }
    match hierarchy.directory("devices", group) {
        Some(directory) if matches!(hierarchy, Hierarchy::V2 { .. }) => {
            devices::attach_filter(&directory, &rules)
        }
        Some(directory) => devices::deny_console(&directory, &rules),
        None => Ok(()),
    }
}

pub fn started(process: Process) -> Started {
    Started {
        pid: process.pid,
        start_time: process.start_time,
        started_at: caravel_host::clock::machine_now(),
    }
}

/// Reads the facts that the specification depends on, such as the image's users, the machine's
/// devices and the seccomp profile, and passes them to `oci::build`.
fn build_oci_spec(
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    group: &str,
    dir: &Path,
    rootfs: &Path,
) -> Result<oci_spec::runtime::Spec, String> {
    let read =
        |path| inside::read(rootfs, path).map_err(|error| format!("{path} of the image: {error}"));
    let identity = user::resolve(&spec.user, &read("/etc/passwd")?, &read("/etc/group")?)
        .map_err(|error| error.to_string())?;
    if caravel_privileges::is_reserved(identity.uid) {
        return Err(format!(
            "user {} is reserved for the node's own services",
            identity.uid
        ));
    }
    let mut ids = [identity.uid, identity.gid]
        .into_iter()
        .chain(identity.additional.iter().copied());
    if sandbox.users.is_some()
        && let Some(id) = ids.find(|id| *id >= UserNamespace::COUNT)
    {
        return Err(format!(
            "user or group {id} is above 65535, the highest ID with hostUsers: false"
        ));
    }
    let machine = Machine::observe(spec.security.privileged).map_err(|error| error.to_string())?;
    let devices = spec
        .devices
        .iter()
        .map(|device| match DeviceNode::of(device) {
            Ok(Some(node)) => Ok(node),
            Ok(None) => Err(format!("{} is not a device", device.source.display())),
            Err(error) => Err(format!("device {}: {error}", device.source.display())),
        })
        .collect::<Result<Vec<_>, _>>()?;
    let profile = match &spec.security.seccomp {
        Seccomp::Localhost(path) => Some(
            std::fs::read(path)
                .and_then(|bytes| seccomp::localhost(&bytes).map_err(io::Error::other))
                .map_err(|error| format!("seccomp profile {}: {error}", path.display()))?,
        ),
        _ => None,
    };
    let target_pid = match &spec.pid {
        PidMode::Sandbox => None,
        PidMode::Container(id) => {
            let path = dir.with_file_name(id).join(paths::STARTED);
            let target: Option<Started> =
                paths::read_json(&path).map_err(|error| error.to_string())?;
            let target = target.ok_or_else(|| format!("target container {id} is not running"))?;
            Some(PathBuf::from(format!("/proc/{}/ns/pid", target.pid)))
        }
    };
    oci::build(&Context {
        spec,
        sandbox,
        machine: &machine,
        identity: &identity,
        rootfs,
        cgroup: group,
        devices: &devices,
        target_pid,
        oom_score_adj: spec.oom_score_adj.and_then(oom_score::attainable),
        profile,
    })
    .map_err(|error| error.to_string())
}

/// Creates the working directory if it is missing. It may be in a volume or in `/dev/shm`.
fn prepare_working_directory(
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    rootfs: &Path,
    oci: &mut oci_spec::runtime::Spec,
) -> Result<(), String> {
    let Some(cwd) = &spec.cwd else { return Ok(()) };
    let shm = sandbox
        .shm
        .iter()
        .map(|shm| Mount::bind(shm, "/dev/shm", false));
    let mounts: Vec<Mount> = shm.chain(spec.mounts.iter().cloned()).collect();
    match mount_points::make_working_directory(rootfs, &mounts, cwd) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            // Root has no access to this directory, so libcontainer, which changes directory as
            // root, would fail. Give libcontainer `/` instead. `CommandExecutor` then enters the
            // real directory as the container's user, just before the command runs.
            if sandbox.spec.runtime.is_none()
                && let Some(process) = oci.process_mut()
            {
                process.set_cwd("/".into());
            }
            Ok(())
        }
        result => result.map_err(|error| {
            format!(
                "failed to create working directory {}: {error}",
                cwd.display()
            )
        }),
    }
}

/// Mounts the container's overlay. The mount options are limited to one page, so short symlinks
/// replace the layers' many long paths.
///
/// The symlinks are in `<dir>/l`, which is the current directory during the mount. An image with
/// three layers gets the options `lowerdir=0:1:2,upperdir=u,workdir=w`. With a user namespace, `0`,
/// `1` and `2` are ID-mapped mounts instead of symlinks.
pub(super) fn mount_root(
    dir: &Path,
    layer: &Path,
    spec: &ContainerSpec,
    rootfs: &Path,
    mapper: Option<&IdMapper>,
) -> io::Result<()> {
    if spec.lower.is_empty() {
        return Err(io::Error::other("the image has no layers"));
    }
    let links = dir.join("l");
    for directory in [&links, rootfs, &layer.join("upper"), &layer.join("work")] {
        std::fs::create_dir_all(directory)?;
    }
    let link = |name: &str, target: &Path| std::os::unix::fs::symlink(target, links.join(name));
    let mut names = Vec::new();
    for (index, lower) in spec.lower.iter().enumerate() {
        let name = index.to_string();
        match mapper {
            Some(mapper) => mapper.layer(lower, &links.join(&name))?,
            None => link(&name, lower)?,
        }
        names.push(name);
    }
    link("u", &layer.join("upper"))?;
    link("w", &layer.join("work"))?;
    std::env::set_current_dir(&links)?;
    let data = format!("lowerdir={},upperdir=u,workdir=w", names.join(":"));
    // `volatile` skips syncs, which is safe because a writable layer is never used after a crash of
    // the machine. If the kernel refuses that option, mount without it.
    let result = overlay(rootfs, &format!("{data},volatile")).or_else(|_| overlay(rootfs, &data));
    std::env::set_current_dir("/")?;
    result
}

fn overlay(target: &Path, data: &str) -> io::Result<()> {
    mount(
        Some("overlay"),
        target,
        Some("overlay"),
        MsFlags::empty(),
        Some(data),
    )?;
    Ok(())
}

pub fn unmount_root(dir: &Path) {
    let _ = umount2(&dir.join(ROOTFS), MntFlags::MNT_DETACH);
}
