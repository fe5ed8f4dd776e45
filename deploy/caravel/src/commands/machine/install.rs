//! `caravel install`: sets this machine up as a server, a node or both, and prints the command that
//! joins another machine to the cluster.
//!
//! The steps are planned before the first one runs, and `--dry-run` prints them. The daemon's flags
//! are appended to the configuration file as settings. Existing settings are never replaced, except
//! for the settings for joining a cluster, such as the token, if the daemon has not joined yet.
//! `install` is idempotent, and reports success only once the started daemon says it is running.

mod announce;
mod existing;
mod proxy;
pub mod settings;
mod verify;

use crate::cli::{Command, InstallArgs, MachineRole};
use crate::{config_file, daemons::preflight};
use anyhow::Context as _;
use caravel_diagnostics::check;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use verify::{Expected, Listener, StartError};

pub const PROGRAM: &str = "/usr/local/bin/caravel";
/// A marker file next to the configuration. It tells `uninstall` that `install`, not the user,
/// copied the binary.
pub const COPIED_MARKER: &str = ".program-copied";
pub const UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The directories in which a distribution's package installs systemd units.
const PACKAGED_UNITS: [&str; 2] = ["/lib/systemd/system", "/usr/lib/systemd/system"];
/// The binary that the packaged units run.
const PACKAGED_PROGRAM: &str = "/usr/bin/caravel";

impl MachineRole {
    pub fn command(self) -> &'static str {
        match self {
            MachineRole::Server => "server",
            MachineRole::Node => "node",
            MachineRole::Up => "up",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            MachineRole::Server => "caravel-server.service",
            MachineRole::Node => "caravel-node.service",
            MachineRole::Up => "caravel.service",
        }
    }

    fn unit_text(self) -> &'static str {
        match self {
            MachineRole::Server => include_str!("../../../../systemd/caravel-server.service"),
            MachineRole::Node => include_str!("../../../../systemd/caravel-node.service"),
            MachineRole::Up => include_str!("../../../../systemd/caravel.service"),
        }
    }
}

/// The facts about this machine that [`plan`] depends on.
struct MachineFacts {
    /// The path of the running binary.
    program: PathBuf,
    has_systemd: bool,
    /// Whether a package has already installed the systemd unit.
    has_packaged_unit: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum InstallAction {
    Copy {
        from: PathBuf,
        to: PathBuf,
    },
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
    },
    Run(Vec<String>),
}

impl std::fmt::Display for InstallAction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            InstallAction::Copy { from, to } => {
                write!(f, "copy {} to {}", from.display(), to.display())
            }
            InstallAction::Write { path, .. } => write!(f, "write {}", path.display()),
            InstallAction::Run(words) => write!(f, "{}", words.join(" ")),
        }
    }
}

/// Returns the `--config` flag that the daemon needs, or an empty string for the default path. The
/// quoting works for both systemd and a shell.
fn config_flag(config: &Path) -> String {
    if config == Path::new(config_file::DEFAULT) {
        return String::new();
    }
    format!(" --config '{}'", config.display())
}

/// Lists the steps of the installation. `old_text` and `new_text` are the current and the desired
/// text of the configuration file.
fn plan(
    role: MachineRole,
    machine: &MachineFacts,
    (config, old_text, new_text): (&Path, &str, &str),
) -> Vec<InstallAction> {
    let mut steps = Vec::new();
    let in_path = ["/usr/bin", "/usr/local/bin", "/usr/sbin", "/usr/local/sbin"]
        .iter()
        .any(|dir| machine.program.parent() == Some(Path::new(dir)));
    // A binary that is anywhere else, such as a download, is copied to `PROGRAM`.
    let program = if in_path {
        machine.program.clone()
    } else {
        steps.push(InstallAction::Copy {
            from: machine.program.clone(),
            to: PROGRAM.into(),
        });
        steps.push(InstallAction::Write {
            path: config.with_file_name(COPIED_MARKER),
            text: format!("{PROGRAM}\n"),
            mode: 0o644,
        });
        PROGRAM.into()
    };
    if old_text != new_text {
        steps.push(write_config(config, new_text));
    }
    if !machine.has_systemd {
        return steps;
    }
    let flag = config_flag(config);
    // A packaged unit is enough only if it runs this binary with the default configuration file.
    let is_packaged_unit_enough =
        machine.has_packaged_unit && flag.is_empty() && program == Path::new(PACKAGED_PROGRAM);
    if !is_packaged_unit_enough {
        steps.push(InstallAction::Write {
            path: Path::new(UNIT_DIRECTORY).join(role.unit()),
            text: role.unit_text().replace(
                &format!("{PROGRAM} {}", role.command()),
                &format!("{} {}{flag}", program.display(), role.command()),
            ),
            mode: 0o644,
        });
    }
    for words in [
        vec!["daemon-reload"],
        vec!["enable", role.unit()],
        vec!["restart", role.unit()],
    ] {
        let words = std::iter::once("systemctl").chain(words);
        steps.push(InstallAction::Run(words.map(str::to_owned).collect()));
    }
    steps
}

/// Returns the path of the configuration file, and the settings to save in it.
fn requested_config(role: MachineRole) -> anyhow::Result<(PathBuf, settings::Mapping)> {
    // Removing `install`, `--dry-run` and `--` from this process's arguments gives the daemon's
    // command line. `install` is searched for, because global flags may precede it.
    let mut words =
        Vec::from_iter(std::env::args_os().filter(|word| word != "--dry-run" && word != "--"));
    if let Some(position) = words.iter().position(|word| word == "install") {
        words.remove(position);
    }
    let mut given = settings::from_flags(role.command(), &words)?;
    let lookup = |name: &str| std::env::var(name).ok();
    let config = match given.get("config").and_then(|path| path.as_str()) {
        Some(path) => Some(path.to_owned()),
        None => {
            let no_flags = |_: &str| None;
            config_file::k3s_file(&lookup, &no_flags)
        }
    };
    let config = PathBuf::from(config.as_deref().unwrap_or(config_file::DEFAULT));
    given.retain(|key, _| key != "config");
    // Also save the settings from k3s's environment variables, unless a flag overrides them.
    if config_file::reads_k3s_variables(&config) {
        let variables = config_file::k3s::variables(&lookup, &|key| given.contains_key(key));
        given.extend(
            variables
                .into_iter()
                .map(|setting| (setting.key, setting.value)),
        );
    }
    anyhow::ensure!(
        !config
            .to_string_lossy()
            .contains(['\'', '\\', '%', '$', '\n']),
        "{} cannot be named in a unit: choose a path without ', \\, % and $",
        config.display()
    );
    Ok((config, given))
}

/// Installs the daemon in four phases:
///
/// 1. Compute the new text of the configuration file, and parse it as the daemon would.
/// 2. Check for conflicts with an existing installation, and check that the daemon could start.
/// 3. List the steps (`plan`) and perform them. Without systemd, the command stops here.
/// 4. Restart the daemon, and wait for its reports. If it fails, undo the change of the
///    configuration as far as the error allows.
pub async fn run(args: &InstallArgs) -> anyhow::Result<ExitCode> {
    crate::quick_build::refuse_outside_lab()?;
    // After the first daemon flag, clap puts every argument into `flags`, even `--dry-run`.
    let dry_run = args.dry_run || args.flags.iter().any(|flag| flag == "--dry-run");
    let role = args.part;
    let command = role.command();
    let (config, given) = &requested_config(role)?;
    let machine = detect_machine(role)?;
    if machine.has_systemd {
        // systemd starts the daemon in `/`, so the configuration's relative paths are checked from
        // there.
        std::env::set_current_dir("/")?;
    }
    // The configuration file goes through three texts. For example, with `--token=new`:
    //
    //   old_text    mtu: 1400, token: old   the file as it is
    //   kept_text   mtu: 1400               without the join settings that the flags replace
    //   new_text    mtu: 1400, token: new   with the flags appended
    let old_text = read_config(config)?;
    let kept_text = settings::without_stale_join_keys(&old_text, given);
    let new_text = settings::append_settings(&kept_text, given, config)?;
    // The daemon's parsed command, with the new settings.
    let daemon = settings::parse_for_start(command, &new_text, config)?;
    existing::check_cluster(&daemon, &settings::added_or_changed(&old_text, given)).await?;
    if machine.has_systemd {
        existing::check_role(role)?;
    }
    // The same command with the old settings, if that daemon has joined a cluster.
    let old_joined_daemon = settings::parse_daemon(command, &old_text, config)
        .ok()
        .filter(settings::has_joined);
    let was_running =
        old_joined_daemon.is_some() && machine.has_systemd && existing::is_installed(role);
    if must_keep_join_settings(&daemon) {
        // This call is only a check. It fails if a flag differs from a join setting in `old_text`.
        settings::append_settings(&old_text, given, config)?;
    }
    let server = Box::pin(preflight::check(&daemon)).await?;
    check_requirements(&daemon, dry_run).await?;
    let mut steps = plan(role, &machine, (config, &old_text, &new_text));
    if machine.has_systemd {
        steps.splice(..0, proxy_step()?);
    }
    if dry_run {
        for step in &steps {
            println!("{step}");
        }
        println!("(nothing was done)");
        return Ok(ExitCode::SUCCESS);
    }
    // With systemd, the last step restarts the daemon. That step is held back until `listener` is
    // bound below, because the started daemon reports its status there.
    let restart = if machine.has_systemd {
        steps.pop()
    } else {
        None
    };
    steps.iter().try_for_each(perform)?;
    let Some(restart) = restart else {
        if let Some(server) = &server {
            announce::join_commands(server, None);
        }
        println!(
            "\nThis machine has no systemd to start it. Run it yourself, as root:\n\n    caravel {command}{}",
            config_flag(config)
        );
        return Ok(ExitCode::SUCCESS);
    };
    let timeout = verify::timeout(&daemon);
    let listener = Listener::bind(role)?;
    perform(&restart)?;
    let expected = Expected {
        role,
        config,
        given,
        // Taints are verified only on a machine that had already joined without any. If the old
        // settings had taints, a controller may since have removed those from the Node.
        taints: match &old_joined_daemon {
            Some(old_joined_daemon) if taints(old_joined_daemon).is_empty() => taints(&daemon),
            _ => &[],
        },
    };
    match listener.wait(&expected, timeout).await {
        Ok(status) => {
            // Build the server's configuration again, because it may have inherited `api-address`
            // from the cluster when it joined.
            let server = Box::pin(preflight::check(&daemon)).await?;
            announce::running(&daemon, server.as_ref(), &status);
        }
        // The daemon keeps trying and may still succeed, so nothing is undone.
        Err(error @ StartError::Timeout(..)) => return Err(error.into()),
        // The new settings broke an installation that worked, so return to the old ones.
        Err(error) if was_running && old_text != new_text => {
            let restored =
                perform(&write_config(config, &old_text)).and_then(|()| perform(&restart));
            restored.with_context(|| format!("{error}. Restoring the configuration failed too"))?;
            anyhow::bail!("{error}. The previous configuration was restored");
        }
        Err(error) => {
            remove_refused_setting(&error, role, config, given, &kept_text, &new_text)?;
            anyhow::bail!("{error}. That setting was removed from the file: run `install` again");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Once a daemon has joined, its join settings must not be replaced. The exception is a node that
/// becomes a server, because a server needs a different token.
fn must_keep_join_settings(daemon: &Command) -> bool {
    // A machine has the directory `peer`, with its Raft certificate, only once it is a server.
    let is_new_server =
        matches!(daemon, Command::Up(args) if !args.server.etc_dir.join("peer").exists());
    settings::has_joined(daemon) && !is_new_server
}

/// Disables the unit, and removes the given setting that the daemon's error names. If the error
/// names none, this fails and changes nothing. `kept_text` and `new_text` are the text of the
/// configuration file without and with the `given` settings.
fn remove_refused_setting(
    error: &StartError,
    role: MachineRole,
    config: &Path,
    given: &settings::Mapping,
    kept_text: &str,
    new_text: &str,
) -> anyhow::Result<()> {
    let kept = settings::without_refused(given, &error.to_string());
    let corrected = settings::append_settings(kept_text, &kept, config)?;
    anyhow::ensure!(
        corrected != new_text,
        "{error}. The unit stays enabled, and its settings are in {}",
        config.display()
    );
    // Disable the unit before correcting the file. Otherwise systemd would restart the daemon, and
    // the daemon would join the cluster without the setting that the user asked for.
    let disable = ["systemctl", "disable", "--now", role.unit()];
    perform(&InstallAction::Run(disable.map(str::to_owned).into()))?;
    perform(&write_config(config, &corrected))
}

fn detect_machine(role: MachineRole) -> anyhow::Result<MachineFacts> {
    Ok(MachineFacts {
        program: std::env::current_exe().context("find this binary's path")?,
        has_systemd: Path::new("/run/systemd/system").is_dir(),
        has_packaged_unit: PACKAGED_UNITS
            .iter()
            .any(|dir| Path::new(dir).join(role.unit()).exists()),
    })
}

/// Reads the configuration file. A missing file counts as empty.
fn read_config(config: &Path) -> anyhow::Result<String> {
    match caravel_yaml::read_file(config) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("read {}", config.display())),
    }
}

/// Prints what this machine lacks to run the daemon, and fails. A dry run continues regardless.
async fn check_requirements(daemon: &Command, dry_run: bool) -> anyhow::Result<()> {
    let lacking = check::lacking_for(crate::commands::machine::data_directory::of(daemon)).await;
    if !lacking.is_empty() && !dry_run {
        for (name, remedy) in &lacking {
            eprintln!("MISSING  {name}: {remedy}");
        }
        anyhow::bail!("this machine does not meet the requirements above; nothing was changed");
    }
    Ok(())
}

fn taints(daemon: &Command) -> &[k8s_openapi::api::core::v1::Taint] {
    match daemon {
        Command::Node(args) => &args.settings.node_taint,
        Command::Up(args) => &args.node.node_taint,
        _ => &[],
    }
}

fn write_config(path: &Path, text: &str) -> InstallAction {
    InstallAction::Write {
        path: path.into(),
        text: text.to_owned(),
        // The file may hold a join token.
        mode: 0o600,
    }
}

/// Returns the step that saves this shell's HTTP proxy variables for the systemd unit, if one is
/// needed.
fn proxy_step() -> anyhow::Result<Option<InstallAction>> {
    let variable = |name: &str| std::env::var(name).ok();
    // Do not even read the file if the shell has no proxy variable to save.
    if proxy::added("", variable).is_none() {
        return Ok(None);
    }
    let saved = match fs::read_to_string(proxy::FILE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", proxy::FILE))?,
    };
    Ok(
        proxy::added(&saved, variable).map(|text| InstallAction::Write {
            path: proxy::FILE.into(),
            text,
            // A proxy's URL may hold a password.
            mode: 0o600,
        }),
    )
}

fn perform(step: &InstallAction) -> anyhow::Result<()> {
    println!("{step}");
    execute(step).with_context(|| step.to_string())
}

/// Replaces `to` atomically: after a power failure it is the old file or the complete new one.
fn replace(to: &Path, mut content: impl std::io::Read, mode: u32) -> std::io::Result<()> {
    let new = caravel_host::files::Replacement::new(to, 0o600)?;
    std::io::copy(&mut content, &mut new.file())?;
    new.file()
        .set_permissions(fs::Permissions::from_mode(mode))?;
    new.commit()
}

fn execute(step: &InstallAction) -> anyhow::Result<()> {
    match step {
        InstallAction::Copy { from, to } => replace(to, fs::File::open(from)?, 0o755)?,
        InstallAction::Write { path, text, mode } => {
            if let Some(dir) = path.parent() {
                fs::create_dir_all(dir)?;
            }
            replace(path, text.as_bytes(), *mode)?;
        }
        InstallAction::Run(words) => {
            let status = std::process::Command::new(&words[0])
                .args(&words[1..])
                .status()?;
            anyhow::ensure!(status.success(), "it failed ({status})");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_passes_the_path_of_a_non_default_configuration_file() {
        let machine = MachineFacts {
            program: "/usr/bin/caravel".into(),
            has_systemd: true,
            has_packaged_unit: true,
        };
        let steps = plan(
            MachineRole::Node,
            &machine,
            (Path::new("/srv/a b.yaml"), "", ""),
        );
        let InstallAction::Write { text, .. } = &steps[0] else {
            panic!("no unit: {steps:?}");
        };
        assert!(text.contains("\nExecStart=/usr/bin/caravel node --config '/srv/a b.yaml'\n"));
    }

    #[test]
    fn the_planned_steps_depend_on_the_machine() {
        let download = MachineFacts {
            program: "/root/caravel".into(),
            has_systemd: true,
            has_packaged_unit: false,
        };
        let package = MachineFacts {
            program: "/usr/bin/caravel".into(),
            has_systemd: true,
            has_packaged_unit: true,
        };
        let without_systemd = MachineFacts {
            program: "/usr/bin/caravel".into(),
            has_systemd: false,
            has_packaged_unit: false,
        };
        let config = Path::new("/etc/caravel/config.yaml");
        // `new_text` is the desired text of the configuration file.
        for (case, machine, new_text, expected) in [
            (
                "a download, with systemd",
                download,
                "a: 1\n",
                "copy /root/caravel to /usr/local/bin/caravel; write /etc/caravel/.program-copied; write /etc/caravel/config.yaml; write /etc/systemd/system/caravel-node.service; systemctl daemon-reload; systemctl enable caravel-node.service; systemctl restart caravel-node.service",
            ),
            (
                "a package, nothing to set",
                package,
                "",
                "systemctl daemon-reload; systemctl enable caravel-node.service; systemctl restart caravel-node.service",
            ),
            (
                "no systemd",
                without_systemd,
                "a: 1\n",
                "write /etc/caravel/config.yaml",
            ),
        ] {
            let steps = plan(MachineRole::Node, &machine, (config, "", new_text));
            let lines: Vec<String> = steps.iter().map(ToString::to_string).collect();
            assert_eq!(lines.join("; "), expected, "{case}");
        }
    }

    #[test]
    fn a_step_writes_only_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let [neighbour, to, path] = ["a.part", "a", "a.yaml"].map(|name| dir.path().join(name));
        // `a.part` looks like a temporary file for `a` or `a.yaml`, and must not be overwritten.
        fs::write(&neighbour, "theirs").unwrap();
        let from = path.clone();
        execute(&InstallAction::Write {
            path,
            text: "ours".into(),
            mode: 0o600,
        })
        .unwrap();
        execute(&InstallAction::Copy {
            from,
            to: to.clone(),
        })
        .unwrap();
        assert_eq!(
            [neighbour, to].map(|file| fs::read_to_string(file).unwrap()),
            ["theirs", "ours"]
        );
    }
}
