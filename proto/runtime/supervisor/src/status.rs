//! The health of a *component*, one of a daemon's supervised loops, as health checks, metrics and
//! `caravel doctor` read it.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The component waits for another component, or for this server to become the leader.
    #[default]
    Waiting,
    Running,
    /// One unit of the component's work has exceeded its time limit.
    Stalled,
    /// The component has failed, and waits for its back-off.
    Restarting,
    Finished,
    /// A state that only a later release knows.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub name: String,
    pub state: State,
    /// The daemon stops if this component exits.
    pub essential: bool,
    /// The component does not affect the node's readiness.
    pub auxiliary: bool,
    pub restarts: u64,
    /// How many of the restarts followed a panic.
    pub panics: u64,
    /// The panics in tasks that serve a single object, such as a pod. They do not restart the
    /// component.
    pub task_panics: u64,
    /// The component has failed three times in a row, and has not stayed up for a minute since.
    pub crash_looping: bool,
    pub last_failure: Option<String>,
}

impl Status {
    /// Why the component's health check fails.
    pub fn problem(&self) -> Option<String> {
        let cause = self.last_failure.as_deref().unwrap_or_default();
        match self.state {
            State::Stalled => Some("makes no progress".to_owned()),
            _ if self.crash_looping => Some(format!("keeps failing: {cause}")),
            State::Restarting => Some(format!("is restarting: {cause}")),
            _ => None,
        }
    }

    /// Whether the component has a problem that one restart does not solve.
    pub fn is_down(&self) -> bool {
        self.state == State::Stalled || self.crash_looping
    }
}
