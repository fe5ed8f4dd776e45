//! The CNI plugin `caravel`, through which Multus and the like delegate to the built-in network.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

/// Handles one CNI call. `records` is the directory of the node's network attachments.
pub fn run(records: &Path) -> ExitCode {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let (output, code) =
        match caravel_cni::builtin::respond(records, variable, std::io::stdin().lock()) {
            Ok(result) => (result, ExitCode::SUCCESS),
            Err(error) => (Some(error), ExitCode::FAILURE),
        };
    let written = output.map_or(Ok(()), |output| writeln!(std::io::stdout(), "{output}"));
    written.map_or(ExitCode::FAILURE, |()| code)
}
