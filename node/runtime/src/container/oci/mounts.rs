//! Builds the container's mounts: the kernel's file systems, the pod's `/dev/shm`, the container's
//! cgroups, and then the volumes of its `ContainerSpec`, which are already in mount order.

use std::path::{Path, PathBuf};

use oci_spec::OciSpecError;
use oci_spec::runtime::{Mount, MountBuilder};

use super::Context;
use crate::host::cgroup::Hierarchy;
use crate::spec::{self, Propagation};

const CGROUPS: &str = "/sys/fs/cgroup";

/// The entries that libcontainer creates in `/dev` after the mounts. libcontainer fails if one of
/// them already exists, except for `ptmx`, which it deletes first.
const DEFAULT_DEV_ENTRIES: &[&str] = &[
    "null", "zero", "full", "tty", "random", "urandom", "ptmx", "kcore", "fd", "stdin", "stdout",
    "stderr",
];

/// Whether one of the container's volumes hides `path`.
pub fn is_covered(spec: &spec::ContainerSpec, path: &Path) -> bool {
    spec.mounts
        .iter()
        .any(|mount| path.starts_with(&mount.target))
}

/// Whether this is a *late* mount, which must wait until libcontainer has populated the container's
/// own `/dev`. A volume at one of the `DEFAULT_DEV_ENTRIES` entries is late. If a volume replaces
/// `/dev`, every volume at or below `/dev` is late too.
pub fn is_late(spec: &spec::ContainerSpec, mount: &spec::Mount) -> bool {
    let is_in_replaced_dev =
        mount.target.starts_with("/dev") && is_covered(spec, Path::new("/dev"));
    is_in_replaced_dev || is_default_device(&mount.target)
}

pub fn is_default_device(path: &Path) -> bool {
    DEFAULT_DEV_ENTRIES
        .iter()
        .any(|name| path == Path::new("/dev").join(name))
}

pub fn build(context: &Context<'_>) -> Result<Vec<Mount>, OciSpecError> {
    // A default mount is omitted if a volume hides it. `/dev` and `/dev/pts` are always mounted:
    // libcontainer needs `/dev/pts` for a terminal, even if a late mount hides it afterwards.
    let is_needed = |target: &str| {
        matches!(target, "/dev" | "/dev/pts") || !is_covered(context.spec, Path::new(target))
    };
    let mut list = Vec::new();
    let mut add =
        |target: &str, typ: &str, source: &str, options: &[&str]| -> Result<(), OciSpecError> {
            if is_needed(target) {
                list.push(mount(
                    target,
                    typ,
                    source,
                    options.iter().map(|option| option.to_string()).collect(),
                )?);
            }
            Ok(())
        };
    add_system_mounts(context, &mut add)?;
    add_cgroups(context, &mut add)?;
    // With libcontainer, late mounts are added after the container is created. An external OCI
    // runtime (`spec.runtime`) gets all mounts here.
    for bind in context
        .spec
        .mounts
        .iter()
        .filter(|bind| context.sandbox.spec.runtime.is_some() || !is_late(context.spec, bind))
    {
        list.push(mount(
            &bind.target.to_string_lossy(),
            "bind",
            &bind.source.to_string_lossy(),
            options(bind),
        )?);
    }
    Ok(list)
}

/// Adds a mount, given its target, its type, its source and its options.
type AddMount<'a> = dyn FnMut(&str, &str, &str, &[&str]) -> Result<(), OciSpecError> + 'a;

/// Adds the kernel's file systems and the pod's `/dev/shm`.
fn add_system_mounts(context: &Context<'_>, add: &mut AddMount<'_>) -> Result<(), OciSpecError> {
    let privileged = context.spec.security.privileged;
    add("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"])?;
    add(
        "/dev",
        "tmpfs",
        "tmpfs",
        &["nosuid", "strictatime", "mode=755", "size=65536k"],
    )?;
    add(
        "/dev/pts",
        "devpts",
        "devpts",
        &[
            "nosuid",
            "noexec",
            "newinstance",
            "ptmxmode=0666",
            "mode=0620",
            "gid=5",
        ],
    )?;
    add(
        "/dev/mqueue",
        "mqueue",
        "mqueue",
        &["nosuid", "noexec", "nodev"],
    )?;
    add(
        "/sys",
        "sysfs",
        "sysfs",
        if privileged {
            &["nosuid", "noexec", "nodev", "rw"]
        } else {
            &["nosuid", "noexec", "nodev", "ro"]
        },
    )?;
    let shm = context
        .sandbox
        .shm
        .clone()
        .unwrap_or_else(|| PathBuf::from("/dev/shm"));
    add(
        "/dev/shm",
        "bind",
        &shm.to_string_lossy(),
        &["rbind", "rprivate", "nosuid", "noexec", "nodev"],
    )
}

fn add_cgroups(context: &Context<'_>, add: &mut AddMount<'_>) -> Result<(), OciSpecError> {
    let privileged = context.spec.security.privileged;
    let access = if privileged { "rw" } else { "ro" };
    match &context.machine.hierarchy {
        // In the host's cgroup namespace, a new mount would reset the host's options, such as
        // nsdelegate. A privileged container without a user namespace is in that cgroup namespace,
        // so it gets a bind mount.
        Hierarchy::V2 { root } if privileged && context.sandbox.users.is_none() => {
            add(
                CGROUPS,
                "bind",
                &root.to_string_lossy(),
                &["rbind", "rprivate", "nosuid", "noexec", "nodev", "rw"],
            )?;
        }
        Hierarchy::V2 { .. } => {
            add(
                CGROUPS,
                "cgroup",
                "cgroup",
                &["nosuid", "noexec", "nodev", "relatime", access],
            )?;
        }
        // Bind-mount the container's own cgroup directories. libcontainer's emulation of a `cgroup`
        // mount cannot make those directories read-only, and works only if the container has its
        // own PID namespace.
        Hierarchy::V1 { controllers } => {
            add(
                CGROUPS,
                "tmpfs",
                "tmpfs",
                &["nosuid", "noexec", "nodev", "mode=755", "size=64k"],
            )?;
            for (name, mount_point) in controllers {
                let source = format!("{}{}", mount_point.display(), context.cgroup);
                // A combined hierarchy such as `cpu,cpuacct` is also mounted as `cpu` and as
                // `cpuacct`.
                let parts = name.split(',').filter(|part| part != name);
                for name in parts.chain([name.as_str()]) {
                    add(
                        &format!("{CGROUPS}/{name}"),
                        "bind",
                        &source,
                        &["bind", "nosuid", "noexec", "nodev", access],
                    )?;
                }
            }
        }
    }
    Ok(())
}

/// The paths to make read-only once everything below them is mounted.
pub fn read_only_after(context: &Context<'_>) -> Vec<String> {
    let has_default_mount = !is_covered(context.spec, Path::new(CGROUPS));
    match context.machine.hierarchy {
        Hierarchy::V1 { .. } if has_default_mount && !context.spec.security.privileged => {
            vec![CGROUPS.to_owned()]
        }
        _ => Vec::new(),
    }
}

fn options(bind: &spec::Mount) -> Vec<String> {
    let propagation = match bind.propagation {
        Propagation::Private => "rprivate",
        Propagation::HostToContainer => "rslave",
        Propagation::Bidirectional => "rshared",
    };
    let access = match (bind.read_only, bind.recursive_read_only) {
        (_, true) => "rro",
        (true, false) => "ro",
        (false, false) => "rw",
    };
    let own = ["rbind", propagation, access].map(str::to_owned);
    own.into_iter().chain(bind.options.clone()).collect()
}

fn mount(
    target: &str,
    typ: &str,
    source: &str,
    options: Vec<String>,
) -> Result<Mount, OciSpecError> {
    MountBuilder::default()
        .destination(target)
        .typ(typ)
        .source(source)
        .options(options)
        .build()
}
