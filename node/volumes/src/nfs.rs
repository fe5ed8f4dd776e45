//! NFS, mounted by the kernel alone: no helper program is needed on the machine.
//!
//! The server is pinged first, because a mount that waits for it cannot be cancelled. Without a version in the options the newest is
//! taken that the server has, as `mount.nfs` does. A path that is already mounted is not touched: its server may be down.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::libc::{EINVAL, ENODEV, ENOENT, EOPNOTSUPP, EPERM, EPROTONOSUPPORT};
use nix::mount::MsFlags;

use crate::deadline::Operation;
use crate::error::{Cause, io as failed};
use crate::mount_options;
use crate::mounter::{FileSystem, Mounter};

const PORT: u16 = 2049;
const ANSWERS_WITHIN: Duration = Duration::from_secs(8);
/// Newest first.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];
/// An RPC call of NFS's NULL procedure (RFC 5531): record mark, ID, CALL, RPC 2, program, version 4, procedure 0, no credentials.
/// A server without version 4 replies too, with a refusal.
const PING: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];

/// Creates `target` and mounts the export there.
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
    let (source, options, own) = (source.clone(), options.to_vec(), target.to_owned());
    let work = move |it: &dyn Mounter| mount_blocking(source, &options, &own, it);
    mounter.with_deadline(Operation::MountNfs, target, Box::new(work))
}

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

fn negotiate(
    source: &NFSVolumeSource,
    options: &[String],
    target: &Path,
    mounter: &dyn Mounter,
) -> io::Result<()> {
    let server = reach(&source.server, port(options))?;
    let (mut refusal, mut last) = (None, io::Error::from(io::ErrorKind::Unsupported));
    for what in attempts(source, options, server) {
        let Err(error) = mounter.file_system(&what, target) else {
            return Ok(());
        };
        match error.raw_os_error() {
            Some(ENODEV) => return Err(error),
            Some(EPROTONOSUPPORT | EINVAL | EOPNOTSUPP) => last = error,
            // The path may be exported for version 3 only.
            Some(ENOENT | EPERM) => refusal = refusal.or(Some(error)),
            _ => {
                last = error;
                break;
            }
        }
    }
    let error = refusal.unwrap_or(last);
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
    let port = |option: &&str| option.strip_prefix("port=")?.parse().ok();
    let given = options.iter().find_map(port);
    given.filter(|port| *port != 0).unwrap_or(PORT)
}

/// The first of the server's addresses that answers.
fn reach(server: &str, port: u16) -> io::Result<SocketAddr> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in (server.trim_matches(['[', ']']), port).to_socket_addrs()? {
        last = match ping(address) {
            Ok(()) => return Ok(address),
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no response from {address} within {ANSWERS_WITHIN:?}"),
                ),
                _ => error,
            },
        };
    }
    Err(last)
}

fn ping(address: SocketAddr) -> io::Result<()> {
    let mut stream = caravel_host::net::connect_blocking(address, ANSWERS_WITHIN)?;
    stream.set_read_timeout(Some(ANSWERS_WITHIN))?;
    stream.write_all(PING.map(u32::to_be_bytes).as_flattened())?;
    // The record mark, the call's ID, and REPLY.
    let mut reply = [0; 12];
    match stream.read_exact(&mut reply) {
        Ok(()) if reply[4..] == [0, 0, 0, 1, 0, 0, 0, 1] => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Err(io::Error::other(format!("{address} is not an NFS server"))),
    }
}

/// What to try, in this order.
fn attempts(source: &NFSVolumeSource, options: &[String], server: SocketAddr) -> Vec<FileSystem> {
    let (mut flags, mut rest) = mount_options::split(options);
    let mut version = None;
    rest.retain(|option| {
        let wanted = option.strip_prefix("vers=");
        let wanted = wanted.or_else(|| option.strip_prefix("nfsvers="));
        version = wanted.or(version);
        wanted.is_none()
    });
    if source.read_only == Some(true) {
        flags |= MsFlags::MS_RDONLY;
    }
    let versions = match version {
        None => VERSIONS.to_vec(),
        // The kernel takes a bare 4 for 4.0; `mount.nfs` negotiates the minor version.
        Some("4") if !rest.iter().any(|it| it.starts_with("minorversion=")) => {
            VERSIONS[..3].to_vec()
        }
        Some(version) => vec![version],
    };
    let host = match source.server.parse() {
        Ok(std::net::IpAddr::V6(address)) => format!("[{address}]"),
        _ => source.server.clone(),
    };
    let attempt = |version: &str| {
        let mut all = vec![format!("vers={version}"), format!("addr={}", server.ip())];
        all.extend(rest.iter().map(|option| (*option).to_owned()));
        // Locks over the network would need another daemon on this machine.
        if version.starts_with('3') && !rest.iter().any(|option| option.ends_with("lock")) {
            all.push("nolock".to_owned());
        }
        FileSystem {
            kind: "nfs",
            source: format!("{host}:{}", source.path),
            flags,
            options: all.join(","),
        }
    };
    versions.into_iter().map(attempt).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_the_kernels() {
        let source = NFSVolumeSource {
            server: "files".into(),
            path: "/data".into(),
            read_only: Some(true),
        };
        let server = "10.0.0.7:2049".parse().unwrap();
        let of = |options: &[&str]| {
            let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
            attempts(&source, &options, server)
        };
        let all = of(&[]);
        let options: Vec<&str> = all.iter().map(|what| what.options.as_str()).collect();
        assert_eq!(
            options,
            [
                "vers=4.2,addr=10.0.0.7",
                "vers=4.1,addr=10.0.0.7",
                "vers=4.0,addr=10.0.0.7",
                "vers=3,addr=10.0.0.7,nolock"
            ]
        );
        assert_eq!(all[0].source, "files:/data");
        assert_eq!(all[0].flags, MsFlags::MS_RDONLY);
        assert_eq!(of(&["nfsvers=4", "retry=2"]), all[..3]);
        let one = of(&["nfsvers=4.1,hard", "noatime", "bg"]);
        assert_eq!(one.len(), 1);
        assert_eq!(one[0].options, "vers=4.1,addr=10.0.0.7,hard");
        assert_eq!(one[0].flags, MsFlags::MS_RDONLY | MsFlags::MS_NOATIME);
    }
}
