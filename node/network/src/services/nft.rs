//! The kernel's firewall, by the `nft` program (one transaction per call).

use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use caravel_net::Family;
use nix::sys::memfd::{MemFdCreateFlag, memfd_create};

use super::{Firewall, FirewallError, RuleDiff};
use crate::syntax::Syntax as _;

/// The time limit grows with the script, so that a slow machine can still replace a whole table.
const LIMIT: Duration = Duration::from_secs(30);
const LIMIT_PER_MEBIBYTE: Duration = Duration::from_secs(10);
const MAX_OUTPUT: usize = 1 << 20;

/// The tables of the namespace that the calling thread is in.
#[derive(Debug, Default)]
pub struct Nft;

impl Firewall for Nft {
    fn apply(&mut self, change: &RuleDiff) -> Result<(), FirewallError> {
        if change.is_empty() {
            return Ok(());
        }
        let _own = crate::monitor::OwnTransaction::begin();
        nft(&["-f", "-"], &change.script).map(drop)
    }

    fn forget_stale(&mut self, routes: &super::UdpRoutes) -> std::io::Result<()> {
        super::conntrack::forget_stale(routes)
    }

    fn present(&mut self, family: Family) -> Result<bool, FirewallError> {
        // To list anything in the table, nft would read every element of its maps.
        let listed = nft(&["list", "tables"], "")?;
        let wanted = format!("table {} caravel", family.ip());
        Ok(String::from_utf8_lossy(&listed)
            .lines()
            .any(|it| it == wanted))
    }
}

fn nft(arguments: &[&str], script: &str) -> Result<Vec<u8>, FirewallError> {
    let mebibytes = u32::try_from(script.len() >> 20).unwrap_or(u32::MAX);
    let mut command = Command::new("nft");
    command.args(arguments);
    match run(command, script, LIMIT + LIMIT_PER_MEBIBYTE * mebibytes)? {
        (status, output) if status.success() => Ok(output),
        (_, output) => Err(FirewallError::Refused(first_lines(&output))),
    }
}

/// Returns the status and both output streams. Kills the program at the limit.
fn run(
    mut command: Command,
    input: &str,
    limit: Duration,
) -> Result<(ExitStatus, Vec<u8>), FirewallError> {
    // Writing to a pipe could block without a limit.
    let memory = memfd_create(c"nft", MemFdCreateFlag::MFD_CLOEXEC);
    let mut stdin = File::from(memory.map_err(std::io::Error::from)?);
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let (mut reader, writer) = UnixStream::pair()?;
    let writer = OwnedFd::from(writer);
    command
        .stdin(stdin)
        .stdout(Stdio::from(writer.try_clone()?))
        .stderr(Stdio::from(writer));
    let mut child = command.spawn()?;
    // It holds the writing end.
    drop(command);
    let deadline = Instant::now() + limit;
    let (mut output, mut buffer) = (Vec::new(), [0; 4096]);
    let error = loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break FirewallError::TimedOut(limit.as_secs());
        }
        match reader
            .set_read_timeout(Some(left))
            .and_then(|()| reader.read(&mut buffer))
        {
            Ok(0) => return Ok((child.wait()?, output)),
            Ok(length) if output.len() < MAX_OUTPUT => output.extend(&buffer[..length]),
            Ok(_) => {}
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => break error.into(),
        }
    };
    child.kill()?;
    child.wait()?;
    Err(error)
}

/// Enough of nft's complaint to act on; it repeats the whole script otherwise.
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
    fn a_program_that_does_not_finish_is_killed() {
        let (status, output) = run(Command::new("cat"), "script", LIMIT).unwrap();
        assert!(status.success() && output == b"script");
        let mut endless = Command::new("tail");
        endless.args(["-f", "/dev/null"]);
        let result = run(endless, "", Duration::from_millis(1));
        assert!(matches!(result, Err(FirewallError::TimedOut(_))));
    }
}
