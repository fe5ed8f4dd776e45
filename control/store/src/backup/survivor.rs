//! Reads a stopped replica's disk as a backup, for a cluster that has lost its quorum (ADR 50).
//!
//! The whole log is applied, also beyond the commit index: a follower has acknowledged writes before it learns that they are
//! committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::EntryPayload;

use super::{Backup, BackupError, BackupHead};
use crate::config::StoreConfig;
use crate::disk::io::open_log_entry;
use crate::disk::open::{OpenError, Recovered, is_begun, open};
use crate::raft::machine::replay;
use crate::state::Image;

/// The contents of one replica's disk.
pub struct Survivor {
    pub backup: Backup,
    /// The IDs of the other members, learners included.
    pub others: BTreeSet<u64>,
}

impl Survivor {
    /// Blocks while it reads. The store must not be open.
    ///
    /// # Errors
    /// A store that is absent, empty or damaged.
    pub fn read(config: &StoreConfig) -> Result<Self, BackupError> {
        if !is_begun(&config.dir) {
            return Err(BackupError::Empty(config.dir.clone()));
        }
        Self::of(open(config)?, config)
    }

    pub(crate) fn of(found: Recovered, config: &StoreConfig) -> Result<Self, BackupError> {
        if let Some(lost) = found.lost {
            return Err(OpenError::Lost(Box::new(lost)).into());
        }
        let mut state = found.state;
        let mut members = found.membership.membership().clone();
        let (mut backend, encryptor) = found.writer.into_parts();
        backend.scan_log(&mut |index, encrypted| {
            if found.applied.is_some_and(|applied| index <= applied.index) {
                return Ok(());
            }
            let entry = open_log_entry(&encryptor, index, encrypted)?;
            // A deposed leader's entries, left behind by an interrupted snapshot installation.
            if Some(entry.log_id) < found.applied {
                return Ok(());
            }
            if let EntryPayload::Membership(newer) = &entry.payload {
                members = newer.clone();
            }
            replay(&mut state, &entry, config.supports)
        })?;
        if state.count() == 0 {
            return Err(BackupError::Empty(config.dir.clone()));
        }
        let head = BackupHead {
            cluster: format!("{:032x}", found.identity.cluster),
            revision: state.revision().0,
            objects: state.count() as u64,
            created: 0,
        };
        let ids = members.nodes().map(|(id, _)| *id);
        Ok(Survivor {
            backup: Backup {
                head,
                image: Image(Arc::new(state)),
                min_generation: 0,
            },
            others: ids.filter(|id| *id != found.identity.node).collect(),
        })
    }
}
