//! Builds the command lines of `glusterfs` and `ceph-fuse`, the FUSE clients that mount a remote
//! file system (a *share*). Both stay in the foreground and log to standard error.

use std::net::Ipv6Addr;

use caravel_pod::shared_fs::{Share, is_name};

use super::Secret;
use crate::error::Cause;
use crate::mounts::mount_options;

/// A client's command line, except for the mount point, which is appended last.
pub(super) struct ClientCommand {
    pub program: &'static str,
    pub arguments: Vec<String>,
    pub environment: Option<(&'static str, String)>,
}

pub(super) fn glusterfs(share: &Share, servers: &[String]) -> ClientCommand {
    let fixed = [
        "--no-daemon",
        "--log-file=/dev/stderr",
        "--log-level=ERROR",
        // Otherwise close() returns before the writes have reached the server, and an unmount drops
        // them.
        "--xlator-option=*-write-behind.flush-behind=off",
    ];
    let mut arguments = Vec::from(fixed.map(String::from));
    // No write may arrive after another node has taken over the volume. A node that loses its Lease
    // therefore kills the FUSE client and resets its connections. A closed connection cannot be
    // reset, so this timeout makes the kernel drop its unsent data. The timeout also limits how
    // long a mount waits for a dead storage server.
    if !options(share).any(|option| option.contains("tcp-user-timeout")) {
        arguments.push("--xlator-option=*-client-*.transport.tcp-user-timeout=5".into());
    }
    arguments.push(format!("--volfile-id={}", share.path));
    arguments.extend(
        servers
            .iter()
            .map(|server| format!("--volfile-server={server}")),
    );
    arguments.extend(options(share).flat_map(as_gluster_arguments));
    ClientCommand {
        program: "glusterfs",
        arguments,
        environment: None,
    }
}

/// Translates the option names of `mount.glusterfs` and fstab into those of the `glusterfs` client.
fn as_gluster_arguments(option: String) -> Vec<String> {
    let (name, value) = option.split_once('=').unwrap_or_default();
    let (name, values) = match name {
        // Colons separate the servers, unless the value is a single IPv6 address.
        "--backup-volfile-servers" if value.parse::<Ipv6Addr>().is_err() => {
            ("volfile-server", value.split(':').collect())
        }
        "--backup-volfile-servers" | "--backupvolfile-server" => ("volfile-server", vec![value]),
        "--server-port" => ("volfile-server-port", vec![value]),
        "--transport" => ("volfile-server-transport", vec![value]),
        "--fetch-attempts" => ("volfile-max-fetch-attempts", vec![value]),
        _ => return vec![option],
    };
    Vec::from_iter(values.iter().map(|value| format!("--{name}={value}")))
}

pub(super) fn ceph_fuse(share: &Share, secret: &Secret) -> Result<ClientCommand, Cause> {
    let is_base64 = |key: &str| {
        !key.is_empty()
            && key
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
    };
    let credential = |key: &'static str, is_valid: fn(&str) -> bool| {
        let value = secret.get(key).map(|value| value.trim());
        value
            .filter(|value| is_valid(value))
            .ok_or(Cause::Credential(key))
    };
    let monitors = Vec::from_iter(share.servers.iter().map(
        |server| match server.parse::<Ipv6Addr>() {
            Ok(address) => format!("[{address}]"),
            Err(_) => server.clone(),
        },
    ));
    let fixed = [
        "-f",
        "--conf=/dev/null",
        "--keyring=/dev/null",
        "--log-file=/dev/null",
        // To shrink the kernel's cache, the client remounts its first mount point. That path is deleted
        // with the pod that started the client, and the other pods must not lose the client then.
        "--client-die-on-failed-dentry-invalidate=false",
        "--admin-socket",
        "",
    ];
    let mut arguments = Vec::from(fixed.map(String::from));
    arguments.extend([
        format!("--id={}", credential("userID", is_name)?),
        format!("--mon-host={}", monitors.join(",")),
        format!("--client-mountpoint={}", share.path),
    ]);
    arguments.extend(options(share));
    // The key goes into the environment, since every user of the machine can read a command line.
    let key = format!("--key={}", credential("userKey", is_base64)?);
    Ok(ClientCommand {
        program: "ceph-fuse",
        arguments,
        environment: Some(("CEPH_ARGS", key)),
    })
}

fn options(share: &Share) -> impl Iterator<Item = String> {
    let (_, options) = mount_options::split(&share.options);
    options.into_iter().map(|option| format!("--{option}"))
}
