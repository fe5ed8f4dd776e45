//! Finds this machine's Caravel daemons in `/proc`. Only root can see those of other users.

use crate::cli::Cli;
use caravel_runtime::state::Process;
use clap::CommandFactory as _;
use std::fs;

/// Returns the Caravel processes that run one of `commands` in this network namespace.
pub(super) fn daemons(commands: &[&str]) -> Vec<Process> {
    let network = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let here = network("self");
    let me = std::process::id().to_string();
    let Ok(all) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = all
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    pids.filter(|pid| *pid != me && pid.bytes().all(|byte| byte.is_ascii_digit()))
        .filter(|pid| {
            let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
            // The link of a binary that was replaced reads "caravel (deleted)".
            let ours = program
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("caravel"));
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            ours && subcommand(&line).is_some_and(|command| commands.contains(&command))
                && network(pid) == here
        })
        .filter_map(|pid| Process::of(pid.parse().ok()?))
        .collect()
}

/// Returns the subcommand in a process's `cmdline`, whose words are separated by NUL. Global
/// options may come before it, as in `caravel --config FILE node`.
fn subcommand(cmdline: &str) -> Option<&str> {
    let cli = Cli::command();
    let takes_value = |name| {
        cli.get_arguments()
            .any(|option| option.get_long() == Some(name) && option.get_action().takes_values())
    };
    let mut words = cmdline.split('\0').skip(1);
    loop {
        let word = words.next()?;
        if !word.starts_with('-') {
            return Some(word);
        }
        if word.strip_prefix("--").is_some_and(takes_value) {
            words.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subcommand_is_found_after_global_options() {
        for (line, expected) in [
            ("caravel node --config server", Some("node")),
            ("caravel --config /etc/a.yaml node", Some("node")),
            ("caravel --config=/etc/a.yaml node", Some("node")),
            ("caravel --log-json --log debug up", Some("up")),
            ("caravel --config node doctor", Some("doctor")),
            ("caravel --version", None),
        ] {
            assert_eq!(subcommand(&line.replace(' ', "\0")), expected, "{line}");
        }
    }
}
