//! Fake clients of a shared file system such as NFS, for tests. A real local directory stands in
//! for the file system (the *share*). A *client* is one pod's connection to the share, and is
//! identified by its *home*, the local directory that holds the client's mounts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

use caravel_pod::shared_fs::Share;

use super::FakeMounter;
use crate::error::{Cause, io as failed};
use crate::remote::shared::{Clients, Secret, home};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareState {
    Live,
    /// The client was cut off, and its pending writes were discarded.
    Aborted,
    /// The client has stopped after flushing its pending writes.
    Unmounted,
}

#[derive(Debug, Default)]
pub(super) struct Shares {
    backing: PathBuf,
    is_reachable: bool,
    /// The client's ID and the volume's directory, by the client's home directory.
    homes: BTreeMap<PathBuf, (u64, PathBuf)>,
    states: BTreeMap<u64, ShareState>,
}

impl Shares {
    fn live(&mut self, home: &Path) -> Option<&mut ShareState> {
        let (id, _) = self.homes.get(home)?;
        let state = self.states.get_mut(id);
        state.filter(|state| **state == ShareState::Live)
    }

    /// Simulates a reboot of the node, which aborts all clients.
    pub(super) fn reboot(&mut self) {
        for (id, _) in std::mem::take(&mut self.homes).into_values() {
            self.states.insert(id, ShareState::Aborted);
        }
    }
}

impl FakeMounter {
    /// Creates a mounter whose shares are all backed by the directory `backing`.
    pub fn with_shares(backing: PathBuf) -> Self {
        let mounter = Self::default();
        mounter.shares().backing = backing;
        mounter.set_shares_reachable(true);
        mounter
    }

    /// While the file servers are unreachable, a client can neither connect nor flush.
    pub fn set_shares_reachable(&self, is_reachable: bool) {
        self.shares().is_reachable = is_reachable;
    }

    /// The ID of the client that is mounted at `target`, and the real directory of its volume.
    pub fn share_at(&self, target: &Path) -> Option<(u64, PathBuf)> {
        // Return `None` unless `target` is in the fake mount table.
        self.table().get(target)?;
        self.shares().homes.get(home(target)).cloned()
    }

    /// # Panics
    /// The ID is not from [`Self::share_at`].
    pub fn share_state(&self, id: u64) -> ShareState {
        self.shares().states[&id]
    }

    pub(super) fn shares(&self) -> MutexGuard<'_, Shares> {
        self.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clients for FakeMounter {
    fn connect(&self, share: &Share, _: &Secret, home: &Path, _: &str) -> Result<File, Cause> {
        let mut shares = self.shares();
        if !shares.is_reachable {
            return Err(failed("mount", share.path.as_ref())(
                io::ErrorKind::TimedOut.into(),
            ));
        }
        if shares.live(home).is_none() {
            let id = shares.states.len() as u64;
            let directory = shares.backing.join(&share.directory);
            shares.states.insert(id, ShareState::Live);
            shares.homes.insert(home.to_owned(), (id, directory));
        }
        File::open(&shares.backing).map_err(failed("open", &shares.backing))
    }

    fn join(&self, home: &Path, other: &Path) -> io::Result<()> {
        let mut shares = self.shares();
        let client = shares.homes.get(other).cloned();
        let client = client.ok_or(io::ErrorKind::NotFound)?;
        shares.homes.insert(home.to_owned(), client);
        Ok(())
    }

    fn has_other_users(&self, home: &Path) -> bool {
        let mut shares = self.shares();
        let is_live = shares.live(home).is_some();
        let client = shares.homes.get(home);
        let users = shares.homes.values().filter(|other| Some(*other) == client);
        is_live && users.count() > 1
    }

    fn is_live(&self, home: &Path) -> bool {
        self.shares().live(home).is_some()
    }

    fn disconnect(&self, home: &Path) -> io::Result<()> {
        let has_other_users = self.has_other_users(home);
        let mut shares = self.shares();
        let is_reachable = shares.is_reachable;
        match shares.live(home).filter(|_| !has_other_users) {
            Some(_) if !is_reachable => return Err(io::ErrorKind::TimedOut.into()),
            Some(state) => *state = ShareState::Unmounted,
            None => {}
        }
        shares.homes.remove(home);
        Ok(())
    }

    fn abort(&self, home: &Path) -> io::Result<()> {
        if let Some(state) = self.shares().live(home) {
            *state = ShareState::Aborted;
        }
        Ok(())
    }
}
