//! Checks that the daemons of this release would accept the machine's configuration file, and the
//! files that the configuration refers to.

use crate::cli::{Cli, Command, NodeSettings, ServerArgs};
use crate::config_file;
use caravel_client::describe;
use clap::{CommandFactory as _, Parser as _};
use std::ffi::OsString;
use std::path::Path;

/// Checks the file as each of the daemons `up`, `node` and `server` would read it, because the file
/// does not say which daemon it is for.
///
/// A mistake in the file, or in a file that it refers to, fails the check at once. A usage error
/// from clap, such as a missing required key, may only mean that the file is for another daemon.
/// So a usage error fails the check only if all three daemons get one.
pub fn check(path: &Path) -> Result<(), String> {
    mistakes(path).map_err(|lines| lines.replace('\n', "; "))
}

/// As [`check`], with one mistake on each line.
pub fn mistakes(path: &Path) -> Result<(), String> {
    let mut is_accepted_by_any = false;
    let mut usage_error = String::new();
    for daemon in ["up", "node", "server"] {
        let mut args = Vec::from(["caravel", daemon, "--config"].map(OsString::from));
        args.push(path.into());
        let read = |name: &str| match caravel_yaml::read_file(name) {
            // A machine may have no configuration file at the default path. Treat that file as
            // empty, because a daemon would still read other files, such as registries.yaml.
            Err(error)
                if name == config_file::DEFAULT && error.kind() == std::io::ErrorKind::NotFound =>
            {
                Ok(String::new())
            }
            result => result,
        };
        // `merge` inserts the file's settings into the arguments as flags.
        let is_in_environment = |_: &str| false;
        let merged = config_file::merge(args, &Cli::command(), &is_in_environment, &read);
        let merged = merged.map_err(|error| match error {
            config_file::FileError::Mistakes(lines) => lines.join("\n"),
            other => describe(&anyhow::Error::from(other)),
        })?;
        match Cli::try_parse_from(&merged.args) {
            Ok(cli) => {
                load_files(cli.command)
                    .map_err(|error| merged.with_setting_locations(&describe(&error)))?;
                is_accepted_by_any = true;
            }
            // An earlier daemon has accepted the file, so this usage error does not count.
            Err(_) if is_accepted_by_any => {}
            Err(error) => usage_error = merged.describe_usage_error(&error),
        }
    }
    if is_accepted_by_any {
        Ok(())
    } else {
        Err(usage_error)
    }
}

/// Checks a running daemon's arguments, with its environment and its configuration file.
pub async fn of_daemon(arguments: Vec<OsString>) -> anyhow::Result<()> {
    let arguments = std::iter::once("caravel".into()).chain(arguments);
    let is_set = |name: &str| std::env::var_os(name).is_some();
    let read = |name: &str| caravel_yaml::read_file(name);
    let merged = match config_file::merge(arguments.collect(), &Cli::command(), &is_set, &read) {
        Err(config_file::FileError::Mistakes(lines)) => anyhow::bail!(lines.join("; ")),
        merged => merged?,
    };
    let cli = Cli::try_parse_from(&merged.args);
    let mut cli = cli.map_err(|error| anyhow::anyhow!(merged.describe_usage_error(&error)))?;
    // Apply the same steps as at the daemon's start.
    crate::cli::daemon::cluster_wide::mark_file_settings_as_given(
        &mut cli.command,
        &merged.settings,
    );
    config_file::hazards::join_by_server_key(&mut cli.command, &merged);
    config_file::hazards::refuse_second_cluster(&cli.command, &merged)?;
    let loaded = crate::daemons::preflight::check(&cli.command)
        .await
        .map(drop);
    loaded.map_err(|error| anyhow::anyhow!(merged.with_setting_locations(&describe(&error))))
}

/// Loads the files that a daemon reads when it starts, to validate them.
fn load_files(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Server(args) => load_server_files(*args),
        Command::Node(args) => load_node_files(&args.settings),
        Command::Up(args) => {
            load_server_files(args.server)?;
            load_node_files(&args.node)
        }
        _ => Ok(()),
    }
}

fn load_node_files(settings: &NodeSettings) -> anyhow::Result<()> {
    settings.images.settings()?;
    Ok(caravel_images::Registries::load(&settings.registries).map(drop)?)
}

fn load_server_files(args: ServerArgs) -> anyhow::Result<()> {
    args.audit.into_log()?;
    args.sign_in.into_settings(&args.server_data_dir)?;
    args.s3.into_config()?;
    args.metrics.into_config().check()?;
    caravel_scheduler::Config::load(args.scheduler_config.as_deref())?;
    Ok(())
}
