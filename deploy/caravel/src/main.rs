//! The `caravel` program: process start-up and command dispatch.
//!
//! `main` takes these steps in order:
//!
//! 1. If the process is an internal helper, such as a container's shim, `run_helper` runs it. The
//!    supervisor of an upgrade is also dispatched here. Neither goes on to the next steps.
//! 2. `parse_command_line` merges the configuration file into the flags, which `cli` defines.
//! 3. Logging starts, dangerous settings are checked, and unneeded privileges are dropped.
//! 4. `run_in_runtime` starts Tokio, and `run` passes the command to `commands` or `daemons`. Those
//!    modules turn flags into plain configurations for the crates that do the work.

#[macro_use]
mod output;

mod cli;
mod commands;
mod config_file;
mod daemons;
mod log_filter;
mod nss;
mod quick_build;
mod reference;
mod workers;

use anyhow::Context as _;
use caravel_client::describe;
use clap::{CommandFactory as _, Parser as _};
use daemons::start_report::{self, Report};
use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

/// jemalloc is used because glibc's allocator takes a sixth of the CPU time of an API write.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    // In a statically linked binary, name lookups must not load the machine's NSS modules.
    nss::use_built_in_sources();
    let args: Vec<OsString> = std::env::args_os().collect();
    // These internal commands are dispatched before any thread starts, because some of them fork
    // and must stay single-threaded.
    if let Some(code) = run_helper(&args) {
        return code;
    }
    caravel_upgrade::supervisor::restore_process_name();
    // During an upgrade, the old binary re-executes itself as a supervisor, which runs the new
    // binary and rolls back if that fails. `Order::received` is `Some` only in that supervisor.
    if let Some(order) = caravel_upgrade::supervisor::Order::received() {
        let supervised = order.supervise().context("roll back to the old binary");
        return supervised.unwrap_or_else(|error| fail(&error));
    }
    // `role` is `server`, `node` or `up` if the command runs a daemon.
    let role = commands::machine::install::settings::role(&args);
    if let Some(role) = role {
        report_start(role, &args);
    }
    let (cli, merged) = match parse_command_line(args, role) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    // From here on, an error also names the file and line of each setting that it mentions.
    let fail_with_locations = |error: &anyhow::Error| {
        fail(&anyhow::anyhow!(
            merged.with_setting_locations(&describe(error))
        ))
    };
    log_to_stderr(&cli, &merged);
    if let Err(error) = config_file::hazards::refuse_second_cluster(&cli.command, &merged) {
        return fail_with_locations(&error);
    }
    config_file::hazards::warn(&cli.command, &merged);
    if cli.command.is_daemon()
        // In test builds, the watchdog reports tasks that block an async worker thread.
        && let Err(error) = caravel_host::start_watchdog()
    {
        tracing::warn!(%error, "slow polls are not reported");
    }
    if let Err(error) = daemons::privileges::drop_unneeded(&cli.command) {
        return fail_with_locations(&error);
    }
    // WireGuard uses its own threads, and needs no async runtime.
    if let cli::Command::WireGuard(args) = &cli.command {
        return daemons::wireguard::run(args)
            .map_or_else(|error| fail_with_locations(&error), |()| ExitCode::SUCCESS);
    }
    caravel_client::connect::install_crypto();
    run_in_runtime(cli).unwrap_or_else(|error| fail_with_locations(&error))
}

/// If `caravel install` is waiting for this daemon, tells it that the daemon has started, and which
/// settings come from flags or the environment.
fn report_start(role: &str, args: &[OsString]) {
    let is_awaited = start_report::connect(role);
    if !is_awaited {
        return;
    }
    let report = match commands::machine::install::settings::from_flags(role, args) {
        Ok(overrides) => Report::Started(overrides),
        Err(error) => Report::Failed(describe(&error)),
    };
    start_report::send(&report);
}

/// Runs the helper command that `args` names. Returns `None` for any other command.
fn run_helper(args: &[OsString]) -> Option<ExitCode> {
    let code = match args.get(1)?.to_str()? {
        "shim" => caravel_runtime::shim::main(args[2..].iter().cloned()),
        "exec-helper" => caravel_runtime::exec_helper::main(args[2..].iter().cloned()),
        caravel_fencing::enforcer::COMMAND if args.len() == 3 => {
            caravel_fencing::enforcer::main(Path::new(&args[2]))
                .map_or_else(|error| fail(&error.into()), |()| ExitCode::SUCCESS)
        }
        caravel_volumes::probe::COMMAND => caravel_volumes::probe::main(&args[2..])
            .map_or_else(|error| fail(&error.into()), |()| ExitCode::SUCCESS),
        caravel_cni::builtin::COMMAND if args.len() == 3 => {
            commands::machine::cni_plugin::run(Path::new(&args[2]))
        }
        caravel_node_backup::init::COMMAND if args.len() > 2 => {
            match caravel_node_backup::init::main(&args[2], &args[3..]) {
                Ok((code, output)) => {
                    print!("{output}");
                    code
                }
                Err(error) => {
                    eprintln!("{error}");
                    ExitCode::FAILURE
                }
            }
        }
        caravel_node_backup::pause::COMMAND if args.len() == 4 => {
            let limit = args[3].to_string_lossy();
            caravel_node_backup::pause::guard(Path::new(&args[2]), &limit)
                .map_or_else(|error| fail(&error.into()), |()| ExitCode::SUCCESS)
        }
        _ => return None,
    };
    Some(code)
}

/// Merges the configuration file into `args` and parses the result. If that fails, reports the
/// errors and returns the exit code.
fn parse_command_line(
    args: Vec<OsString>,
    role: Option<&str>,
) -> Result<(cli::Cli, config_file::Merged), ExitCode> {
    let is_env_set = |name: &str| std::env::var_os(name).is_some();
    let merge_result = config_file::merge(args, &cli::Cli::command(), &is_env_set, &|path| {
        caravel_yaml::read_file(path)
    });
    let mut merged = match merge_result {
        Ok(merged) => merged,
        Err(config_file::FileError::Mistakes(mistakes)) => {
            for mistake in mistakes {
                _ = fail(&anyhow::anyhow!(mistake));
            }
            return Err(ExitCode::FAILURE);
        }
        Err(error) => return Err(fail(&error.into())),
    };
    add_defaults(&mut merged.args);
    let mut cli = match cli::Cli::try_parse_from(std::mem::take(&mut merged.args)) {
        Ok(cli) => cli,
        Err(error) => {
            // If the error concerns a setting from the file, report it with its location there.
            if error.use_stderr() {
                let message = merged.describe_usage_error(&error);
                let has_location = message != config_file::one_line(&error);
                if has_location {
                    return Err(fail(&anyhow::anyhow!(message)));
                }
            }
            // Otherwise clap prints its message and exits. A daemon's flag may get a hint instead.
            let hint = |role| config_file::hint::for_flag(&cli::Cli::command(), role, &error);
            match role.and_then(hint) {
                Some(message) => clap::Error::raw(error.kind(), message + "\n").exit(),
                None => error.exit(),
            }
        }
    };
    // A key such as `disable-kube-proxy: false` produces no flag, so clap has not seen it. Mark the
    // setting as given, or this machine would inherit the cluster's value.
    cli::daemon::cluster_wide::mark_file_settings_as_given(&mut cli.command, &merged.settings);
    // As in k3s, a server can join a cluster with the key `server`.
    config_file::hazards::join_by_server_key(&mut cli.command, &merged);
    Ok((cli, merged))
}

/// Starts the async runtime, and runs the command in it to completion.
fn run_in_runtime(cli: cli::Cli) -> anyhow::Result<ExitCode> {
    let runtime = workers::runtime(&cli).context("start the runtime")?;
    let is_server = matches!(cli.command, cli::Command::Server(_) | cli::Command::Up(_));
    let work = Box::pin(async {
        // In a server or node daemon, `upgrader` receives new binaries and installs them.
        let upgrader = daemons::upgrade::start(&cli.command)?;
        let state = caravel_agent::DaemonState::default();
        let command = Box::pin(run(cli.command, &cli.config, state.clone()));
        match upgrader {
            Some(upgrader) => {
                let statuses = state.statuses.clone();
                caravel_upgrade::readiness::watch_panics(move || statuses.panicked());
                // Whenever the daemon's warnings are requested, check that its next start would
                // succeed.
                daemons::next_start::check_on_request();
                daemons::upgrade::run(upgrader, start_report::during(&state, command)).await
            }
            None => command.await,
        }
    });
    // A server also runs a thread that keeps it within its memory limit.
    let result = if is_server {
        runtime.block_on(with_thread("memory", daemons::memory::follow_limit, work))
    } else {
        runtime.block_on(work)
    };
    // Do not wait for blocking tasks, such as a read from a terminal.
    runtime.shutdown_background();
    result
}

/// Runs `work` alongside a `thread` that should never return, and fails if the thread returns.
async fn with_thread<T>(
    name: &str,
    thread: fn(),
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    // Nothing is ever sent. `ended` completes when the thread returns or panics, and drops `alive`.
    let (alive, ended) = tokio::sync::oneshot::channel::<()>();
    let started = caravel_host::spawn_thread(name, move || {
        let _alive = alive;
        thread();
    });
    started.with_context(|| format!("start the thread {name}"))?;
    tokio::select! {
        result = work => result,
        _ = ended => anyhow::bail!("the thread {name} stopped"),
    }
}

async fn run(
    command: cli::Command,
    config: &Path,
    state: caravel_agent::DaemonState,
) -> anyhow::Result<ExitCode> {
    use cli::Command;
    match command {
        Command::Server(args) if args.cluster_reset => {
            commands::quorum::cluster_reset::run(*args).await
        }
        Command::Up(args) if args.server.cluster_reset => {
            commands::quorum::cluster_reset::run(args.server).await
        }
        Command::Server(args) => {
            daemons::server::run(*args, daemons::upgrade::terminated_or_upgraded())
                .await
                .map(|()| ExitCode::SUCCESS)
        }
        Command::Node(args) => Box::pin(daemons::node::run(*args, state))
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Up(args) => Box::pin(daemons::up::run(*args, state))
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Lab(command) => commands::lab::run(command).await,
        Command::Dns(args) => daemons::dns::run(args).await.map(|()| ExitCode::SUCCESS),
        Command::Ingress(args) => daemons::ingress::run(args)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Balancer(args) => daemons::balancer::run(args)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::WireGuard(_) => anyhow::bail!("WireGuard starts before the runtime"),
        Command::Image(command) => commands::machine::image::run(command)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Member(command) => commands::quorum::member::run(command)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Snapshot(command) => commands::quorum::snapshot::run(command).await,
        Command::Volume(command) => Box::pin(commands::volume::run(command)).await,
        Command::Datastore(command) => commands::quorum::datastore::run(command).await,
        Command::Token(command) => commands::access::token::run(command)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Kubeconfig(args) => commands::access::kubeconfig::run(&args)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Upgrade(command) => {
            Box::pin(commands::machine::upgrade::run(command, config)).await
        }
        Command::Certificate(command) => commands::access::certificate::run(command)
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Ui(args) => Box::pin(commands::inspect::ui::run(args))
            .await
            .map(|()| ExitCode::SUCCESS),
        Command::Doctor(args) => Box::pin(commands::inspect::doctor::run(args)).await,
        Command::ExplainPending(args) => {
            Box::pin(commands::inspect::explain_pending::run(args)).await
        }
        Command::Logs(args) => Box::pin(commands::inspect::logs::run(*args)).await,
        Command::Check(args) => {
            let text = caravel_yaml::read_file(config).unwrap_or_default();
            let parse = |command| {
                commands::machine::install::settings::parse_daemon(command, &text, config).ok()
            };
            // Read the configuration file as that of `caravel up`, or else as that of a node.
            let daemon = parse("up").or_else(|| parse("node"));
            // Check the configuration even if the default file is missing, as it is before an
            // installation.
            let configuration = if config.exists() || config == Path::new(config_file::DEFAULT) {
                commands::machine::upgrade::configuration::mistakes(config)
            } else {
                Ok(())
            };
            Box::pin(commands::machine::check::run(
                &args,
                commands::machine::data_directory::configured(config),
                daemon,
                configuration,
            ))
            .await
        }
        Command::Install(args) => Box::pin(commands::machine::install::run(&args)).await,
        Command::Migrate(args) => Box::pin(commands::machine::migrate::run(args, config)).await,
        Command::Uninstall(args) => commands::machine::uninstall::run(&args, config).await,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut cli::Cli::command(), "caravel", &mut script);
            match std::io::stdout().write_all(&script) {
                // A broken pipe only means that the reader has stopped reading.
                Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
                _ => Ok(ExitCode::SUCCESS),
            }
        }
        Command::Manual { directory } => {
            clap_mangen::generate_to(cli::Cli::command(), directory)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Version => {
            println!("caravel {}", env!("CARGO_PKG_VERSION"));
            quick_build::print_notice();
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn add_defaults(args: &mut Vec<OsString>) {
    let host = config_file::defaults::Host {
        variable: &|name| std::env::var_os(name),
        read: &|path| caravel_yaml::read_file(path),
        is_readable: &|path| nix::unistd::access(path, nix::unistd::AccessFlags::R_OK).is_ok(),
    };
    for warning in config_file::defaults::apply(args, &cli::Cli::command(), &host) {
        eprintln!("warning: {}", caravel_diagnostics::plain::plain(&warning));
    }
}

fn log_to_stderr(cli: &cli::Cli, merged: &config_file::Merged) {
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::prelude::*;
    // Commands print their own output, so they log less than daemons. Failed Raft heartbeats are
    // left out, because other messages report the same problem. netlink_proto is limited to errors,
    // because it would warn about every remaining entry of an interrupted netlink dump.
    let default = if cli.command.is_daemon() {
        "info,kube_client::client::builder=off,tower=warn,openraft=warn,openraft::core::heartbeat=error,hyper=warn,boringtun=off,netlink_proto=error"
    } else {
        "warn,openraft=error,kube_client=off,netlink_proto=error"
    };
    let given = cli.log.as_deref().unwrap_or_default();
    let filter = log_filter::parse(given, default);
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(&filter.directives))
        .with_writer(|| caravel_diagnostics::plain::Records(std::io::stderr()))
        // Once the process's terminal is closed, logging fails, and reporting that failure would
        // panic.
        .log_internal_errors(false)
        .with_ansi(false);
    if cli.log_json {
        subscriber
            .json()
            .finish()
            .with(start_report::LogLayer)
            .init()
    } else {
        subscriber.finish().with(start_report::LogLayer).init()
    }
    if !filter.is_understood {
        let message =
            merged.with_setting_locations(&format!("--log {given:?} is not a log filter"));
        let remedy = "use error, warn, info, debug, trace or TARGET=LEVEL. Logs go to standard error, and under systemd to the journal";
        caravel_exporter::warnings::Warning::notice(message, remedy).until_restart();
    }
}

/// Prints `error`, and records it for any process that waits for this one: `caravel install`, the
/// node daemon that started a helper, or the supervisor of an upgrade.
fn fail(error: &anyhow::Error) -> ExitCode {
    let message = describe(error);
    start_report::send(&Report::Failed(message.clone()));
    caravel_bootstrap::resident::failures::record(&message);
    if let Some(trial) = caravel_upgrade::trial::Trial::current() {
        trial.record_error(&message);
    }
    let _ = writeln!(
        std::io::stderr(),
        "{}{}",
        output::ERROR_PREFIX,
        caravel_diagnostics::plain::plain(message.trim_end())
    );
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_daemon_fails_when_its_thread_exits() {
        let result = with_thread::<()>("a", || panic!(), std::future::pending()).await;
        assert_eq!(result.unwrap_err().to_string(), "the thread a stopped");
    }
}
