//! Mounts NFS with `mount(2)`, so that the node needs no `mount.nfs` helper.
//!
//! The server is pinged first, because a mount that waits for a server cannot be cancelled. If the
//! options name no version, the newest one that the server supports is negotiated, as `mount.nfs`
//! does. A path that is already mounted is not accessed, since its server may be down.
//!
//! Version 3 is mounted only if the server's file locks work ([`locks`]), or if the options say
//! where locks are kept, as `nolock` does. With local locks, two pods can hold the same lock.
//!
//! [`attempts`] lists the mounts to try, and [`negotiate`] tries them. Without mount options, the
//! order is `vers=4.2`, `vers=4.1`, `vers=4.0` and `vers=3,lock`.

mod locks;
mod rpc;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::libc::{EINVAL, ENODEV, ENOENT, EOPNOTSUPP, EPERM, EPROTONOSUPPORT};
use nix::mount::MsFlags;

use crate::deadline::Operation;
use crate::error::{Cause, io as failed};
use crate::mounts::mount_options;
use crate::mounts::mounter::{FileSystem, Mounter};
use locks::NoLocks;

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
    let mounted = reachable_address(&source.server, port(options)).and_then(|server| {
        negotiate(
            &source.path,
            &attempts(&source, options, server),
            || locks::prepare(server.ip()),
            |file_system| mounter.file_system(file_system, target),
        )
    });
    mounted.map_err(|error| match error.raw_os_error() {
        Some(ENODEV) => Cause::NoFileSystem("nfs"),
        _ => Cause::Server {
            server: source.server,
            source: error,
        },
    })
}

/// Tries each of the [`attempts`] until a mount succeeds. If the server has refused `path`, that
/// error is reported in preference to the last one.
fn negotiate(
    path: &str,
    attempts: &[Attempt],
    prepare_locks: impl Fn() -> Result<(), NoLocks>,
    mount: impl Fn(&FileSystem) -> io::Result<()>,
) -> io::Result<()> {
    let mut first_refusal = None;
    let mut last_error = None;
    let mut no_locks = None;
    for attempt in attempts {
        if attempt.needs_locks
            && let Err(why) = prepare_locks()
        {
            no_locks = Some(why);
            continue;
        }
        let Err(error) = mount(&attempt.file_system) else {
            return Ok(());
        };
        match error.raw_os_error() {
            // The kernel has no NFS client, so no version can work.
            Some(ENODEV) => return Err(error),
            // This version is not supported, so try the next one.
            Some(EPROTONOSUPPORT | EINVAL | EOPNOTSUPP) => last_error = Some(error),
            // The path may be exported for version 3 only.
            Some(ENOENT | EPERM) => first_refusal = first_refusal.or(Some(error)),
            // Another version would not help with any other error.
            _ => {
                last_error = Some(error);
                break;
            }
        }
    }
    let mut reasons = Vec::new();
    if let Some(error) = first_refusal.or(last_error) {
        reasons.push(error.to_string());
        if error.raw_os_error() == Some(EINVAL) {
            reasons.push("check mountOptions".to_owned());
        }
    }
    reasons.extend(no_locks.map(|why| why.to_string()));
    let reasons = reasons.join("; ");
    Err(io::Error::other(format!("mount {path}: {reasons}")))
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

struct Attempt {
    file_system: FileSystem,
    /// Whether this is version 3, and the options do not say where its locks are kept.
    needs_locks: bool,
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
        let needs_locks = version.starts_with('3') && !mount_options::specifies_locking(&rest);
        if needs_locks {
            kernel_options.push("lock".to_owned());
        }
        let file_system = FileSystem {
            kind: "nfs",
            source: format!("{host}:{}", source.path),
            flags,
            options: kernel_options.join(","),
        };
        in_order.push(Attempt {
            file_system,
            needs_locks,
        });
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
                "vers=3,addr=10.0.0.7,lock"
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
    fn version_3_is_mounted_without_the_servers_locks_only_on_request() {
        let source = NFSVolumeSource::default();
        let server = "10.0.0.7:2049".parse().unwrap();
        // The columns are the `mountOptions`, the state of the locks, the only options that the
        // kernel accepts, and a part of the error, if there must be one.
        for (options, locks, accepted, expected) in [
            ("", Ok(()), ",lock", None),
            ("", Ok(()), "nolock", Some("mount /data: ")),
            ("", Err(NoLocks::Statd), "vers=4.1", None),
            ("", Err(NoLocks::Statd), "vers=3", Some("rpc.statd")),
            ("vers=3", Err(NoLocks::Server), "vers=3", Some("manager")),
            ("nolock", Err(NoLocks::Statd), "vers=3", None),
        ] {
            let mount = |file_system: &FileSystem| {
                if file_system.options.contains(accepted) {
                    return Ok(());
                }
                Err(io::Error::from_raw_os_error(EPROTONOSUPPORT))
            };
            let all = attempts(&source, &[options.to_owned()], server);
            let result = negotiate("/data", &all, || locks, mount);
            match (result.err().map(|error| error.to_string()), expected) {
                (Some(text), Some(part)) => assert!(text.contains(part), "{text}"),
                (text, _) => assert_eq!(text.as_deref(), expected, "{options} {accepted}"),
            }
        }
    }
}
