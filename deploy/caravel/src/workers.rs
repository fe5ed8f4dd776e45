//! Chooses the number of async worker threads of a process (ADR 40).

use crate::cli::{Cli, Command};

/// With a single worker, one slow poll would stall the whole process.
const MIN: usize = 2;
/// The limit for daemons that serve a single machine, where more workers would only use memory.
const MAX_PER_NODE: usize = 8;

/// Builds the runtime of this process.
pub fn runtime(cli: &Cli) -> std::io::Result<tokio::runtime::Runtime> {
    if let Some(workers) = cli.worker_threads.filter(|workers| *workers > 0) {
        caravel_bootstrap::resident::pass_flag_to_helpers(format!("--worker-threads={workers}"));
    }
    caravel_host::runtime("worker", count(cli, caravel_host::cores()))
}

fn count(cli: &Cli, cores: usize) -> usize {
    match (&cli.command, cli.worker_threads) {
        (command, _) if !command.is_daemon() => MIN,
        (_, Some(workers)) if workers > 0 => workers.into(),
        (Command::Server(_) | Command::Up(_) | Command::Ingress(_), _) => cores.max(MIN),
        _ => cores.clamp(MIN, MAX_PER_NODE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[test]
    fn the_number_of_workers_depends_on_the_cores_unless_the_flag_is_set() {
        // `setting` is the value of `--worker-threads`, where 0 selects the default.
        for (command, setting, cores, expected) in [
            ("server", 0, 1, 2),
            ("server", 0, 32, 32),
            ("server", 1, 32, 1),
            ("up", 0, 6, 6),
            ("ingress --node=a --kubeconfig=k", 0, 32, 32),
            ("node", 0, 4, 4),
            ("node", 0, 32, 8),
            ("node", 16, 2, 16),
            ("dns --listen=127.0.0.1:1 --kubeconfig=k", 0, 32, 8),
            ("version", 16, 32, 2),
        ] {
            let line = format!("caravel {command} --worker-threads={setting}");
            let cli = Cli::parse_from(line.split(' '));
            assert_eq!(count(&cli, cores), expected, "{line} on {cores} cores");
        }
    }
}
