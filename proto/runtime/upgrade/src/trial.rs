//! In an upgrade, the new binary first runs on *trial*, as a child process of the old binary, which
//! is called the *supervisor*. The supervisor passes a [`Trial`] to the child in an environment
//! variable. The two binaries are of different releases, so fields may be added to `Trial`, but
//! never changed or removed.

use nix::sys::signal::{Signal, kill};
use nix::unistd::getppid;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

pub(crate) const VARIABLE: &str = "CARAVEL_UPGRADE_TRIAL";
/// The signal that tells the supervisor to install the new binary.
pub(crate) const CONFIRMED: Signal = Signal::SIGUSR1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trial {
    /// The supervisor's process ID.
    pub(crate) supervisor: i32,
    /// The highest version of the Raft log format that the old binary reads. A server on trial must
    /// not announce a higher one, or the old binary could not read the log after a rollback.
    pub level: u32,
    pub(crate) error_file: PathBuf,
}

impl Trial {
    /// Returns the trial that this process is on, if any. Children of this process inherit the
    /// variable, but get `None`, because their parent is not the supervisor.
    pub fn current() -> Option<Self> {
        let trial: Self = serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()?;
        (getppid().as_raw() == trial.supervisor).then_some(trial)
    }

    /// Records why this process exits, so that the upgrade command can show the reason. A failure
    /// to write the file is ignored, because the reason is also in the log.
    pub fn record_error(&self, message: &str) {
        _ = std::fs::write(&self.error_file, message);
    }

    pub(crate) fn confirm(&self) -> nix::Result<()> {
        kill(nix::unistd::Pid::from_raw(self.supervisor), CONFIRMED)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_fixture_of_the_variable_round_trips() {
        let recorded = include_str!("../../../../tests/upgrade/formats/upgrade-trial.json");
        let trial: super::Trial = serde_json::from_str(recorded).unwrap();
        let expected: serde_json::Value = serde_json::from_str(recorded).unwrap();
        assert_eq!(serde_json::to_value(trial).unwrap(), expected);
    }
}
