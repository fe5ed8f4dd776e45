//! Controls the *lab* under test. A lab is a cluster on one machine, in which each host is a set of
//! Linux namespaces. This module uses the `caravel` commands that an operator would use, and the
//! files in the lab's directory.

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The path of the clock file inside a host. The file holds the offset of the server's clock, in
/// seconds.
const CLOCK: &str = "/etc/caravel/clock";
/// How many lines at the end of a log are searched for a repair.
const REPAIR_SEARCH_LINES: usize = 60;

pub struct Lab {
    pub program: PathBuf,
    pub dir: PathBuf,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Host {
    pub name: String,
    pub role: String,
    pub address: String,
    pub running: bool,
    pub paused: bool,
    pub leader: bool,
}

/// A network link that is cut.
#[derive(Clone, Debug, Deserialize)]
pub struct Cut {
    /// The number of packets that were dropped on this link.
    pub dropped: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    pub hosts: Vec<Host>,
    pub cuts: Vec<Cut>,
}

impl Status {
    pub fn servers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.role == "server")
    }

    pub fn leader(&self) -> Option<&str> {
        self.servers()
            .find(|host| host.leader)
            .map(|host| host.name.as_str())
    }
}

impl Lab {
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig.yaml")
    }

    /// Prepares a `caravel` command. The servers that it starts read their host's clock file.
    fn caravel_command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command
            .env_remove("KUBECONFIG")
            .env("CARAVEL_TEST_CLOCK", CLOCK)
            .kill_on_drop(true);
        command
    }

    /// Prepares `caravel lab VERB --dir DIR ARGS...`. The first of `args` is the verb.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.caravel_command();
        let (verb, rest) = args.split_first().unwrap_or((&"status", &[]));
        command
            .args(["lab", verb, "--dir"])
            .arg(&self.dir)
            .args(rest);
        command
    }

    /// Runs a script on a host.
    pub async fn sh(&self, host: &str, script: &str) -> anyhow::Result<()> {
        self.exec(host, &["bash", "-c", script]).await.map(drop)
    }

    /// Runs a command on a host, and returns its output.
    pub async fn exec(&self, host: &str, words: &[&str]) -> anyhow::Result<String> {
        let command_line = words.join(" ");
        let mut command = self.command(&[&["exec", host, "--"], words].concat());
        let out = tokio::time::timeout(COMMAND_TIMEOUT, command.output())
            .await
            .with_context(|| format!("on {host} this timed out: {command_line}"))??;
        anyhow::ensure!(
            out.status.success(),
            "on {host}: {command_line}: {}",
            String::from_utf8_lossy(&out.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// Sends SIGKILL to a host's daemon directly. On a busy machine, starting `caravel lab kill`
    /// takes longer than an election, which would spoil the timing of a test.
    pub fn kill(&self, host: &str) -> anyhow::Result<()> {
        let pid_file = std::fs::read_to_string(self.dir.join("pids").join(host))?;
        let (pid, start_time) = pid_file.trim().split_once(' ').context("read a process")?;
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The start time in the PID file shows that the ID has not been reused by another process.
        anyhow::ensure!(
            stat.contains(&format!(" {start_time} ")),
            "{host} does not run"
        );
        kill(Pid::from_raw(pid.parse()?), Signal::SIGKILL).with_context(|| format!("kill {host}"))
    }

    /// The path of a host's clock file, as seen from outside the host.
    pub fn clock(&self, host: &str) -> PathBuf {
        self.dir.join("hosts").join(host).join("etc/clock")
    }

    /// A server's datastore directory, as seen from outside the host. A file system that a test
    /// mounts over the directory inside the host is not visible at this path.
    pub fn store(&self, host: &str) -> PathBuf {
        self.dir.join("hosts").join(host).join("lib/server/db")
    }

    pub fn wipe(&self, host: &str) -> anyhow::Result<()> {
        std::fs::remove_dir_all(self.store(host)).context("empty a server's disk")
    }

    /// Returns the log line with the result of a server's last start: either a fatal error, or "the
    /// server is up". If that start repaired something, the repair's log line is prepended.
    pub fn startup_result(&self, host: &str) -> anyhow::Result<String> {
        let log = self.read_log(host)?;
        let result = log
            .lines()
            .rfind(|line| line.contains("caravel: ") || line.contains("the server is up"))
            .unwrap_or_default();
        // A server logs its repairs before it logs that it is up. Search the last lines, back to
        // the previous shutdown.
        let repair = log
            .lines()
            .rev()
            .take(REPAIR_SEARCH_LINES)
            .take_while(|line| !line.contains("received a shutdown signal"))
            .find(|line| line.contains("repaired: "));
        Ok(match repair {
            Some(repair) => format!("{repair} {result}"),
            None => result.to_owned(),
        })
    }

    /// Counts the lines of a host's log that contain `what`.
    pub fn count_log_lines(&self, host: &str, what: &str) -> anyhow::Result<usize> {
        let log = self.read_log(host)?;
        Ok(log.lines().filter(|line| line.contains(what)).count())
    }

    fn read_log(&self, host: &str) -> std::io::Result<String> {
        std::fs::read_to_string(self.dir.join("logs").join(format!("{host}.log")))
    }

    async fn run_caravel(&self, args: &[&str], flags: &[(&str, &Path)]) -> anyhow::Result<String> {
        let mut command = self.caravel_command();
        command.args(args);
        for (flag, value) in flags {
            command.arg(flag).arg(value);
        }
        let out = tokio::time::timeout(COMMAND_TIMEOUT, command.output())
            .await
            .with_context(|| format!("caravel {} timed out", args.join(" ")))??;
        anyhow::ensure!(
            out.status.success(),
            "caravel {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&out.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// Runs a `caravel` command that contacts no server.
    pub async fn run_local(&self, args: &[&str]) -> anyhow::Result<String> {
        self.run_caravel(args, &[]).await
    }

    /// Runs `caravel lab VERB --dir DIR ARGS...`, and returns its output.
    pub async fn run(&self, verb: &str, args: &[&str]) -> anyhow::Result<String> {
        let dir = self.dir.to_string_lossy();
        self.run_caravel(&[&["lab", verb, "--dir", &dir], args].concat(), &[])
            .await
    }

    pub async fn status(&self) -> anyhow::Result<Status> {
        let text = self.run("status", &["--output", "json"]).await?;
        serde_json::from_str(&text).context("parse the output of `lab status`")
    }

    /// Runs a `caravel` command as the cluster's administrator, through any server that is ready.
    pub async fn admin(&self, args: &[&str]) -> anyhow::Result<String> {
        self.run_caravel(args, &[("--kubeconfig", &self.kubeconfig())])
            .await
    }

    /// Returns the output of `caravel doctor`, even if it finds problems and so exits with an
    /// error.
    pub async fn doctor(&self) -> anyhow::Result<String> {
        let mut command = self.caravel_command();
        command
            .args(["doctor", "--kubeconfig"])
            .arg(self.kubeconfig());
        let out = tokio::time::timeout(COMMAND_TIMEOUT, command.output())
            .await
            .context("the doctor timed out")??;
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// The member IDs and the names of the Raft voters.
    pub async fn voters(&self) -> anyhow::Result<Vec<(u64, String)>> {
        let text = self.admin(&["member", "list", "--output", "json"]).await?;
        let list: Value = serde_json::from_str(&text)?;
        let members = list["members"].as_array().context("no members")?.iter();
        Ok(members
            .filter(|member| member["role"] == "voter")
            .filter_map(|member| {
                Some((member["id"].as_u64()?, member["name"].as_str()?.to_owned()))
            })
            .collect())
    }

    /// Empties a server's disk and gives it a new join token, so that it joins as a new member.
    pub async fn reset_with_token(&self, host: &str) -> anyhow::Result<()> {
        let host_dir = self.dir.join("hosts").join(host);
        let token = self.admin(&["token", "create", "--role", "server"]).await?;
        let disk = host_dir.join("lib/server");
        if disk.exists() {
            std::fs::remove_dir_all(disk).context("empty the server's disk")?;
        }
        std::fs::write(host_dir.join("etc/join-token"), token).context("write the token")?;
        // The server that created the cluster has no `join` addresses in its configuration.
        let config = host_dir.join("etc/config.yaml");
        let mut text = std::fs::read_to_string(&config)?;
        if !text.contains("\njoin:") {
            text.push_str("token-file: /etc/caravel/join-token\njoin:\n");
            for server in self
                .status()
                .await?
                .servers()
                .filter(|server| server.running)
            {
                text.push_str(&format!("- https://{}:6443\n", server.address));
            }
            std::fs::write(config, text)?;
        }
        Ok(())
    }
}
