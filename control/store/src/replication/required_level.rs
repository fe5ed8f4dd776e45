//! The feature level that a log entry needs, and whether a replica may store or apply the entry.
//!
//! A *feature level* is a version of the log entry formats. Each release supports the levels up to
//! some number, and the cluster's own level rises once all members support a higher one. Level 2
//! added *splices*, which are updates encoded as deltas, and the command that raises the level.

use openraft::EntryPayload;

use crate::objects::txn::Change;
use crate::raft::{Batch, Command, LogEntry};
use crate::replication::level::{Level, LevelError};

/// The level that a replica must support to read or apply `command`.
pub(crate) fn of_command(command: &Command) -> Level {
    match command {
        Command::Raise(raise) => raise.to.max(Level::SPLICES),
        Command::Batch(batch) => of_batch(batch),
    }
}

pub(crate) fn of_batch(batch: &Batch) -> Level {
    let mut changes = batch.0.iter().flat_map(|proposal| &proposal.txn.changes);
    match changes.any(|change| matches!(change, Change::Splice { .. })) {
        true => Level::SPLICES,
        false => Level::FIRST,
    }
}

/// Checks that a replica that supports the levels up to `supports` may store this entry in its log.
pub(crate) fn check_readable(entry: &LogEntry, supports: Level) -> Result<(), LevelError> {
    match of_entry(entry) {
        needs if needs > supports => Err(LevelError::Newer {
            index: entry.log_id.index,
            needs,
            supports,
        }),
        _ => Ok(()),
    }
}

/// Checks that the replica may apply this entry. The replica must be able to read it, and a batch
/// of transactions must not need more than `level`, the cluster's current level.
pub(crate) fn check_applicable(
    entry: &LogEntry,
    level: Level,
    supports: Level,
) -> Result<(), LevelError> {
    check_readable(entry, supports)?;
    match &entry.payload {
        EntryPayload::Normal(command @ Command::Batch(_)) if of_command(command) > level => {
            Err(LevelError::Early {
                index: entry.log_id.index,
                needs: of_command(command),
                level,
            })
        }
        _ => Ok(()),
    }
}

/// The level that a replica must support to store this entry in its log.
pub(crate) fn of_entry(entry: &LogEntry) -> Level {
    match &entry.payload {
        EntryPayload::Normal(command) => of_command(command),
        EntryPayload::Blank | EntryPayload::Membership(_) => Level::FIRST,
    }
}
