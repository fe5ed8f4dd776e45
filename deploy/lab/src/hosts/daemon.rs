//! Configures, starts and stops the Caravel daemon of a simulated host in a lab, which is a test
//! cluster on one machine. Stopping the daemon does not affect the host's containers. A `Record`
//! lists the lab's hosts, and a `Layout` gives the paths of its files.

use crate::faults::isolation;
use crate::hosts::enter;
use crate::hosts::process::Process;
use crate::layout::Layout;
use crate::record::{Host, Record, Role};
use anyhow::Context as _;
use nix::sys::signal::Signal;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long a daemon gets to exit. In that time, a server transfers its leadership and closes its
/// store, and a node writes its last status.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The path of the join token on a host.
pub const TOKEN_FILE: &str = "/etc/caravel/join-token";

/// Returns the path of this binary, even if the file has been replaced since the process started.
pub fn program() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("find this binary's path")?;
    Ok(exe
        .to_str()
        .and_then(|e| e.strip_suffix(" (deleted)"))
        .map(PathBuf::from)
        .unwrap_or(exe))
}

/// Writes the host's `/etc/caravel/config.yaml`, which holds all of its daemon's settings.
pub fn configure(
    layout: &Layout,
    record: &Record,
    host: &Host,
    features: crate::hosts::features::Features,
    extra: &[String],
) -> anyhow::Result<()> {
    let mut lines = match host.role {
        Role::Router => return Ok(()),
        Role::Server => {
            let mut lines = vec![
                format!("name: {}", host.name),
                format!("advertise-address: {}", features.address(host)),
                "tls-san:".to_owned(),
                "- 127.0.0.1".to_owned(),
                format!("- {}", record.gateway()),
                format!("- {}", host.address),
                format!("- {}", host.name),
            ];
            let others: Vec<&Host> = record
                .servers()
                .filter(|server| server.name != host.name)
                .collect();
            // The first server creates the cluster. The others join through any server that is up.
            if record
                .servers()
                .next()
                .is_some_and(|first| first.name != host.name)
            {
                lines.push(format!("token-file: {TOKEN_FILE}"));
                lines.push("join:".to_owned());
                lines.extend(
                    others
                        .iter()
                        .map(|server| format!("- https://{}:6443", server.address)),
                );
            }
            lines
        }
        Role::Node => {
            let mut lines = vec![format!("token-file: {TOKEN_FILE}"), "server:".to_owned()];
            lines.extend(record.server_urls().iter().map(|url| format!("- {url}")));
            lines
        }
    };
    if record.runs_node(host) {
        let node = [
            format!("node-name: {}", host.name),
            format!("node-ip: {}", features.address(host)),
            format!("cgroup-parent: {}", layout.host_cgroup(&host.name)),
        ];
        lines.splice(..0, node);
    }
    lines.extend(features.lines(record, host.role));
    lines.extend(extra.iter().cloned());
    let path = layout
        .host_file(&host.name, "/etc/caravel/config.yaml")
        .context("the host's configuration")?;
    fs::write(&path, lines.join("\n") + "\n").with_context(|| format!("write {}", path.display()))
}

/// Gives a node its join token, readable by root only.
pub fn give_token(layout: &Layout, host: &str, token: &str) -> anyhow::Result<()> {
    let path = layout
        .host_file(host, TOKEN_FILE)
        .context("the token's file")?;
    fs::write(&path, "")?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    fs::write(&path, format!("{}\n", token.trim()))
        .with_context(|| format!("write {}", path.display()))
}

/// Powers the host on if it is off, and starts its daemon unless that is running.
pub fn start(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    isolation::power_on(layout, host)?;
    if running(layout, host).is_some() || host.role == Role::Router {
        return Ok(());
    }
    // This file exists only once `caravel upgrade apply` has given the host a binary of its own.
    let upgraded_binary = layout.host_program(&host.name);
    if let Some(directory) = upgraded_binary.parent() {
        fs::create_dir_all(directory)?;
    }
    let binary = if upgraded_binary.exists() {
        upgraded_binary.clone()
    } else {
        program()?
    };
    let mut command = enter::command(layout, &host.name, binary.as_os_str())?;
    // In a lab with NAT, the servers also run a node, which `caravel up` does in one process.
    let also_runs_node = host.role == Role::Server && Record::load(layout)?.has_nat();
    command.arg(if also_runs_node {
        "up"
    } else {
        host.role.command()
    });
    // Tell the daemon where an upgrade must install the new binary.
    command.env(caravel_upgrade::installer::INSTALL_PATH, upgraded_binary);
    spawn(layout, &host.name, command)
}

/// The name of the process that runs the API's load balancer and the hosts' DNS server. It runs on
/// the real machine, outside any host.
pub const BALANCER: &str = "balance";

pub fn start_balancer(layout: &Layout) -> anyhow::Result<()> {
    if Process::load(&layout.pid_file(BALANCER)).is_some() {
        return Ok(());
    }
    let mut command = enter::machine_command(layout, program()?.as_os_str())?;
    command.args(["lab", BALANCER, "--dir"]).arg(layout.dir());
    spawn(layout, BALANCER, command)
}

pub(crate) fn spawn(layout: &Layout, name: &str, mut command: Command) -> anyhow::Result<()> {
    let log = layout.log(name);
    if let Some(dir) = log.parent() {
        fs::create_dir_all(dir)?;
    }
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log)
        .with_context(|| format!("open {}", log.display()))?;
    let child = command
        .current_dir("/")
        .env_remove("KUBECONFIG")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .spawn()
        .with_context(|| format!("start {name}"))?;
    let process = Process::of(child.id() as i32)
        .with_context(|| format!("{name} exited immediately; see its log"))?;
    process.save(&layout.pid_file(name))
}

pub fn running(layout: &Layout, host: &Host) -> Option<Process> {
    Process::load(&layout.pid_file(&host.name))
}

/// Stops the daemon with SIGTERM, and with SIGKILL if it does not exit in time.
pub fn stop(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    match running(layout, host) {
        Some(process) => resume(layout, host)
            .and_then(|()| process.end(Signal::SIGTERM, EXIT_TIMEOUT))
            .or_else(|_| process.end(Signal::SIGKILL, EXIT_TIMEOUT)),
        None => Ok(()),
    }
}

pub fn kill(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    running(layout, host).map_or(Ok(()), |process| process.end(Signal::SIGKILL, EXIT_TIMEOUT))
}

/// Freezes the daemon with SIGSTOP.
pub fn pause(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let process = running(layout, host)
        .with_context(|| format!("{} is not running: there is nothing to pause", host.name))?;
    process.send(Signal::SIGSTOP)
}

/// Resumes the daemon if it is paused.
pub fn resume(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    running(layout, host).map_or(Ok(()), |process| process.send(Signal::SIGCONT))
}

/// Prints the last lines of a log, and returns a phrase that refers to them, so that the error
/// message can stay on one line.
pub fn show_tail(log: &Path) -> String {
    const SHOWN_LINES: usize = 15;
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    eprintln!(
        "{}",
        lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
    );
    format!("the lines above are the end of {}", log.display())
}
