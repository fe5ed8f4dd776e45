//! Reads a stopped replica's disk as a backup, for a cluster that has lost its quorum (ADR 50).
//!
//! The whole log is applied, even beyond the commit index. A follower stores an entry before it
//! learns that the entry is committed, so entries beyond its commit index may have been
//! acknowledged to clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::{Key, KeyRange};
use openraft::EntryPayload;

use super::{Backup, BackupError, BackupHead, Source};
use crate::disk::io::decrypt_log_entry;
use crate::disk::open::{OpenError, Recovered, contains_datastore, open};
use crate::disk::record::Identity;
use crate::objects::entry::Entry;
use crate::objects::state::{Image, State};
use crate::objects::stubs::Stubs;
use crate::raft::machine::replay;
use crate::store::config::StoreConfig;

/// The contents of one replica's disk.
pub struct Survivor {
    pub backup: Backup<'static>,
    /// The IDs of the other members, learners included.
    pub others: BTreeSet<u64>,
}

impl Survivor {
    /// Reads the disk, and blocks meanwhile. The store must not be open.
    ///
    /// # Errors
    /// The store is absent, empty or damaged.
    pub fn read(config: &StoreConfig) -> Result<Self, BackupError> {
        if !contains_datastore(&config.dir) {
            return Err(BackupError::Empty(config.dir.clone()));
        }
        Self::of(open(config)?, config)
    }

    /// As [`Survivor::read`], but the objects in `ranges` are left out, and are never all in
    /// memory at once. Also returns the key of each such object, with the size that the datastore's
    /// quota charges for the object.
    ///
    /// # Errors
    /// As [`Survivor::read`].
    pub fn read_without(
        config: &StoreConfig,
        ranges: Vec<KeyRange>,
    ) -> Result<(Self, Vec<(Key, u64)>), BackupError> {
        // The objects in `ranges` are loaded as stubs: placeholders that have only an object's key,
        // revision and size.
        let stubs = Arc::new(Stubs::new(ranges));
        let mut survivor = Self::read(&StoreConfig {
            stubs: Some(stubs.clone()),
            ..config.clone()
        })?;
        let mut left_out = Vec::new();
        if let Source::Memory(image, _) = &mut survivor.backup.source {
            let state = Arc::make_mut(&mut image.0);
            state.set_stubs(None);
            let covered = state
                .entries_after(None)
                .filter(|entry| stubs.covers(&entry.key));
            left_out.extend(covered.map(|stub| (stub.key.clone(), Stubs::footprint(stub))));
        }
        survivor.remove(|entry| stubs.covers(&entry.key));
        Ok((survivor, left_out))
    }

    /// Removes objects from the backup. The disk does not change.
    pub fn remove(&mut self, matches: impl Fn(&Entry) -> bool) {
        if let Source::Memory(image, _) = &mut self.backup.source {
            let state = Arc::make_mut(&mut image.0);
            state.forget_where(matches);
            self.backup.head.objects = state.count() as u64;
        }
    }

    pub(crate) fn of(recovered: Recovered, config: &StoreConfig) -> Result<Self, BackupError> {
        if let Some(lost) = recovered.unreadable_objects {
            return Err(OpenError::Lost(Box::new(lost)).into());
        }
        let mut state = recovered.state;
        let mut members = recovered.membership.membership().clone();
        let (mut backend, encryptor) = recovered.writer.into_parts();
        backend.scan_log(&mut |index, encrypted| {
            if recovered
                .applied
                .is_some_and(|applied| index <= applied.index)
            {
                return Ok(());
            }
            let entry = decrypt_log_entry(&encryptor, index, encrypted)?;
            // Skip an entry that has a higher index than the applied entry, but an older term. It
            // is a deposed leader's, and an interrupted snapshot installation left it behind.
            if Some(entry.log_id) < recovered.applied {
                return Ok(());
            }
            if let EntryPayload::Membership(newer) = &entry.payload {
                members = newer.clone();
            }
            replay(&mut state, &entry, config.supports)
        })?;
        let members = members.nodes().map(|(id, _)| *id).collect();
        Self::new(state, recovered.identity, members, config)
    }

    pub(super) fn new(
        state: State,
        identity: Identity,
        mut members: BTreeSet<u64>,
        config: &StoreConfig,
    ) -> Result<Self, BackupError> {
        if state.count() == 0 {
            return Err(BackupError::Empty(config.dir.clone()));
        }
        let head = BackupHead {
            cluster: format!("{:032x}", identity.cluster),
            revision: state.revision().0,
            objects: state.count() as u64,
            created: 0,
            scheduled_by: None,
        };
        members.remove(&identity.node);
        let level = state.level();
        let source = Source::Memory(Image(Arc::new(state)), None);
        Ok(Survivor {
            backup: Backup::new(head, level, source),
            others: members,
        })
    }
}
