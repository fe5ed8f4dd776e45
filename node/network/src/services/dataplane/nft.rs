//! Applies rules to the kernel by running `nft`, with one transaction per call.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use caravel_net::Family;
use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::nftables::syntax::Syntax as _;
use crate::services::{Firewall, FirewallError, RuleDiff};

/// The base time limit of one run of `nft`. It grows with the script, so that a slow machine can
/// still replace a whole table.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_PER_MEBIBYTE: Duration = Duration::from_secs(10);
const MAX_OUTPUT: usize = 1 << 20;

/// The nftables tables of the calling thread's network namespace.
#[derive(Debug, Default)]
pub struct Nft;

impl Firewall for Nft {
    fn apply(&mut self, change: &RuleDiff) -> Result<(), FirewallError> {
        if change.is_empty() {
            return Ok(());
        }
        // Tell this process's netlink monitors that this process itself causes the coming
        // notifications.
        let _own_transaction = crate::kernel::monitor::OwnTransaction::begin();
        nft(&["-f", "-"], &change.script).map(drop)
    }

    /// Deletes the conntrack entries of UDP flows whose endpoints are no longer usable.
    fn delete_stale_udp_flows(
        &mut self,
        routes: &crate::services::UdpRoutes,
    ) -> std::io::Result<()> {
        super::conntrack::udp::reconcile(routes)
    }

    /// Whether Caravel's table exists for this IP family.
    fn has_table(&mut self, family: Family) -> Result<bool, FirewallError> {
        // List only the tables: to list anything in a table, nft would read every element of its
        // maps.
        let listed = nft(&["list", "tables"], "")?;
        let wanted = format!("table {} caravel", family.ip());
        Ok(String::from_utf8_lossy(&listed)
            .lines()
            .any(|line| line == wanted))
    }
}

fn nft(arguments: &[&str], script: &str) -> Result<Vec<u8>, FirewallError> {
    let mebibytes = u32::try_from(script.len() >> 20).unwrap_or(u32::MAX);
    let mut command = Command::new("nft");
    command.args(arguments);
    let limit = BASE_TIMEOUT + TIMEOUT_PER_MEBIBYTE * mebibytes;
    let (status, output) = run(command, script, limit)?;
    if !status.success() {
        return Err(FirewallError::Refused(first_lines(&output)));
    }
    Ok(output)
}

/// Runs the command, and returns its status and its combined stdout and stderr. Kills it after
/// `limit`.
fn run(
    mut command: Command,
    input: &str,
    limit: Duration,
) -> Result<(ExitStatus, Vec<u8>), FirewallError> {
    let (mut reader, writer) = std::io::pipe()?;
    command
        .stdin(prefilled_stdin(input)?)
        .stdout(Stdio::from(writer.try_clone()?))
        .stderr(Stdio::from(writer));
    let mut child = command.spawn()?;
    // The command holds the pipe's write end, which would prevent EOF.
    drop(command);
    let deadline = Instant::now() + limit;
    let (mut output, mut buffer) = (Vec::new(), [0; 4096]);
    let error = loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break FirewallError::TimedOut(limit.as_secs());
        }
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let read = match poll(
            &mut [PollFd::new(reader.as_fd(), PollFlags::POLLIN)],
            timeout,
        ) {
            // The poll has timed out.
            Ok(0) => continue,
            Ok(_) => reader.read(&mut buffer),
            Err(errno) => Err(errno.into()),
        };
        match read {
            // The command has closed its output.
            Ok(0) => return Ok((child.wait()?, output)),
            Ok(length) if output.len() < MAX_OUTPUT => output.extend(&buffer[..length]),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => break error.into(),
        }
    };
    child.kill()?;
    child.wait()?;
    Err(error)
}

/// Returns a stdin that already holds all of `input`, so that no write can block. It also means
/// that nft never reads half a script if the daemon is killed.
///
/// A pipe is preferred. SELinux lets nft inherit a pipe, but it replaces an inherited memfd with
/// `/dev/null`, and nft then succeeds without applying anything. A memfd is used only if the pipe
/// cannot be made large enough, which can happen for a script above 1 MiB.
fn prefilled_stdin(input: &str) -> std::io::Result<Stdio> {
    let (reader, mut writer) = std::io::pipe()?;
    let size = i32::try_from(input.len().max(1));
    if size.is_ok_and(|size| fcntl(&writer, FcntlArg::F_SETPIPE_SZ(size)).is_ok()) {
        writer.write_all(input.as_bytes())?;
        return Ok(reader.into());
    }
    let mut memory = File::from(memfd_create(c"nft", MFdFlags::MFD_CLOEXEC)?);
    memory.write_all(input.as_bytes())?;
    memory.rewind()?;
    Ok(memory.into())
}

/// Returns only the start of nft's error output, because the full output can quote the whole
/// script.
fn first_lines(stderr: &[u8]) -> String {
    String::from_utf8_lossy(stderr)
        .lines()
        .take(4)
        .map(|line| format!("{line:.300}"))
        .collect::<Vec<_>>()
        .join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_of_any_size_arrives_whole() {
        for size in [0, 1, 4096, 65_536, 65_537, 1 << 20, (3 << 20) + 1] {
            let mut count = Command::new("wc");
            count.arg("-c");
            let (_, output) = run(count, &"x".repeat(size), BASE_TIMEOUT).unwrap();
            assert_eq!(output, format!("{size}\n").as_bytes());
        }
    }

    #[test]
    fn the_streams_are_pipes_as_selinux_requires() {
        let mut check = Command::new("sh");
        check.args(["-c", "test -p /dev/stdin && test -p /dev/stdout"]);
        assert!(run(check, "script", BASE_TIMEOUT).unwrap().0.success());
    }

    #[test]
    fn a_firewall_command_is_killed_when_it_times_out() {
        let (status, output) = run(Command::new("cat"), "script", BASE_TIMEOUT).unwrap();
        assert!(status.success() && output == b"script");
        let mut endless = Command::new("tail");
        endless.args(["-f", "/dev/null"]);
        let result = run(endless, "", Duration::from_millis(1));
        assert!(matches!(result, Err(FirewallError::TimedOut(_))));
    }
}
