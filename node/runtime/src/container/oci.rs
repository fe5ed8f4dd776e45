//! Converts a `ContainerSpec` to the OCI runtime specification that libcontainer reads. It does no
//! I/O: everything about the machine and the image comes from [`Context`].
//!
//! Upstream: containerd `pkg/cri` container_create_linux (defaults, order of mounts).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use oci_spec::OciSpecError;
use oci_spec::runtime::{
    Capabilities, Capability, Linux, LinuxCapabilitiesBuilder, LinuxCpuBuilder, LinuxDevice,
    LinuxDeviceBuilder, LinuxDeviceCgroup, LinuxDeviceCgroupBuilder, LinuxDeviceType,
    LinuxIdMappingBuilder, LinuxMemoryBuilder, LinuxNamespace, LinuxNamespaceBuilder,
    LinuxNamespaceType, LinuxPidsBuilder, LinuxResources, LinuxResourcesBuilder, LinuxSeccomp,
    PosixRlimitBuilder, PosixRlimitType, Process, ProcessBuilder, RootBuilder, Spec, UserBuilder,
};

use crate::container::security::capabilities;
use crate::container::security::seccomp;
use crate::container::security::user::Identity;
use crate::host::machine::{DeviceNode, Machine};
use crate::spec::{ContainerSpec, PidMode, Propagation, Resources, Seccomp};
use crate::state::{Sandbox, UserNamespace};

mod hooks;
mod mounts;

pub use mounts::{is_covered, is_default_device, is_late};

const DEFAULT_PATH_ENTRY: &str =
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A container's soft limit on open files is raised to this, as far as the hard limit allows.
const WANTED_OPEN_FILES: u64 = 1_048_576;
// These are the kernel's bounds and default for the CPU controller.
const MIN_CPU_SHARES: u64 = 2;
const MAX_CPU_SHARES: u64 = 262_144;
const MIN_CPU_QUOTA_MICROS: i64 = 1000;
const DEFAULT_CPU_PERIOD_MICROS: u64 = 100_000;

/// The paths that are masked in a container. They are the same as in containerd.
const MASKED_PATHS: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/interrupts",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY_PATHS: &[&str] = &[
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

pub struct Context<'a> {
    pub spec: &'a ContainerSpec,
    pub sandbox: &'a Sandbox,
    pub machine: &'a Machine,
    pub identity: &'a Identity,
    pub rootfs: &'a Path,
    /// The container's cgroup, as an absolute path below the controllers' mount points.
    pub cgroup: &'a str,
    /// The host's device node for each entry of `spec.devices`, in the same order.
    pub devices: &'a [DeviceNode],
    /// `/proc/<pid>/ns/pid` of the container that `PidMode::Container` names.
    pub target_pid: Option<PathBuf>,
    /// The container's OOM score adjustment, or `None` if this process is not allowed to set it.
    pub oom_score_adj: Option<i32>,
    /// The profile that `Seccomp::Localhost` names.
    pub profile: Option<LinuxSeccomp>,
}

pub fn build(context: &Context<'_>) -> Result<Spec, OciSpecError> {
    let spec = context.spec;
    let capabilities = capabilities::choose(
        &capabilities::Request {
            privileged: spec.security.privileged,
            add: &spec.security.add_capabilities,
            drop: &spec.security.drop_capabilities,
        },
        // The container can get only capabilities that are in this process's bounding set.
        &context.machine.bounding,
    );
    let mut oci = Spec::default();
    oci.set_version("1.0.2".to_owned());
    oci.set_root(Some(
        RootBuilder::default()
            .path(context.rootfs)
            .readonly(spec.security.read_only_root)
            .build()?,
    ));
    oci.set_hostname(None);
    oci.set_mounts(Some(mounts::build(context)?));
    oci.set_process(Some(process(context, &capabilities)?));
    oci.set_linux(Some(linux(context, &capabilities)?));
    oci.set_annotations(None);
    oci.set_hooks(hooks::build(&spec.hooks)?);
    Ok(oci)
}

fn process(context: &Context<'_>, capabilities: &BTreeSet<&str>) -> Result<Process, OciSpecError> {
    let (spec, identity) = (context.spec, context.identity);
    let set: Capabilities = capabilities
        .iter()
        .filter_map(|name| name.parse::<Capability>().ok())
        .collect();
    // No capability is ambient, so the kernel itself drops all of them at exec if the user is not
    // root.
    let mut capability_sets = LinuxCapabilitiesBuilder::default()
        .bounding(set.clone())
        .effective(set.clone())
        .permitted(set)
        .build()?;
    capability_sets.set_inheritable(None);
    capability_sets.set_ambient(None);
    let (soft, hard) = context.machine.open_files;
    let files = PosixRlimitBuilder::default()
        .typ(PosixRlimitType::RlimitNofile)
        .soft(soft.max(hard.min(WANTED_OPEN_FILES)))
        .hard(hard)
        .build()?;
    let mut rlimits = vec![files];
    // containerd's systemd unit lifts these two limits, and containerd's containers inherit the
    // lifted limits. Do the same, as far as the machine allows.
    for (typ, hard) in [
        (PosixRlimitType::RlimitNproc, context.machine.max_processes),
        (PosixRlimitType::RlimitCore, context.machine.max_core_bytes),
    ] {
        rlimits.push(
            PosixRlimitBuilder::default()
                .typ(typ)
                .soft(hard)
                .hard(hard)
                .build()?,
        );
    }
    let user = UserBuilder::default()
        .uid(identity.uid)
        .gid(identity.gid)
        .additional_gids(identity.additional.clone())
        .build()?;
    let mut process = ProcessBuilder::default()
        .terminal(spec.tty)
        .user(user)
        .args(spec.args.clone())
        .env(environment(context))
        .cwd(spec.cwd.clone().unwrap_or_else(|| PathBuf::from("/")))
        .capabilities(capability_sets)
        .rlimits(rlimits)
        .build()?;
    // Omit the field instead of writing false. After a rollback, an earlier release reads this
    // specification, and treats any value of the field as true.
    process.set_no_new_privileges(spec.security.no_new_privileges.then_some(true));
    process.set_apparmor_profile(spec.security.apparmor.clone());
    process.set_oom_score_adj(context.oom_score_adj);
    Ok(process)
}

fn environment(context: &Context<'_>) -> Vec<String> {
    let spec = context.spec;
    let has = |name: &str| spec.env.iter().any(|(key, _)| key == name);
    let mut env = Vec::new();
    if !has("PATH") {
        env.push(DEFAULT_PATH_ENTRY.to_owned());
    }
    if !has("HOSTNAME") && !context.sandbox.spec.hostname.is_empty() {
        env.push(format!("HOSTNAME={}", context.sandbox.spec.hostname));
    }
    if spec.tty && !has("TERM") {
        env.push("TERM=xterm".to_owned());
    }
    // Skip a variable whose name is empty or contains `=`. Its `NAME=value` entry could not be
    // parsed, which would break the whole environment.
    env.extend(
        spec.env
            .iter()
            .filter(|(key, _)| !key.is_empty() && !key.contains('='))
            .map(|(k, v)| format!("{k}={v}")),
    );
    with_home(env, context.identity.home.as_deref().unwrap_or("/"))
}

/// Sets `HOME` if it is missing or empty, as runc does. libcontainer would otherwise look the user
/// up through the image's NSS modules.
pub fn with_home(mut env: Vec<String>, home: &str) -> Vec<String> {
    env.retain(|entry| entry != "HOME=");
    if !env.iter().any(|entry| entry.starts_with("HOME=")) {
        env.push(format!("HOME={home}"));
    }
    env
}

fn linux(context: &Context<'_>, capabilities: &BTreeSet<&str>) -> Result<Linux, OciSpecError> {
    let spec = context.spec;
    let security = &spec.security;
    let devices = container_devices(context)?;
    let mut linux = Linux::default();
    linux.set_namespaces(Some(namespaces(context)?));
    linux.set_devices(Some(devices).filter(|devices| !devices.is_empty()));
    linux.set_cgroups_path(Some(PathBuf::from(context.cgroup)));
    linux.set_resources(Some(resources(context)?));
    let is_masked = !security.privileged && !security.unmasked_proc;
    let owned = |list: &[&str]| list.iter().map(|path| path.to_string()).collect::<Vec<_>>();
    linux.set_masked_paths(
        is_masked.then(|| [owned(MASKED_PATHS), context.machine.thermal_paths.clone()].concat()),
    );
    let mut read_only = if is_masked {
        owned(READ_ONLY_PATHS)
    } else {
        Vec::new()
    };
    // Add the paths that must be made read-only after everything below them is mounted.
    read_only.extend(mounts::read_only_after(context));
    linux.set_readonly_paths(Some(read_only));
    let bidirectional = spec
        .mounts
        .iter()
        .any(|mount| mount.propagation == Propagation::Bidirectional);
    // `runtime` is set if an external OCI runtime, such as crun, runs the container.
    let propagation = match context.sandbox.spec.runtime {
        Some(_) => Some(if bidirectional { "rshared" } else { "rslave" }),
        None => bidirectional.then_some("shared"),
    };
    linux.set_rootfs_propagation(propagation.map(str::to_owned));
    if let Some(users) = &context.sandbox.users {
        let ids = LinuxIdMappingBuilder::default()
            .container_id(0u32)
            .host_id(users.first);
        let ids = vec![ids.size(UserNamespace::COUNT).build()?];
        linux.set_uid_mappings(Some(ids.clone()));
        linux.set_gid_mappings(Some(ids));
    }
    linux.set_seccomp(match &security.seccomp {
        _ if security.privileged => None,
        Seccomp::Unconfined => None,
        Seccomp::RuntimeDefault => Some(seccomp::runtime_default(capabilities)?),
        Seccomp::Localhost(_) => context.profile.clone(),
    });
    Ok(linux)
}

fn namespaces(context: &Context<'_>) -> Result<Vec<LinuxNamespace>, OciSpecError> {
    let sandbox = context.sandbox;
    let new = |typ| LinuxNamespaceBuilder::default().typ(typ).build();
    let join = |typ, path: &Path| LinuxNamespaceBuilder::default().typ(typ).path(path).build();
    let mut list = vec![new(LinuxNamespaceType::Mount)?];
    // Privileged containers keep the host's cgroup namespace, because monitoring and network agents
    // look up other processes' cgroups by path. A user namespace, however, can mount cgroups only
    // in a cgroup namespace of its own.
    if !context.spec.security.privileged || sandbox.users.is_some() {
        list.push(new(LinuxNamespaceType::Cgroup)?);
    }
    for (typ, path) in [
        (LinuxNamespaceType::Network, &sandbox.netns),
        (LinuxNamespaceType::Ipc, &sandbox.ipc),
        (LinuxNamespaceType::Uts, &sandbox.uts),
    ] {
        if let Some(path) = path {
            list.push(join(typ, path)?);
        }
    }
    if let Some(users) = &sandbox.users {
        list.push(join(LinuxNamespaceType::User, &users.namespace)?);
    }
    // An ephemeral container joins the PID namespace of its target. Any other container stays in
    // the host's, joins the pod's shared one, or gets its own.
    match (&context.spec.pid, &context.target_pid, &sandbox.pid) {
        (PidMode::Container(_), Some(target), _) => {
            list.push(join(LinuxNamespaceType::Pid, target)?)
        }
        _ if sandbox.spec.host_pid => {}
        (_, _, Some(shared)) => list.push(join(LinuxNamespaceType::Pid, shared)?),
        _ => list.push(new(LinuxNamespaceType::Pid)?),
    }
    Ok(list)
}

/// Whether the container has its own PID namespace, so that the kernel kills all its processes
/// when the first one exits.
pub fn owns_pid_namespace(spec: &ContainerSpec, sandbox: &Sandbox) -> bool {
    spec.pid == PidMode::Sandbox && !sandbox.spec.host_pid && sandbox.pid.is_none()
}

/// The devices that were assigned to the container. A privileged container also gets all of the
/// host's devices, except those that a volume hides.
fn container_devices(context: &Context<'_>) -> Result<Vec<LinuxDevice>, OciSpecError> {
    let spec = context.spec;
    let mut devices = Vec::new();
    if spec.security.privileged {
        for node in context.machine.devices.iter() {
            if !mounts::is_covered(spec, &node.path) {
                devices.push(device(node, &node.path)?);
            }
        }
    }
    for (node, assigned) in context.devices.iter().zip(&spec.devices) {
        devices.push(device(node, &assigned.target)?);
    }
    Ok(devices)
}

fn device(node: &DeviceNode, target: &Path) -> Result<LinuxDevice, OciSpecError> {
    LinuxDeviceBuilder::default()
        .path(target)
        .typ(if node.block {
            LinuxDeviceType::B
        } else {
            LinuxDeviceType::C
        })
        .major(node.major)
        .minor(node.minor)
        .file_mode(node.mode)
        .uid(node.uid)
        .gid(node.gid)
        .build()
}

fn resources(context: &Context<'_>) -> Result<LinuxResources, OciSpecError> {
    let mut resources = limits(&context.spec.resources)?;
    // The first rule covers all devices. It denies them, unless the container is privileged.
    let mut rules: Vec<LinuxDeviceCgroup> = vec![
        LinuxDeviceCgroupBuilder::default()
            .allow(context.spec.security.privileged)
            .typ(LinuxDeviceType::A)
            .access("rwm".to_owned())
            .build()?,
    ];
    for (node, wanted) in context.devices.iter().zip(&context.spec.devices) {
        rules.push(
            LinuxDeviceCgroupBuilder::default()
                .allow(true)
                .typ(if node.block {
                    LinuxDeviceType::B
                } else {
                    LinuxDeviceType::C
                })
                .major(node.major)
                .minor(node.minor)
                .access(if wanted.permissions.is_empty() {
                    "rwm".to_owned()
                } else {
                    wanted.permissions.clone()
                })
                .build()?,
        );
    }
    resources.set_devices(Some(rules));
    Ok(resources)
}

/// Converts the CPU, memory and PID limits. The limits on huge pages are set separately after the
/// container is created, because libcontainer fails if the hugetlb cgroup controller is missing.
pub fn limits(wanted: &Resources) -> Result<LinuxResources, OciSpecError> {
    let mut cpu = LinuxCpuBuilder::default().build()?;
    cpu.set_shares(
        wanted
            .cpu_shares
            .map(|shares| shares.clamp(MIN_CPU_SHARES, MAX_CPU_SHARES)),
    );
    if let Some(quota) = wanted.cpu_quota.filter(|quota| *quota > 0) {
        cpu.set_quota(Some(quota.max(MIN_CPU_QUOTA_MICROS)));
        cpu.set_period(Some(wanted.cpu_period.unwrap_or(DEFAULT_CPU_PERIOD_MICROS)));
    }
    cpu.set_cpus(wanted.cpuset.clone());
    let mut builder = LinuxResourcesBuilder::default().cpu(cpu);
    if let Some(limit) = wanted.memory_limit.filter(|limit| *limit > 0) {
        builder = builder.memory(LinuxMemoryBuilder::default().limit(limit).build()?);
    }
    if let Some(pids) = wanted.pids.filter(|pids| *pids > 0) {
        builder = builder.pids(LinuxPidsBuilder::default().limit(pids).build()?);
    }
    builder.build()
}
