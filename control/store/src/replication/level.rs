//! The cluster's feature level: the log entry formats and semantics that every member supports.
//!
//! The level is a number in the replicated state, 1 in a new cluster. A release supports the levels
//! from 1 to [`Level::HIGHEST`]. A leader proposes only entries of the cluster's level or below. A
//! special entry raises the level once every member, voter or learner, has reported support for a
//! higher level. The level is never lowered, since an older release could not read what was written
//! meanwhile. If a replica's release does not support the level of an entry, the replica stops with
//! an error. It never skips the entry.
//!
//! To change a format or an entry's semantics, add a level here and keep the old behaviour for the
//! levels below it.
//!
//! The module also has [`Halt`], the signal with which a replica stops itself.

use std::collections::BTreeMap;
use std::fmt;

use tokio::sync::watch;

use crate::objects::txn::Epoch;

/// A feature level: a version of the log entry formats and their semantics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Level(pub u32);

impl Level {
    /// The level of a new cluster.
    pub const FIRST: Level = Level(1);
    /// An update may be logged as a delta (`Change::Splice`), and stored state records its level.
    pub const SPLICES: Level = Level(2);
    /// The highest level that this release supports. It supports all lower ones too.
    pub const HIGHEST: Level = Level::SPLICES;

    /// The level of a server that reports `reported`. Releases that predate feature levels report
    /// 0, which means the first level.
    #[must_use]
    pub fn from_reported(reported: u32) -> Level {
        Level(reported.max(Level::FIRST.0))
    }
}

impl Default for Level {
    fn default() -> Self {
        Level::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The command that raises the level. `epoch` is the leader's term in which the command was
/// proposed. In any other term the command has no effect, because the membership may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raise {
    pub epoch: Epoch,
    pub to: Level,
}

/// Why the level was not raised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaiseError {
    #[error(
        "the level of the cluster stays at {level}: server {server} supports no more. Start the newer release there, or remove it"
    )]
    Unsupported { server: u64, level: Level },
    #[error("the level of the cluster stays as it is: server {0} did not report what it supports")]
    Unheard(u64),
    #[error("this server is no longer the leader")]
    Deposed,
    #[error("the outcome is unknown: the level may have been raised")]
    Unknown,
}

/// A log entry or a state needs a higher level than this release supports, or than the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LevelError {
    #[error(
        "log entry {index} is of level {needs}, and this release supports levels up to {supports}. Start the release that the \
         other servers run, or a newer one"
    )]
    Newer {
        index: u64,
        needs: Level,
        supports: Level,
    },
    #[error(
        "log entry {index} is of level {needs}, and was proposed while the cluster was at level {level}"
    )]
    Early {
        index: u64,
        needs: Level,
        level: Level,
    },
    #[error(
        "the state is of level {needs}, and this release supports levels up to {supports}. Start the release that wrote it, or a \
         newer one"
    )]
    State { needs: Level, supports: Level },
}

impl From<LevelError> for std::io::Error {
    fn from(error: LevelError) -> Self {
        std::io::Error::new(std::io::ErrorKind::Unsupported, error)
    }
}

/// Checks that this replica can hold a state of `level`. `supports` is the highest level that it
/// supports.
pub(crate) fn check_supported(level: Level, supports: Level) -> Result<(), LevelError> {
    if level > supports {
        return Err(LevelError::State {
            needs: level,
            supports,
        });
    }
    Ok(())
}

/// Returns the highest level that all members support, if it is above the cluster's `level`.
///
/// # Errors
/// A member has not reported its level, or it supports less than others and so prevents a raise.
pub(crate) fn level_to_raise_to(
    level: Level,
    members: impl Iterator<Item = u64>,
    reports: &BTreeMap<u64, Level>,
) -> Result<Option<Level>, RaiseError> {
    // The member that supports the lowest level, and that level.
    let mut weakest: Option<(u64, Level)> = None;
    let mut any_supports_more = false;
    for server in members {
        let supports = *reports.get(&server).ok_or(RaiseError::Unheard(server))?;
        if supports > level {
            any_supports_more = true;
        }
        if weakest.is_none_or(|(_, lowest)| supports < lowest) {
            weakest = Some((server, supports));
        }
    }
    match weakest {
        Some((_, lowest)) if lowest > level => Ok(Some(lowest)),
        Some((server, _)) if any_supports_more => Err(RaiseError::Unsupported { server, level }),
        _ => Ok(None),
    }
}

/// Signals that this replica has stopped itself, and holds the reason. A replica halts if it
/// receives a message that it cannot decode, or if one of its tasks panics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Halt(watch::Sender<Option<String>>);

impl Halt {
    /// Halts the replica. Only the first reason is kept.
    pub fn now(&self, why: String) {
        self.0.send_if_modified(|known| match known {
            Some(_) => false,
            None => {
                tracing::error!("{why}");
                *known = Some(why);
                true
            }
        });
    }

    pub fn is_halted(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until the replica halts, and returns the reason.
    pub async fn reason(&self) -> String {
        let mut halted = self.0.subscribe();
        let reason = halted.wait_for(Option::is_some).await;
        // Waiting cannot fail, because the sender lives as long as `self`.
        reason.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Case {
        name: &'static str,
        /// The cluster's level.
        level: Level,
        members: &'static [u64],
        /// Each server that has reported, with the level that it supports.
        reports: &'static [(u64, Level)],
        expected: Result<Option<Level>, RaiseError>,
    }

    #[test]
    fn the_level_rises_once_all_members_support_it() {
        let cases = [
            Case {
                name: "a single member",
                level: Level(1),
                members: &[1],
                reports: &[(1, Level(2))],
                expected: Ok(Some(Level(2))),
            },
            Case {
                name: "all three members support level 2",
                level: Level(1),
                members: &[1, 2, 3],
                reports: &[(1, Level(2)), (2, Level(2)), (3, Level(2))],
                expected: Ok(Some(Level(2))),
            },
            Case {
                name: "the level rises by several levels at once",
                level: Level(1),
                members: &[1, 2],
                reports: &[(1, Level(4)), (2, Level(3))],
                expected: Ok(Some(Level(3))),
            },
            Case {
                name: "one member supports less",
                level: Level(1),
                members: &[1, 2, 3],
                reports: &[(1, Level(2)), (2, Level(1)), (3, Level(2))],
                expected: Err(RaiseError::Unsupported {
                    server: 2,
                    level: Level(1),
                }),
            },
            Case {
                name: "one member has not reported",
                level: Level(1),
                members: &[1, 2, 3],
                reports: &[(1, Level(2)), (3, Level(2))],
                expected: Err(RaiseError::Unheard(2)),
            },
            Case {
                name: "a server that is not a member does not count",
                level: Level(1),
                members: &[1],
                reports: &[(1, Level(2)), (9, Level(1))],
                expected: Ok(Some(Level(2))),
            },
            Case {
                name: "nothing to raise",
                level: Level(2),
                members: &[1, 2],
                reports: &[(1, Level(2)), (2, Level(2))],
                expected: Ok(None),
            },
            Case {
                name: "the level is never lowered",
                level: Level(2),
                members: &[1, 2],
                reports: &[(1, Level(1)), (2, Level(1))],
                expected: Ok(None),
            },
        ];
        for case in cases {
            let reports = BTreeMap::from_iter(case.reports.iter().copied());
            let found = level_to_raise_to(case.level, case.members.iter().copied(), &reports);
            assert_eq!(found, case.expected, "{}", case.name);
        }
    }
}
