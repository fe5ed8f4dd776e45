//! `caravel upgrade`.

use std::path::Path;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum UpgradeCommand {}

pub async fn run(command: UpgradeCommand, _config_file: &Path) -> anyhow::Result<ExitCode> {
    match command {}
}
