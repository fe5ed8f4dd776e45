//! The *history* of a fault-injection run: the clients' requests and the responses that they got,
//! with times from a single clock. The consistency checks read nothing else.
//!
//! Every value is written at most once in a run, so a value that is read identifies the write that
//! stored it.

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use std::io::{BufRead as _, Write as _};
use std::path::Path;

/// Nanoseconds since the run began.
pub type Time = u64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Creates an object, which must not exist yet.
    Create { value: String },
    /// Updates an object, on the condition that it still has the resourceVersion at which the value
    /// `expected` was read.
    Update { expected: String, value: String },
    /// A consistent GET.
    Read,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A write was acknowledged, or a read returned this value.
    Done { value: String, revision: u64 },
    /// There is no such object.
    Absent,
    /// A create found that the object exists, or an update found a value other than `expected`.
    Conflict,
    /// The request certainly had no effect: the server said so, or no connection was made.
    Refused,
    /// The request may have taken effect, or may take effect later.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub server: String,
    pub key: String,
    pub action: Action,
    pub invoked: Time,
    pub returned: Time,
    pub outcome: Outcome,
}

impl Operation {
    /// The value that the operation tried to write, or `None` for a read.
    pub fn value(&self) -> Option<&str> {
        match &self.action {
            Action::Create { value } | Action::Update { value, .. } => Some(value),
            Action::Read => None,
        }
    }

    /// The revision of a write that was acknowledged.
    pub fn acknowledged(&self) -> Option<u64> {
        match (&self.action, &self.outcome) {
            (Action::Read, _) => None,
            (_, Outcome::Done { revision, .. }) => Some(*revision),
            _ => None,
        }
    }
}

/// A step that the test has performed on the cluster, such as killing a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// When the step began. It took effect at some time between `since` and `at`.
    pub since: Time,
    /// When the step had finished.
    pub at: Time,
    pub what: String,
    /// Whether the step makes the leader unavailable. If so, the time until the next successful
    /// write is measured.
    pub fault: bool,
}

/// An object at the end of the run, with all values that were written to it, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Final {
    pub key: String,
    pub values: Vec<String>,
}

/// An object that was restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub key: String,
    pub values: Vec<String>,
    pub revision: u64,
}

/// A restore of the cluster from a backup. The writes after the backup are expected to be lost, and
/// all earlier writes must be kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// A time at which all old servers had stopped, and no restored server had started yet.
    pub at: Time,
    /// The revision of the backup.
    pub revision: u64,
    /// The lowest revision that a write after the restore can have.
    pub since: u64,
    /// The objects in the restored cluster before its first write.
    pub objects: Vec<Kept>,
}

/// One line of a history file.
#[derive(Serialize, Deserialize)]
enum Line {
    Operation(Operation),
    Mark(Mark),
    Final(Final),
    Restored(Restored),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub operations: Vec<Operation>,
    pub marks: Vec<Mark>,
    pub end: Vec<Final>,
    pub restored: Option<Restored>,
}

impl History {
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let file =
            std::fs::File::create(path).with_context(|| format!("write {}", path.display()))?;
        let mut file = std::io::BufWriter::new(file);
        let lines = (self.operations.iter().cloned().map(Line::Operation))
            .chain(self.marks.iter().cloned().map(Line::Mark))
            .chain(self.end.iter().cloned().map(Line::Final))
            .chain(self.restored.iter().cloned().map(Line::Restored));
        for line in lines {
            serde_json::to_writer(&mut file, &line)?;
            file.write_all(b"\n")?;
        }
        Ok(file.flush()?)
    }

    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let file = std::fs::File::open(path).with_context(|| format!("read {}", path.display()))?;
        let mut history = History::default();
        for line in std::io::BufReader::new(file).lines() {
            match serde_json::from_str(&line?)? {
                Line::Operation(operation) => history.operations.push(operation),
                Line::Mark(mark) => history.marks.push(mark),
                Line::Final(object) => history.end.push(object),
                Line::Restored(restored) => history.restored = Some(restored),
            }
        }
        Ok(history)
    }
}
