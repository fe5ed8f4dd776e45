//! Checks that this program's daemons accept the machine's configuration file, and the files that it names.

use crate::cli::{Cli, Command, ServerArgs};
use crate::config_file;
use clap::{CommandFactory as _, Parser as _};
use std::ffi::OsString;
use std::path::Path;

/// The file does not say which daemon reads it. A bad value counts for any of them, a missing key only for all.
pub fn check(path: &Path) -> Result<(), String> {
    mistakes(path).map_err(|lines| lines.replace('\n', "; "))
}

/// As [`check`], with one mistake on each line.
pub fn mistakes(path: &Path) -> Result<(), String> {
    let mut verdict = Err(String::new());
    for daemon in ["up", "node", "server"] {
        let args = ["caravel", daemon, "--config"]
            .map(OsString::from)
            .into_iter()
            .chain([path.into()]);
        let read = |name: &str| match caravel_yaml::read_file(name) {
            // A node reads registries.yaml even so.
            Err(error)
                if name == config_file::DEFAULT && error.kind() == std::io::ErrorKind::NotFound =>
            {
                Ok(String::new())
            }
            read => read,
        };
        let merged = config_file::merge(args.collect(), &Cli::command(), &|_| false, &read);
        let merged = merged.map_err(|error| match error {
            config_file::FileError::Mistakes(mistakes) => mistakes.join("\n"),
            other => format!("{:#}", anyhow::Error::from(other)),
        })?;
        match Cli::try_parse_from(&merged.args) {
            Ok(cli) => {
                load_files(cli.command).map_err(|error| merged.locate(&format!("{error:#}")))?;
                verdict = Ok(());
            }
            Err(error) => verdict = verdict.map_err(|_| merged.explain(&error)),
        }
    }
    verdict
}

/// The files that a daemon reads at its start.
fn load_files(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Server(args) => load_server_files(*args),
        Command::Node(args) => {
            args.settings.images.settings()?;
            Ok(caravel_images::Registries::load(&args.settings.registries).map(drop)?)
        }
        _ => Ok(()),
    }
}

fn load_server_files(args: ServerArgs) -> anyhow::Result<()> {
    args.audit.into_log()?;
    args.sign_in.into_settings()?;
    args.s3.into_config()?;
    args.metrics.into_config().check()?;
    caravel_scheduler::Config::load(args.scheduler_config.as_deref())?;
    Ok(())
}
