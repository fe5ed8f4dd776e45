//! `caravel install`: sets this machine up as a server, a node or both, and prints the command that joins the next one.
//!
//! The steps are planned before the first one runs, and `--dry-run` prints them. An existing configuration is extended; only the
//! join settings of a daemon that never joined are replaced. Idempotent.

mod proxy;
pub mod settings;

use crate::cli::{Command, InstallArgs, Part};
use crate::{config_file, daemons::server, daemons::up};
use anyhow::Context as _;
use caravel_bootstrap::joining;
use caravel_diagnostics::check;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub const PROGRAM: &str = "/usr/local/bin/caravel";
/// A file beside the configuration which tells `uninstall` that the program was copied, and not put there by a person.
pub const COPIED: &str = ".program-copied";
pub const UNITS: &str = "/etc/systemd/system";
/// Where a package of the distribution puts them.
const PACKAGED_UNITS: [&str; 2] = ["/lib/systemd/system", "/usr/lib/systemd/system"];
/// The first start makes keys, or waits for a server that answers.
const PATIENCE: Duration = Duration::from_secs(120);

impl Part {
    pub fn command(self) -> &'static str {
        match self {
            Part::Server => "server",
            Part::Node => "node",
            Part::Up => "up",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            Part::Server => "caravel-server.service",
            Part::Node => "caravel-node.service",
            Part::Up => "caravel.service",
        }
    }

    fn unit_text(self) -> &'static str {
        match self {
            Part::Server => include_str!("../../../systemd/caravel-server.service"),
            Part::Node => include_str!("../../../systemd/caravel-node.service"),
            Part::Up => include_str!("../../../systemd/caravel.service"),
        }
    }
}

/// What the decision depends on.
struct Machine {
    /// Where this program lies.
    program: PathBuf,
    systemd: bool,
    /// A package brought the unit.
    packaged: bool,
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

/// What the daemon must be started with to find its configuration. Quoted alike for systemd and a shell.
fn config_flag(config: &Path) -> String {
    if config == Path::new(config_file::DEFAULT) {
        return String::new();
    }
    format!(" --config '{}'", config.display())
}

/// `before` and `after`: the configuration file as it is and as it shall be.
fn plan(
    part: Part,
    machine: &Machine,
    (config, before, after): (&Path, &str, &str),
) -> Vec<InstallAction> {
    let mut steps = Vec::new();
    let in_path = ["/usr/bin", "/usr/local/bin", "/usr/sbin", "/usr/local/sbin"]
        .iter()
        .any(|dir| machine.program.parent() == Some(Path::new(dir)));
    let program = if in_path {
        machine.program.clone()
    } else {
        steps.push(InstallAction::Copy {
            from: machine.program.clone(),
            to: PROGRAM.into(),
        });
        steps.push(InstallAction::Write {
            path: config.with_file_name(COPIED),
            text: format!("{PROGRAM}\n"),
            mode: 0o644,
        });
        PROGRAM.into()
    };
    if before != after {
        steps.push(InstallAction::Write {
            path: config.into(),
            text: after.to_owned(),
            // It may hold a join token.
            mode: 0o600,
        });
    }
    if !machine.systemd {
        return steps;
    }
    let flag = config_flag(config);
    if !machine.packaged || !flag.is_empty() {
        steps.push(InstallAction::Write {
            path: Path::new(UNITS).join(part.unit()),
            text: part.unit_text().replace(
                &format!("{PROGRAM} {}", part.command()),
                &format!("{} {}{flag}", program.display(), part.command()),
            ),
            mode: 0o644,
        });
    }
    for words in [
        vec!["daemon-reload"],
        vec!["enable", part.unit()],
        vec!["restart", part.unit()],
    ] {
        let words = std::iter::once("systemctl").chain(words);
        steps.push(InstallAction::Run(words.map(str::to_owned).collect()));
    }
    steps
}

pub async fn run(args: &InstallArgs, config: &Path) -> anyhow::Result<ExitCode> {
    // Behind the first flag of the daemon every word is taken for one of its flags.
    let (own, flags): (Vec<&String>, Vec<&String>) =
        args.flags.iter().partition(|flag| *flag == "--dry-run");
    let dry_run = args.dry_run || !own.is_empty();
    let command = args.part.command();
    let config = &std::path::absolute(config)?;
    anyhow::ensure!(
        !config
            .to_string_lossy()
            .contains(['\'', '\\', '%', '$', '\n']),
        "{} cannot be named in a unit: choose a path without ', \\, % and $",
        config.display()
    );
    let before = match caravel_yaml::read_file(config) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", config.display()))?,
    };
    let given = settings::of_flags(command, &flags)?;
    let after = settings::added(
        &settings::without_earlier_join(&before, &given),
        &given,
        config,
    )?;
    let daemon = settings::starting(command, &after, config)?;
    if settings::has_joined(&daemon) {
        // Fails if a setting would have been replaced.
        settings::added(&before, &given, config)?;
    }
    settings::complete(&daemon)?;
    let lacking = check::lacking_for(crate::commands::data_directory::of(&daemon)).await;
    if !lacking.is_empty() && !dry_run {
        for (name, remedy) in &lacking {
            eprintln!("MISSING  {name}: {remedy}");
        }
        anyhow::bail!("this machine does not meet the requirements above; nothing was changed");
    }
    let machine = Machine {
        program: std::env::current_exe().context("find this program's file")?,
        systemd: Path::new("/run/systemd/system").is_dir(),
        packaged: PACKAGED_UNITS
            .iter()
            .any(|dir| Path::new(dir).join(args.part.unit()).exists()),
    };
    let mut steps = plan(args.part, &machine, (config, &before, &after));
    if machine.systemd {
        steps.splice(..0, proxy_step()?);
    }
    for step in &steps {
        println!("{step}");
        if !dry_run {
            take(step).with_context(|| step.to_string())?;
        }
    }
    if dry_run {
        println!("(nothing was done)");
        return Ok(ExitCode::SUCCESS);
    }
    if !machine.systemd {
        if let Some(config) = server_config(&daemon)? {
            println!("\nOnce it runs, for a token: caravel token create");
            others(&config, "TOKEN");
        }
        println!(
            "\nThis machine has no systemd to start it. Run it yourself, as root:\n\n    caravel {command}{}",
            config_flag(config)
        );
        return Ok(ExitCode::SUCCESS);
    }
    wait(&daemon, args.part).await?;
    next(&daemon)?;
    Ok(ExitCode::SUCCESS)
}

fn proxy_step() -> anyhow::Result<Option<InstallAction>> {
    let variable = |name: &str| std::env::var(name).ok();
    if proxy::added("", variable).is_none() {
        return Ok(None);
    }
    let before = match fs::read_to_string(proxy::FILE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", proxy::FILE))?,
    };
    Ok(
        proxy::added(&before, variable).map(|text| InstallAction::Write {
            path: proxy::FILE.into(),
            text,
            // A proxy's URL may hold a password.
            mode: 0o600,
        }),
    )
}

fn take(step: &InstallAction) -> anyhow::Result<()> {
    match step {
        InstallAction::Copy { from, to } => {
            let part = to.with_extension("part");
            fs::copy(from, &part)?;
            fs::set_permissions(&part, fs::Permissions::from_mode(0o755))?;
            fs::rename(&part, to)?;
        }
        InstallAction::Write { path, text, mode } => {
            if let Some(dir) = path.parent() {
                fs::create_dir_all(dir)?;
            }
            let part = path.with_extension("part");
            let _ = fs::remove_file(&part);
            let mut file = fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(*mode)
                .open(&part)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&part, path)?;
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

/// Until the server answers, or the node has joined.
async fn wait(daemon: &Command, part: Part) -> anyhow::Result<()> {
    let end = Instant::now() + PATIENCE;
    loop {
        let there = match daemon {
            Command::Node(args) => joining::identity_file(&args.settings.node_data_dir).exists(),
            Command::Server(args) => answers(args.as_ref().clone()).await,
            Command::Up(args) => answers(args.server.clone()).await,
            _ => true,
        };
        if there {
            return Ok(());
        }
        anyhow::ensure!(
            Instant::now() < end,
            "it has started, but is not ready after {} s: see `journalctl -u {}`",
            PATIENCE.as_secs(),
            part.unit()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn answers(args: crate::cli::ServerArgs) -> bool {
    match server::config(args) {
        Ok(config) => up::ready(&config.kubeconfig_path(), &config.local_url())
            .await
            .is_ok(),
        Err(_) => false,
    }
}

/// None on a machine that is only a node.
fn server_config(daemon: &Command) -> anyhow::Result<Option<caravel_server::ServerConfig>> {
    let args = match daemon {
        Command::Server(args) => args.as_ref().clone(),
        Command::Up(args) => args.server.clone(),
        _ => return Ok(None),
    };
    server::config(args).map(Some)
}

/// What a person does then.
fn next(daemon: &Command) -> anyhow::Result<()> {
    let Some(config) = server_config(daemon)? else {
        println!("\nThis machine has joined. On a server: kubectl get nodes");
        return Ok(());
    };
    println!(
        "\nThe cluster is ready:\n\n    kubectl --kubeconfig {} get nodes",
        config.kubeconfig_path().display()
    );
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|dir| dir.join("kubectl").exists()) {
        println!(
            "\nkubectl is not installed here and is not part of Caravel: https://kubernetes.io/docs/tasks/tools/"
        );
    }
    let token = match fs::read_to_string(config.node_token_path()) {
        Ok(token) => token.trim().to_owned(),
        Err(_) => "$(caravel token create)".to_owned(),
    };
    others(&config, &token);
    if let Command::Up(args) = daemon
        && let Some(ip) = args.node.node_external_ip.first()
    {
        let address = std::net::SocketAddr::new(*ip, config.listen.port());
        println!("\nFrom another network, join with --server=https://{address}");
    }
    Ok(())
}

fn others(config: &caravel_server::ServerConfig, token: &str) {
    println!(
        "\nTo add a node, run this on its machine:\n\n    caravel install node --server={} --token={token}\n\nTo add a server, first run this here: caravel member add",
        config.shared_url().unwrap_or_else(|| config.node_url())
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_names_a_configuration_that_lies_elsewhere() {
        let machine = Machine {
            program: "/usr/bin/caravel".into(),
            systemd: true,
            packaged: true,
        };
        let steps = plan(Part::Node, &machine, (Path::new("/srv/a b.yaml"), "", ""));
        let InstallAction::Write { text, .. } = &steps[0] else {
            panic!("no unit: {steps:?}");
        };
        assert!(text.contains("\nExecStart=/usr/bin/caravel node --config '/srv/a b.yaml'\n"));
    }

    #[test]
    fn what_is_done_depends_on_the_machine() {
        let machine = |program: &str, systemd, packaged| Machine {
            program: program.into(),
            systemd,
            packaged,
        };
        let config = Path::new("/etc/caravel/config.yaml");
        for (story, machine, after, expected) in [
            (
                "a download, with systemd",
                machine("/root/caravel", true, false),
                "a: 1\n",
                "copy /root/caravel to /usr/local/bin/caravel; write /etc/caravel/.program-copied; write /etc/caravel/config.yaml; write /etc/systemd/system/caravel-node.service; systemctl daemon-reload; systemctl enable caravel-node.service; systemctl restart caravel-node.service",
            ),
            (
                "a package, nothing to set",
                machine("/usr/bin/caravel", true, true),
                "",
                "systemctl daemon-reload; systemctl enable caravel-node.service; systemctl restart caravel-node.service",
            ),
            (
                "no systemd",
                machine("/usr/bin/caravel", false, false),
                "a: 1\n",
                "write /etc/caravel/config.yaml",
            ),
        ] {
            let steps = plan(Part::Node, &machine, (config, "", after));
            let lines: Vec<String> = steps.iter().map(ToString::to_string).collect();
            assert_eq!(lines.join("; "), expected, "{story}");
        }
    }
}
