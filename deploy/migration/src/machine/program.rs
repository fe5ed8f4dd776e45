//! Runs external programs during a migration. When migrating from k3s, the programs that k3s
//! bundles are added to the `PATH`.

use crate::installation::{Distribution, Installation};
use anyhow::{Context as _, Result, ensure};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// The timeout for any program. It must allow for the slowest one, the export of a large image.
const TIMEOUT: Duration = Duration::from_secs(1800);

pub(super) fn command(installation: &Installation, program: &str) -> Command {
    let mut command = Command::new(program);
    if installation.distribution == Distribution::K3s {
        // Use the same order as k3s: first k3s's `bin` directory, which has containerd, then the
        // system's `PATH`, and last k3s's `aux` directory, which has iptables.
        let bundled = installation.root.join("data/current/bin");
        let mut path = OsString::from(&bundled);
        path.push(":");
        path.push(
            std::env::var_os("PATH").unwrap_or_else(|| "/usr/sbin:/usr/bin:/sbin:/bin".into()),
        );
        path.push(":");
        path.push(bundled.join("aux"));
        command.env("PATH", path);
    }
    command.kill_on_drop(true);
    command
}

/// Runs the command line `words` with `input` on its stdin, and returns its stdout.
pub(super) async fn run(
    installation: &Installation,
    words: &[&str],
    input: &str,
) -> Result<String> {
    let (program, arguments) = words.split_first().context("no program is named")?;
    let work = async {
        let mut child = command(installation, program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // The write fails if the program exits early. The program's stderr then explains why.
            _ = stdin.write_all(input.as_bytes()).await;
        }
        let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await??;
        ensure!(
            output.status.success(),
            "{} ({})",
            String::from_utf8_lossy(&output.stderr).trim(),
            output.status
        );
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    Box::pin(work)
        .await
        .with_context(|| format!("run `{}`", words.join(" ")))
}

pub(super) fn is_missing(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<std::io::Error>();
    cause.is_some_and(|cause| cause.kind() == ErrorKind::NotFound)
}
