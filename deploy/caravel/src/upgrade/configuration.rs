//! Whether this program's daemons accept the machine's configuration file.

use crate::cli::{Cli, Command, ServerArgs};
use crate::file;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _};
use std::ffi::OsString;
use std::path::Path;

/// The file does not say which daemon reads it. A bad value counts for any of them, a bad combination of keys only for all.
pub fn check(path: &Path) -> Result<(), String> {
    if path == Path::new(file::DEFAULT) && !path.exists() {
        return Ok(());
    }
    let mut verdict = Err(String::new());
    for daemon in ["up", "node", "server"] {
        let mut args = Vec::from(["caravel", daemon, "--config"].map(OsString::from));
        args.push(path.into());
        let read = |path: &str| caravel_yaml::read_file(path);
        let merged = file::merge(args, &Cli::command(), &|_| false, &read);
        let merged = merged.map_err(|error| error.to_string())?;
        match Cli::command().try_get_matches_from(merged) {
            Ok(matches) => {
                if let Ok(Command::Server(args)) =
                    Cli::from_arg_matches(&matches).map(|it| it.command)
                {
                    load_files(*args).map_err(|error| format!("{error:#}"))?;
                }
                verdict = Ok(());
            }
            Err(error) => {
                let text = error.to_string();
                let first = text.split("\n\n").next().unwrap_or_default();
                let words = Vec::from_iter(first.trim_start_matches("error:").split_whitespace());
                match error.kind() {
                    ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
                        return Err(words.join(" "));
                    }
                    _ => verdict = verdict.map_err(|_| words.join(" ")),
                }
            }
        }
    }
    verdict
}

/// The files that the configuration names, and that a server reads at its start.
fn load_files(args: ServerArgs) -> anyhow::Result<()> {
    args.audit.into_log()?;
    args.sign_in.into_settings()?;
    args.s3.into_config()?;
    caravel_scheduler::Config::load(args.scheduler_config.as_deref())?;
    Ok(())
}
