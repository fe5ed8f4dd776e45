//! `caravel uninstall`: removes Caravel from this machine, and keeps every file that Caravel did
//! not create. The command prompts before it deletes data, and keeps the data of local volumes
//! unless `--delete-volumes` is set.
//!
//! The module `owned` lists the files that Caravel creates, as name patterns below its directories.
//!
//! Processes that could restart others are stopped first. The command is idempotent, and resumes an
//! interrupted run. The test clusters of `caravel lab` are not affected, because their processes
//! run in other network namespaces.

use crate::cli::{Cli, Command, MachineRole, UninstallArgs};
use crate::commands::machine::install::{COPIED_MARKER, PROGRAM, UNIT_DIRECTORY};
use crate::commands::machine::processes::daemons;
use anyhow::Context as _;
use caravel_bootstrap::joining;
use caravel_lab::{cgroups, mounts};
use caravel_runtime::state::Process;
use clap::{CommandFactory as _, Parser as _};
use owned::FilePattern;
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

mod owned;
mod volumes;

const DATA: &str = "/var/lib/caravel";
const RUN: &str = "/run/caravel";
const KUBELET: &str = "/var/lib/kubelet";
const POD_LOGS: &str = "/var/log/pods";
const DEFAULT_CGROUP: &str = "/caravel";
const LOG_LINKS: &str = "/var/log/containers";
/// How long a process gets to exit. A server first transfers its leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node gets to terminate its pods. It normally exits within its `shutdown-grace-period`.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The configuration keys that locate the installation. An error in any other key does not prevent
/// uninstalling.
const KEYS: [&str; 8] = [
    "bridge",
    "cgroup-parent",
    "cni-bin-dir",
    "cni-conf-dir",
    "cni-timeout",
    "etc-dir",
    "node-data-dir",
    "server-data-dir",
];

/// The installation's paths on this machine, from its configuration.
struct InstallPaths {
    node_data_dir: PathBuf,
    pods_cgroup: String,
    /// The cgroup of the node's helper processes, such as the DNS server.
    helpers_cgroup: String,
    /// The cgroup of the fencing enforcers: processes that stop pods when the node's Lease expires.
    enforcers_cgroup: String,
    /// The cgroup of the processes that mount shared volumes.
    volume_clients_cgroup: String,
    bridge: String,
    cni: caravel_cni::Settings,
    server_data_dir: PathBuf,
    etc: PathBuf,
}

impl InstallPaths {
    fn read(config: &Path) -> anyhow::Result<Self> {
        let words = crate::config_file::up_command_line(&KEYS, config, &Cli::command())?;
        let Command::Up(args) = Cli::try_parse_from(words)?.command else {
            anyhow::bail!("cannot parse the settings of `caravel up`");
        };
        Ok(Self {
            node_data_dir: args.node.node_data_dir,
            pods_cgroup: format!("{}/kubepods", args.node.cgroup_parent.trim_end_matches('/')),
            helpers_cgroup: caravel_bootstrap::resident::confinement::cgroup(
                &args.node.cgroup_parent,
            ),
            enforcers_cgroup: caravel_fencing::enforcer::cgroup(&args.node.cgroup_parent),
            volume_clients_cgroup: caravel_volumes::shared::cgroup(&args.node.cgroup_parent),
            bridge: args.node.bridge,
            cni: args.node.cni.plugins(),
            server_data_dir: args.server.server_data_dir,
            etc: args.server.etc_dir,
        })
    }

    /// The node's files: images, containers, and pods' directories and logs. The data of volumes is
    /// not included.
    fn node_files(&self) -> Vec<FilePattern> {
        let mut all = owned::below(KUBELET, owned::KUBELET);
        all.extend(owned::below(POD_LOGS, owned::POD_LOGS));
        // Another kubelet on this machine would name its pod directories the same way, so only the
        // pods that Caravel recorded may match. The node's directory `pods` records every pod.
        // `network` and `sandboxes` cover the pods that release 0.2.0 started.
        for files in &mut all {
            files.pod_records = vec![
                self.node_data_dir.join("pods"),
                self.node_data_dir.join("network"),
                Path::new(RUN).join("sandboxes"),
            ];
        }
        all.extend(owned::below("/run", &["caravel"]));
        all.extend(owned::below(&self.node_data_dir, owned::NODE));
        all.extend(owned::below("/etc/caravel", owned::NODE_KEYS));
        all
    }

    fn volumes(&self) -> Vec<FilePattern> {
        owned::below(&self.node_data_dir, owned::VOLUMES)
    }

    /// The data that `args` select for deletion: the datastore, keys and the configuration unless
    /// `--keep-data` is set, and the volumes only if `--delete-volumes` is set.
    fn data(&self, args: &UninstallArgs) -> Vec<FilePattern> {
        if args.keep_data {
            return Vec::new();
        }
        let mut all = owned::below(&self.node_data_dir, owned::DELETED_VOLUMES);
        if args.delete_volumes {
            all.extend(self.volumes());
        }
        all.extend(owned::below(&self.server_data_dir, owned::SERVER));
        all.extend(owned::below(&self.etc, owned::ETC));
        all
    }
}

pub async fn run(args: &UninstallArgs, config: &Path) -> anyhow::Result<ExitCode> {
    Box::pin(uninstall(args, config, false)).await
}

/// Stops the pods gracefully, as a shutdown of the machine does, and then removes everything but
/// the data and the program. `caravel migrate revert` uses this.
pub async fn shut_down(config: &Path) -> anyhow::Result<()> {
    let nodes = daemons(&["node", "up"]);
    for node in &nodes {
        // SIGPWR tells the daemon that the machine is shutting down.
        node.signal(nix::libc::SIGPWR)?;
    }
    // Poll often, so that the unit is disabled before systemd restarts the daemon that has exited.
    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    while nodes.iter().any(Process::is_alive) && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let args = UninstallArgs {
        dry_run: false,
        yes: true,
        keep_data: true,
        delete_volumes: false,
    };
    Box::pin(uninstall(&args, config, true)).await.map(drop)
}

pub fn server_directory(config: &Path) -> anyhow::Result<PathBuf> {
    Ok(InstallPaths::read(config)?.server_data_dir)
}

/// Lists what will be removed, and prompts. It then removes things in this order, so that nothing
/// is still in use when it is removed:
///
/// 1. The systemd units, the daemons and the containers.
/// 2. The pods' CNI attachments, mounts, cgroups and network.
/// 3. The files, the binary, and the directories that are left empty.
///
/// `is_revert` is set by `shut_down`. Containers then get time to exit, and the binary is kept.
async fn uninstall(
    args: &UninstallArgs,
    config: &Path,
    is_revert: bool,
) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "uninstalling needs root privileges: run it as root"
    );
    let install_paths = InstallPaths::read(config)?;
    let (mut to_remove, data) = (install_paths.node_files(), install_paths.data(args));
    let loses_data = data.iter().any(|files| !files.paths().is_empty());
    to_remove.extend(data);
    print_removals(&to_remove);
    let heading = if args.delete_volumes {
        "It deletes the volumes of these claims permanently:"
    } else if args.keep_data {
        "It keeps the volumes of these claims:"
    } else {
        "Without --delete-volumes, it keeps the volumes of these claims:"
    };
    volumes::print(heading, &install_paths.volumes());
    if args.dry_run {
        println!("(nothing was done)");
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes && !confirmed(loses_data)? {
        println!("nothing was done");
        return Ok(ExitCode::FAILURE);
    }
    // The marker shows that `caravel install`, and not the user, has copied the binary.
    let is_binary_copied = config.with_file_name(COPIED_MARKER).exists();
    let had_own_units = stop_units()?;
    stop_processes(&install_paths, is_revert)?;
    remove_cni(&install_paths).await;
    // List the paths again: the daemon may have created more while the prompt was open.
    let paths: Vec<PathBuf> = to_remove.iter().flat_map(FilePattern::paths).collect();
    for pod_dir in paths.iter().filter(|path| path.starts_with(KUBELET)) {
        caravel_volumes::release_devices(pod_dir, &caravel_volumes::KernelMounter)?;
    }
    unmount_below(&paths)?;
    remove_cgroups(&install_paths)?;
    // Remove the bridge, the routes and the nftables rules.
    caravel_network::leave(
        &install_paths.bridge,
        dns_address(&install_paths.node_data_dir),
    )
    .await?;
    for path in &paths {
        remove(path)?;
    }
    remove_dangling_log_links()?;
    if !is_revert && (had_own_units || is_binary_copied) {
        remove(Path::new(PROGRAM))?;
        remove(&config.with_file_name(COPIED_MARKER))?;
    }
    caravel_upgrade::installer::remove_uploads(Path::new(PROGRAM))?;
    remove_leftovers(&install_paths, &to_remove);
    print_kept(&to_remove);
    println!("Caravel was removed from this machine");
    Ok(ExitCode::SUCCESS)
}

fn print_removals(to_remove: &[FilePattern]) {
    println!("This stops Caravel and all its containers on this machine, and removes:");
    for files in to_remove {
        match files.paths().as_slice() {
            [] => {}
            [path] => println!("    {}", path.display()),
            all => println!(
                "    {} ({})",
                files.root.join(files.pattern).display(),
                all.len()
            ),
        }
    }
}

/// Stops the daemons first, and then the containers and their shims.
fn stop_processes(install_paths: &InstallPaths, is_revert: bool) -> anyhow::Result<()> {
    terminate(&daemons(&["server", "node", "up"]), STOP_TIMEOUT)?;
    terminate(
        &daemons(&["dns", "ingress", "balancer", "wireguard"]),
        Duration::from_secs(2),
    )?;
    // A fencing enforcer gets time to exit cleanly. SIGKILL would leave its hardware watchdog
    // armed, which would then reset the machine.
    terminate(
        &daemons(&[caravel_fencing::enforcer::COMMAND]),
        STOP_TIMEOUT,
    )?;
    if is_revert {
        // If the daemon had crashed, its containers are still running, so they get SIGTERM here.
        // Any that remain are killed below.
        let pids = cgroups::processes(&install_paths.pods_cgroup).into_iter();
        let left = Vec::from_iter(pids.filter_map(Process::of));
        _ = terminate(&left, STOP_TIMEOUT);
    }
    cgroups::kill_all(&install_paths.pods_cgroup, STOP_TIMEOUT)?;
    terminate(&shims(), Duration::from_secs(2))
}

/// Detaches the pods from their CNI networks, and removes the built-in plugin.
async fn remove_cni(install_paths: &InstallPaths) {
    let records = install_paths.node_data_dir.join(caravel_cni::DIRECTORY);
    for error in caravel_cni::Attachments::open(install_paths.cni.clone(), records)
        .delete_all()
        .await
    {
        println!("a CNI plugin may keep a pod's address: {error}");
    }
    caravel_cni::builtin::uninstall(&install_paths.cni);
}

fn unmount_below(paths: &[PathBuf]) -> anyhow::Result<()> {
    // Only mounts strictly below a removed path are detached. A user's disk that is mounted at that
    // path, or next to it, stays mounted.
    let inside = |point: &Path| {
        paths
            .iter()
            .any(|path| point.starts_with(path) && point != path)
    };
    // The closure selects the mounts to keep.
    mounts::detach_below_but(Path::new("/"), |point| !inside(point))?;
    Ok(())
}

fn remove_cgroups(install_paths: &InstallPaths) -> anyhow::Result<()> {
    cgroups::remove(&install_paths.pods_cgroup)?;
    cgroups::remove(&install_paths.helpers_cgroup)?;
    cgroups::remove(&install_paths.enforcers_cgroup)?;
    // The client process of a shared volume may still be flushing its writes, so it is not killed.
    if cgroups::remove(&install_paths.volume_clients_cgroup).is_err() {
        println!("a client of a shared volume still waits for its servers");
    }
    // The parent cgroup is removed only if it is the default one, and only if it is empty.
    if install_paths.pods_cgroup.strip_suffix("/kubepods") == Some(DEFAULT_CGROUP) {
        for directory in caravel_runtime::cgroup::Hierarchy::detect().directories(DEFAULT_CGROUP) {
            let _ = fs::remove_dir(directory);
        }
    }
    Ok(())
}

/// Removes the plugin sockets, and the directories that are now empty. Failures are ignored.
fn remove_leftovers(install_paths: &InstallPaths, to_remove: &[FilePattern]) {
    let _ = fs::remove_dir(install_paths.etc.join("static-pods"));
    for name in caravel_agent::PLUGIN_SOCKETS {
        let _ = fs::remove_file(Path::new(KUBELET).join(name));
    }
    for name in caravel_agent::PLUGIN_DIRECTORIES {
        let _ = fs::remove_dir(Path::new(KUBELET).join(name));
    }
    for files in to_remove {
        files.remove_empty_directories();
    }
    for if_empty in [DATA, LOG_LINKS] {
        let _ = fs::remove_dir(if_empty);
    }
}

/// Names the directories that still contain files which Caravel did not create.
fn print_kept(to_remove: &[FilePattern]) {
    let roots = to_remove.iter().map(|files| files.root.as_path());
    let has_files = |root: &&Path| fs::read_dir(root).is_ok_and(|mut all| all.next().is_some());
    let left = roots
        .filter(|root| *root != Path::new("/run"))
        .filter(has_files);
    for root in left.collect::<BTreeSet<_>>() {
        println!("kept the other files in {}", root.display());
    }
}

/// Prompts the user, and returns whether they agreed. With `loses_data`, it first warns that data
/// will be deleted.
pub fn confirmed(loses_data: bool) -> anyhow::Result<bool> {
    anyhow::ensure!(
        std::io::stdin().is_terminal(),
        "cannot ask for confirmation without a terminal: pass --yes"
    );
    if loses_data {
        print!("The cluster's data on this machine will be deleted permanently. ");
    }
    print!("Continue? [y/N] ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Disables the units, removes those that `caravel install` wrote, and returns whether it removed
/// any. Units from a package are left to the package manager.
fn stop_units() -> anyhow::Result<bool> {
    let mount_namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    // A simulated host of `caravel lab` has another mount namespace than PID 1. There, systemctl
    // would act on the real machine.
    if !Path::new("/run/systemd/system").is_dir() || mount_namespace("1") != mount_namespace("self")
    {
        return Ok(false);
    }
    let mut has_removed_unit = false;
    let systemctl = |words: &[&str]| {
        let output = std::process::Command::new("systemctl").args(words).output();
        output.context("run systemctl")
    };
    for role in [MachineRole::Server, MachineRole::Node, MachineRole::Up] {
        // The exit status is ignored, because this fails for a unit that was never installed.
        systemctl(&["disable", "--now", role.unit()])?;
        match fs::remove_file(Path::new(UNIT_DIRECTORY).join(role.unit())) {
            Ok(()) => has_removed_unit = true,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).context("remove the unit"),
        }
    }
    systemctl(&["daemon-reload"])?;
    Ok(has_removed_unit)
}

/// Returns the running shims of containers and pod sandboxes, from the runtime's records.
fn shims() -> Vec<Process> {
    let dirs = ["containers", "sandboxes"].map(|kind| Path::new(RUN).join(kind));
    let entries = dirs
        .iter()
        .filter_map(|dir| fs::read_dir(dir).ok())
        .flatten();
    entries
        .flatten()
        .filter_map(|entry| fs::read(entry.path().join("shim.json")).ok())
        .filter_map(|bytes| serde_json::from_slice::<Process>(&bytes).ok())
        .filter(Process::is_alive)
        .collect()
}

/// Sends SIGTERM, and then SIGKILL to the processes that are still running after `timeout`.
fn terminate(processes: &[Process], timeout: Duration) -> anyhow::Result<()> {
    for process in processes {
        process.signal(nix::libc::SIGTERM)?;
    }
    let deadline = Instant::now() + timeout;
    while processes.iter().any(Process::is_alive) {
        if Instant::now() >= deadline {
            for process in processes {
                process.signal(nix::libc::SIGKILL)?;
            }
            let kill_deadline = Instant::now() + Duration::from_secs(5);
            while processes.iter().any(Process::is_alive) {
                anyhow::ensure!(Instant::now() < kill_deadline, "a process did not exit");
                std::thread::sleep(Duration::from_millis(20));
            }
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn dns_address(node: &Path) -> Option<IpAddr> {
    let identity = fs::read(joining::identity_file(node)).ok()?;
    let identity: serde_json::Value = serde_json::from_slice(&identity).ok()?;
    identity["dns_ip"].as_str()?.parse().ok()
}

/// Removes the links in `/var/log/containers` that point to deleted pod logs.
fn remove_dangling_log_links() -> anyhow::Result<()> {
    for entry in fs::read_dir(LOG_LINKS).into_iter().flatten().flatten() {
        if fs::read_link(entry.path()).is_ok_and(|to| to.starts_with(POD_LOGS) && !to.exists()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn remove(path: &Path) -> anyhow::Result<()> {
    let is_directory = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    let removed = if is_directory {
        let emptied = fs::File::open(path).and_then(caravel_tree::empty);
        emptied.and_then(|()| fs::remove_dir(path))
    } else {
        fs::remove_file(path)
    };
    match removed {
        // A mount point is emptied, but cannot be removed.
        Err(error) if error.raw_os_error() == Some(nix::libc::EBUSY) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_deleted_only_with_their_flag() {
        let root = tempfile::tempdir().unwrap();
        let name = "pvc-5d0c2c3e-7a55-4b3a-9a0e-1c2d3e4f5a6b_shop_data";
        fs::create_dir_all(root.path().join("volumes").join(name)).unwrap();
        let config = root.path().join("config.yaml");
        let keys = ["node-data-dir", "server-data-dir", "etc-dir"];
        let lines = keys.map(|key| format!("{key}: {}\n", root.path().display()));
        fs::write(&config, lines.concat()).unwrap();
        let install_paths = InstallPaths::read(&config).unwrap();
        for (keep_data, delete_volumes) in [(false, false), (true, false), (false, true)] {
            let args = UninstallArgs {
                dry_run: false,
                yes: true,
                keep_data,
                delete_volumes,
            };
            let data = install_paths.data(&args);
            let mut deleted = data.iter().flat_map(FilePattern::paths);
            assert_eq!(deleted.any(|path| path.ends_with(name)), delete_volumes);
        }
    }

    #[test]
    fn configuration_errors_are_ignored_except_in_the_keys_for_paths() {
        // Columns: the configuration file, and the node's data directory or the end of the error.
        for (text, expected) in [
            (
                "max_pods: 1\r\nmtu: abc\r\nnode-data-dir: /srv/a b\r\n",
                "/srv/a b",
            ),
            (
                "junk: 1\n\nnode-data-dir: [/a, /b]",
                ":3: node-data-dir must be a single value, not a list",
            ),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, text).unwrap();
            let found = match InstallPaths::read(file.path()) {
                Ok(paths) => paths.node_data_dir.display().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(found.ends_with(expected), "{found}");
        }
    }
}
