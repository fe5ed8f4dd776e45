//! Runs the user's command once on this machine, to check whether the application works during a
//! chaos test. No process of the command's process group outlives the check.

use super::Node;
use anyhow::{Context as _, bail};
use caravel_lab::Layout;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::process::Stdio;
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStderr, Command};

/// Only the end of the command's standard error is kept.
const MAX_STDERR_BYTES: usize = 4096;

struct KillGroupOnDrop(Pid);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Succeeds if the command does. `layout` has the paths of the test cluster. `unaffected` is a node
/// without the injected fault, whose name and address are passed in the command's environment. The
/// caller sets the timeout.
pub(super) async fn run(
    words: &[OsString],
    layout: &Layout,
    faulty_host: &str,
    unaffected: Option<&Node>,
) -> anyhow::Result<()> {
    let (program, arguments) = words.split_first().context("no command is given")?;
    let mut child = Command::new(program)
        .args(arguments)
        .env("KUBECONFIG", layout.kubeconfig())
        .env("CARAVEL_LAB", layout.dir())
        .env("CHAOS_HOST", faulty_host)
        .env(
            "CHAOS_NODE",
            unaffected.map_or("", |node| node.name.as_str()),
        )
        .env(
            "CHAOS_NODE_IP",
            unaffected
                .map(|node| node.address.to_string())
                .unwrap_or_default(),
        )
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .with_context(|| format!("run {}", program.display()))?;
    let pid = child.id().context("the command has no ID")?;
    let group = KillGroupOnDrop(Pid::from_raw(i32::try_from(pid)?));
    let stderr = child
        .stderr
        .take()
        .context("the command has no standard error")?;
    let exit = async move {
        let status = child.wait().await;
        // Kill the rest of the process group, because a background process would keep the pipe
        // open.
        drop(group);
        status
    };
    let (status, line) = tokio::join!(exit, last_line(stderr));
    match status? {
        status if status.success() => Ok(()),
        status if line.is_empty() => bail!("{status}"),
        status => bail!("{status}: {line}"),
    }
}

async fn last_line(mut pipe: ChildStderr) -> String {
    let (mut tail, mut buffer) = (Vec::new(), vec![0; MAX_STDERR_BYTES]);
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..length]);
        tail.drain(..tail.len().saturating_sub(MAX_STDERR_BYTES));
    }
    let text = String::from_utf8_lossy(&tail);
    text.trim().lines().last().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_reports_its_status_and_last_error() {
        let layout = Layout::new("/nowhere/lab".as_ref()).unwrap();
        let node = Node {
            name: "node-2".into(),
            address: [10, 0, 0, 2].into(),
        };
        for (script, expected) in [
            ("echo noise >&2; sleep 3600 &", ""),
            ("exit 3", "exit status: 3"),
            ("seq 100000 >&2; false", "exit status: 1: 100000"),
            (
                "echo $CHAOS_HOST $CHAOS_NODE $CHAOS_NODE_IP $KUBECONFIG >&2; false",
                "exit status: 1: node-1 node-2 10.0.0.2 /nowhere/lab/kubeconfig.yaml",
            ),
        ] {
            let words = ["sh", "-c", script].map(OsString::from);
            let error = run(&words, &layout, "node-1", Some(&node)).await.err();
            assert_eq!(
                error.map(|error| error.to_string()).unwrap_or_default(),
                expected
            );
        }
    }
}
