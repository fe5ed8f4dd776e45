//! Finds the node's data directory for the commands that check it.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::cli;

/// Returns the daemon's `node-data-dir`, or `None` if it runs no node.
pub fn of(daemon: &cli::Command) -> Option<PathBuf> {
    match daemon {
        cli::Command::Node(args) => Some(args.settings.node_data_dir.clone()),
        cli::Command::Up(args) => Some(args.node.node_data_dir.clone()),
        _ => None,
    }
}

/// The `node-data-dir` that a daemon would use with this configuration file.
pub fn configured(config: &Path) -> anyhow::Result<PathBuf> {
    let text = match caravel_yaml::read_file(config) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", config.display()))?,
    };
    let daemon = crate::commands::machine::install::settings::parse_daemon("node", &text, config)?;
    of(&daemon).context("cannot parse the settings of `caravel node`")
}
