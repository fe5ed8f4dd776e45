//! Mounts NFS with `mount(2)`, so that the node needs no `mount.nfs` helper.
//!
//! The server is pinged first, because a mount that waits for a server cannot be cancelled. If the
//! options name no version, the newest one that the server supports is negotiated, as `mount.nfs`
//! does. A path that is already mounted is not accessed, since its server may be down.
//!
//! File locks in version 3 need `rpc.statd` on the node and the lock manager on the server. If
//! either is missing, `mount.nfs` would refuse to mount. This module mounts with `nolock` instead,
//! so that locks are local to the node. The node warns about that (`guarantees.rs`).
//!
//! [`attempts`] lists the mounts to try, and [`negotiate`] tries them. Without mount options, the
//! order is `vers=4.2`, `vers=4.1`, `vers=4.0`, `vers=3,lock`, and `vers=3,nolock`.

mod rpc;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::libc::{EINVAL, ENODEV, ENOENT, EOPNOTSUPP, EPERM, EPROTONOSUPPORT};
use nix::mount::MsFlags;

use crate::deadline::Operation;
use crate::error::{Cause, io as failed};
use crate::mounts::mount_options;
use crate::mounts::mount_table::{self, MountEntry};
use crate::mounts::mounter::{FileSystem, Mounter};

const PORT: u16 = 2049;
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// The protocol versions to try, newest first.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];

/// Creates `target` and mounts the export there, with a deadline.
pub(crate) fn mount(
    source: &NFSVolumeSource,
    options: &[String],
    target: &Path,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    if (mounter.is_mounted(target)).map_err(failed("look up", target))? {
        return Ok(());
    }
    std::fs::create_dir_all(target).map_err(failed("create", target))?;
    let (source, options, owned_target) = (source.clone(), options.to_vec(), target.to_owned());
    let work =
        move |mounter: &dyn Mounter| mount_blocking(source, &options, &owned_target, mounter);
    mounter.with_deadline(Operation::MountNfs, target, Box::new(work))
}

/// Mounts the export at the existing directory `target`, without a deadline.
pub(crate) fn mount_blocking(
    source: NFSVolumeSource,
    options: &[String],
    target: &Path,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    negotiate(&source, options, target, mounter).map_err(|error| match error.raw_os_error() {
        Some(ENODEV) => Cause::NoFileSystem("nfs"),
        _ => Cause::Server {
            server: source.server,
            source: error,
        },
    })
}

/// Tries each of the [`attempts`] until a mount succeeds. If the server has refused the path, that
/// error is reported in preference to the last one.
fn negotiate(
    source: &NFSVolumeSource,
    options: &[String],
    target: &Path,
    mounter: &dyn Mounter,
) -> io::Result<()> {
    let server = reachable_address(&source.server, port(options))?;
    let mut first_refusal = None;
    let mut last_error = io::Error::from(io::ErrorKind::Unsupported);
    for Attempt {
        file_system,
        adds_locks,
    } in attempts(source, options, server)
    {
        if adds_locks && !can_lock(&file_system, server) {
            continue;
        }
        let Err(error) = mounter.file_system(&file_system, target) else {
            return Ok(());
        };
        match error.raw_os_error() {
            // The kernel has no NFS client, so no version can work.
            Some(ENODEV) => return Err(error),
            // An attempt with `nolock` follows.
            _ if adds_locks => last_error = error,
            // This version is not supported, so try the next one.
            Some(EPROTONOSUPPORT | EINVAL | EOPNOTSUPP) => last_error = error,
            // The path may be exported for version 3 only.
            Some(ENOENT | EPERM) => first_refusal = first_refusal.or(Some(error)),
            // Another version would not help with any other error.
            _ => {
                last_error = error;
                break;
            }
        }
    }
    let error = first_refusal.unwrap_or(last_error);
    let hint = match error.raw_os_error() {
        Some(EINVAL) => "; check mountOptions",
        _ => "",
    };
    Err(io::Error::other(format!(
        "mount {}: {error}{hint}",
        source.path
    )))
}

pub(crate) fn port(options: &[String]) -> u16 {
    let (_, options) = mount_options::split(options);
    let parse_port = |option: &&str| option.strip_prefix("port=")?.parse().ok();
    let given = options.iter().find_map(parse_port);
    given.filter(|port| *port != 0).unwrap_or(PORT)
}

/// Returns the first of the server's addresses that responds to a ping.
fn reachable_address(server: &str, port: u16) -> io::Result<SocketAddr> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in (server.trim_matches(['[', ']']), port).to_socket_addrs()? {
        last_error = match rpc::ping(address, rpc::NFS, PING_TIMEOUT) {
            Ok(()) => return Ok(address),
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no response from {address} within {PING_TIMEOUT:?}"),
                ),
                _ => error,
            },
        };
    }
    Err(last_error)
}

/// Whether a version 3 mount can use the server's file locks.
fn can_lock(file_system: &FileSystem, server: SocketAddr) -> bool {
    let port_mapper = |host| SocketAddr::new(host, rpc::PORT_MAPPER_PORT);
    !shares_local_locks(file_system, &mount_table::all().unwrap_or_default())
        && rpc::is_running(port_mapper(Ipv4Addr::LOCALHOST.into()), rpc::STATD)
        && rpc::is_running(port_mapper(server.ip()), rpc::LOCK_MANAGER)
}

/// Whether the export is already mounted with `nolock`. A node's mounts of one export see each
/// other's local locks, but a new mount that used the server's locks would not see the local ones.
fn shares_local_locks(file_system: &FileSystem, mounts: &[MountEntry]) -> bool {
    let is_same = |mount: &MountEntry| {
        mount.source.trim_end_matches('/') == file_system.source.trim_end_matches('/')
    };
    !file_system.options.contains("nosharecache")
        && mounts
            .iter()
            .any(|mount| is_same(mount) && mount.has("nolock"))
}

#[derive(Debug, PartialEq)]
struct Attempt {
    file_system: FileSystem,
    /// Whether the attempt turns on version 3 locking that the options did not request. If so, an
    /// attempt with `nolock` follows.
    adds_locks: bool,
}

/// Lists the mounts to try, in order.
fn attempts(source: &NFSVolumeSource, options: &[String], server: SocketAddr) -> Vec<Attempt> {
    let (mut flags, mut rest) = mount_options::split(options);
    // Take the version out of the options, because each attempt names its own.
    let requested_version = rest.iter().copied().rev().find_map(version_in);
    rest.retain(|option| version_in(option).is_none());
    if source.read_only == Some(true) {
        flags |= MsFlags::MS_RDONLY;
    }
    let has_minor_version = rest
        .iter()
        .any(|option| option.starts_with("minorversion="));
    let versions = match requested_version {
        None => VERSIONS.to_vec(),
        // The kernel reads a bare 4 as 4.0, whereas `mount.nfs` negotiates the minor version.
        Some("4") if !has_minor_version => Vec::from_iter(
            VERSIONS
                .into_iter()
                .filter(|version| version.starts_with('4')),
        ),
        Some(version) => vec![version],
    };
    let host = match source.server.parse() {
        Ok(std::net::IpAddr::V6(address)) => format!("[{address}]"),
        _ => source.server.clone(),
    };
    let mut in_order = Vec::new();
    for version in versions {
        let mut kernel_options = vec![format!("vers={version}"), format!("addr={}", server.ip())];
        kernel_options.extend(rest.iter().map(|option| (*option).to_owned()));
        let file_system = |lock_option: &str| FileSystem {
            kind: "nfs",
            source: format!("{host}:{}", source.path),
            flags,
            options: kernel_options.join(",") + lock_option,
        };
        if version.starts_with('3') && !mount_options::specifies_locking(&rest) {
            in_order.push(Attempt {
                file_system: file_system(",lock"),
                adds_locks: true,
            });
            in_order.push(Attempt {
                file_system: file_system(",nolock"),
                adds_locks: false,
            });
        } else {
            in_order.push(Attempt {
                file_system: file_system(""),
                adds_locks: false,
            });
        }
    }
    in_order
}

/// Returns the protocol version that a mount option requests, if it is such an option.
fn version_in(option: &str) -> Option<&str> {
    option
        .strip_prefix("vers=")
        .or_else(|| option.strip_prefix("nfsvers="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_are_translated_for_the_kernel() {
        let source = NFSVolumeSource {
            server: "files".into(),
            path: "/data".into(),
            read_only: Some(true),
        };
        let server = "10.0.0.7:2049".parse().unwrap();
        let mounts_for = |options: &[&str]| {
            let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
            let all = attempts(&source, &options, server).into_iter();
            Vec::from_iter(all.map(|attempt| attempt.file_system))
        };
        let all = mounts_for(&[]);
        let options: Vec<&str> = all
            .iter()
            .map(|file_system| file_system.options.as_str())
            .collect();
        assert_eq!(
            options,
            [
                "vers=4.2,addr=10.0.0.7",
                "vers=4.1,addr=10.0.0.7",
                "vers=4.0,addr=10.0.0.7",
                "vers=3,addr=10.0.0.7,lock",
                "vers=3,addr=10.0.0.7,nolock"
            ]
        );
        assert_eq!(all[0].source, "files:/data");
        assert_eq!(all[0].flags, MsFlags::MS_RDONLY);
        // A bare 4 tries each minor version. `retry` and `bg` are for `mount.nfs`, and are dropped.
        assert_eq!(mounts_for(&["nfsvers=4", "retry=2"]), all[..3]);
        let one = mounts_for(&["nfsvers=4.1,hard", "noatime", "bg"]);
        assert_eq!(one.len(), 1);
        assert_eq!(one[0].options, "vers=4.1,addr=10.0.0.7,hard");
        assert_eq!(one[0].flags, MsFlags::MS_RDONLY | MsFlags::MS_NOATIME);
        for choice in ["lock", "nolock"] {
            let all = mounts_for(&["vers=3", choice]);
            assert_eq!(all.len(), 1);
            assert_eq!(all[0].options, format!("vers=3,addr=10.0.0.7,{choice}"));
        }
    }

    #[test]
    fn a_mount_uses_local_locks_if_its_export_is_already_mounted_with_nolock() {
        for (mounted, options, expected) in [
            ("files:/data rw,nolock", "vers=3", true),
            ("files:/data rw", "vers=3", false),
            ("files:/other rw,nolock", "vers=3", false),
            ("files:/data rw,nolock", "vers=3,nosharecache", false),
        ] {
            let line = format!("1 0 0:9 / /m rw - nfs {mounted}");
            let mounts = [MountEntry::parse(line.as_bytes()).unwrap()];
            let file_system = FileSystem {
                kind: "nfs",
                source: "files:/data/".into(),
                flags: MsFlags::empty(),
                options: options.into(),
            };
            assert_eq!(
                shares_local_locks(&file_system, &mounts),
                expected,
                "{line}"
            );
        }
    }
}
