//! Atomically replaces a stopped server's datastore, as a restore or a cluster reset does (ADR 50).
//! The result is a new cluster with one member, so the server's *enrollment* is replaced too. The
//! enrollment is the set of files that identify this server as a member of a cluster.
//!
//! The new store is written to `db.part` and opened. Renaming `db.part` to `db.committed` commits
//! the replacement. After a crash from then on, whoever locks the directory next completes the
//! remaining steps. After an error, all steps are undone instead. The old store is never deleted.
//!
//! ```text
//! write db.part -> rename it to db.committed -> rename db to db.before-TIME -> rename db.committed to db
//! ```
//!
//! If `db` is an empty mount point or symlink, the new store is written to `db/restore.part`, committed as
//! `db/restore.committed`, and its files are then moved into `db`.

pub mod datastore_quota;
pub mod import;
mod keys;
pub mod metrics;
pub mod reset;
mod revision;
pub mod rotation;
pub mod salvage;
mod saved_files;
pub mod stored_objects;
#[cfg(test)]
mod tests;

use crate::config::ServerConfig;
use crate::config::settings::cache::Cache;
use crate::quorum::enrollment::{self, Enrollment};
use anyhow::{Context as _, Result, bail, ensure};
use caravel_api::KeyRange;
use caravel_client::describe;
use caravel_store::StoreConfig;
use caravel_store::backup::{self, Backup, BackupError};
use saved_files::SavedFiles;
use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

const CURRENT: &str = "db";
const PARTIAL: &str = "db.part";
const COMMITTED: &str = "db.committed";
const PARTIAL_INSIDE: &str = "db/restore.part";
const COMMITTED_INSIDE: &str = "db/restore.committed";
/// The entries of a store's directory. `guard` is moved first: a store does not open without that
/// file, so a crash cannot leave a half-moved store that looks valid.
const STORE_FILES: [&str; 3] = ["guard", "sled", "settings.json"];

/// The records that a new cluster does not inherit: the old cluster's members, and its pending
/// rotation of the encryption key.
pub(crate) fn excluded_ranges() -> [KeyRange; 2] {
    [caravel_peers::roster::range(), rotation::range()]
}

/// A lock on the data directory. A server holds it until its store is open.
pub(crate) struct Datastore<'a> {
    config: &'a ServerConfig,
    directory: File,
    /// The old and the new name of each rename since a replacement began.
    renames: RefCell<Vec<(String, String)>>,
    #[cfg(test)]
    steps_before_failure: std::cell::Cell<Option<u32>>,
}

impl<'a> Datastore<'a> {
    /// Locks the data directory, and completes or discards an interrupted replacement.
    pub fn lock(config: &'a ServerConfig) -> Result<Self> {
        let dir = &config.data_dir;
        let directory = create_dir(dir)
            .and_then(|()| File::open(dir))
            .with_context(|| format!("open {}", dir.display()))?;
        match directory.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!(
                "{} is in use by a starting server, a restore or a reset",
                dir.display()
            ),
            Err(TryLockError::Error(error)) => {
                tracing::warn!(%error, "the data directory cannot be locked")
            }
        }
        let locked = Self {
            config,
            directory,
            renames: RefCell::default(),
            #[cfg(test)]
            steps_before_failure: None.into(),
        };
        locked.remove_partial()?;
        for committed in [COMMITTED_INSIDE, COMMITTED] {
            if locked.path(committed).exists() {
                locked.resume(committed)?;
            }
        }
        Ok(locked)
    }

    pub fn ensure_stopped(&self) -> Result<()> {
        let db = self.path(CURRENT);
        ensure!(
            !caravel_store::is_open(&db),
            "a server runs on {}: stop it first, with `systemctl stop caravel-server` (or caravel) if it has a unit",
            db.display()
        );
        Ok(())
    }

    pub fn current(&self) -> StoreConfig {
        self.store(CURRENT)
    }

    /// Replaces the store with the contents of `backup`, and returns the new path of the old store,
    /// if there was one. `keys` is a directory of encryption keys, which this machine adopts.
    /// `progress` is called with the number of objects that have been written.
    pub fn replace(
        &self,
        backup: Backup<'_>,
        keys: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<PathBuf>> {
        self.ensure_stopped()?;
        let db = self.path(CURRENT);
        let is_mount = self.is_mount()?;
        // An empty mount point or symlink means that the administrator wants the store on another
        // disk, so the new store is written inside `db`.
        let is_inside = (is_mount || db.is_symlink()) && !caravel_store::contains_datastore(&db);
        ensure!(
            is_inside || !is_mount,
            "{} is a mount point and cannot be replaced: mount its parent instead",
            db.display()
        );
        let (partial, committed) = if is_inside {
            (PARTIAL_INSIDE, COMMITTED_INSIDE)
        } else {
            (PARTIAL, COMMITTED)
        };
        let own_keys = self.current().keys_dir;
        if let Some(keys) = keys {
            keys::check(keys, &own_keys)?;
        }
        let old_keys = SavedFiles::read(&own_keys)?;
        let old_enrollment = SavedFiles::read(&self.config.etc_dir.join(enrollment::DIR))?;
        // Start a new list of renames for `undo`.
        self.renames.take();
        let attempt = || {
            let cluster = self.write(partial, backup, keys, progress)?;
            self.step(|| keys.map_or(Ok(()), |keys| keys::adopt(keys, &own_keys)))?;
            self.rename(partial, committed)?;
            if is_inside {
                self.move_up()?;
            }
            self.complete(committed, cluster)
        };
        attempt().map_err(|error| match self.undo(&old_enrollment, &old_keys) {
            Ok(()) => error.context("nothing was changed"),
            Err(undo) => error.context(format!(
                "the changes could not be undone ({}). Correct that, and run the command again",
                describe(&undo)
            )),
        })
    }

    /// After the cluster has refused to let this server join, moves the store aside and deletes the
    /// enrollment. Returns the store's new path.
    pub fn abandon(&self) -> Result<PathBuf> {
        let old = if self.is_mount()? || self.path(CURRENT).is_symlink() {
            let name = self.free_name("db/before")?;
            self.move_down(&name)?;
            name
        } else {
            let name = self.free_name("db.before")?;
            self.rename(CURRENT, &name)?;
            name
        };
        enrollment::forget(&self.config.etc_dir)?;
        Ok(self.path(&old))
    }

    /// Writes and opens the new store, and returns its cluster's ID.
    fn write(
        &self,
        name: &str,
        mut backup: Backup<'_>,
        keys: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<String> {
        // A restored cluster gets a higher *generation* number than the original, which shows which
        // one is newer. Using the current time as the minimum also orders two restores of the same
        // snapshot.
        backup.min_generation = u64::try_from(caravel_api::time::now().as_second()).unwrap_or(0);
        backup.first_revision = Some(revision::first(
            backup.head.revision,
            caravel_api::clock::system(),
        ));
        // Have the restore return the record of the cluster's settings, which this server caches in
        // a file below.
        backup.capture.push(Cache::datastore_key());
        let mut store = self.store(name);
        if let Some(keys) = keys {
            keys.clone_into(&mut store.keys_dir);
        }
        let restored =
            backup::restore(&store, backup, &excluded_ranges(), progress).map_err(|error| {
                let operation = match error {
                    BackupError::Write(_) => format!("write {}", store.dir.display()),
                    BackupError::Open(_) | BackupError::Unopenable(_) => {
                        "restore the objects".into()
                    }
                    _ => "read the snapshot".into(),
                };
                anyhow::Error::new(error).context(operation)
            })?;
        let settings = Cache::of_restored(&restored, self.config);
        self.step(|| settings.map_or(Ok(()), |cache| cache.save(&store.dir)))?;
        Ok(restored.cluster)
    }

    /// Completes a replacement that was interrupted. Release 0.5.0 committed a store without
    /// opening it first, so the store may be unusable. An unusable store is set aside.
    fn resume(&self, committed: &str) -> Result<()> {
        self.ensure_stopped()?;
        let is_inside = committed == COMMITTED_INSIDE;
        if is_inside {
            self.move_up()?;
        }
        let new = self.store(if is_inside { CURRENT } else { committed });
        let error = match backup::open_restored(&new) {
            Ok(cluster) => {
                tracing::warn!("completing an interrupted restore or reset");
                return self.complete(committed, cluster).map(drop);
            }
            Err(error) => error,
        };
        if is_inside {
            self.move_down(committed)?;
        }
        let failed = self.free_name(&committed.replace("committed", "failed"))?;
        self.rename(committed, &failed)?;
        tracing::warn!(%error, path = %self.path(&failed).display(), "an unfinished restore or reset was set aside, because its result cannot be opened");
        Ok(())
    }

    /// Runs the steps after the commit. Returns the new path of the old store, if there was one.
    fn complete(&self, committed: &str, cluster: String) -> Result<Option<PathBuf>> {
        self.enroll(cluster)?;
        if committed == COMMITTED_INSIDE {
            let committed = self.path(committed);
            self.step(|| {
                fs::remove_dir(&committed)
                    .and_then(|()| File::open(self.path(CURRENT))?.sync_all())
                    .with_context(|| format!("remove {}", committed.display()))
            })?;
            return Ok(None);
        }
        let old = self.move_aside()?;
        self.rename(COMMITTED, CURRENT)?;
        Ok(old)
    }

    /// Undoes the steps in reverse order, so that a crash during the undo leaves the same state as
    /// a crash during the replacement.
    fn undo(&self, enrollment: &SavedFiles, keys: &SavedFiles) -> Result<()> {
        let renames = self.renames.take();
        // The first rename is the commit, so it is undone last.
        if let Some(((partial, committed), later)) = renames.split_first() {
            for (from, to) in later.iter().rev() {
                create_dir(&self.path(from).with_file_name(""))?;
                self.rename(to, from)?;
            }
            enrollment.put_back()?;
            self.rename(committed, partial)?;
        }
        // Delete the new store first, because writing the old keys back may need its disk space.
        self.remove_partial()?;
        keys.put_back()
    }

    fn remove_partial(&self) -> Result<()> {
        for partial in [PARTIAL, PARTIAL_INSIDE].map(|name| self.path(name)) {
            if partial.exists() {
                fs::remove_dir_all(&partial)
                    .with_context(|| format!("remove {}", partial.display()))?;
            }
        }
        Ok(())
    }

    /// Moves the files of `db/restore.committed` into `db`.
    fn move_up(&self) -> Result<()> {
        let committed = self.path(COMMITTED_INSIDE);
        let names = fs::read_dir(&committed)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let names: Vec<OsString> =
            names.with_context(|| format!("list {}", committed.display()))?;
        let taken = names
            .iter()
            .map(|name| self.path(CURRENT).join(name))
            .find(|path| path.exists() && !path.ends_with("settings.json"));
        if let Some(taken) = taken {
            bail!(
                "an interrupted restore would replace {}: remove either that store or {}",
                taken.display(),
                committed.display()
            );
        }
        for name in names.iter().map(|name| name.display()) {
            self.rename(
                &format!("{COMMITTED_INSIDE}/{name}"),
                &format!("{CURRENT}/{name}"),
            )?;
        }
        Ok(())
    }

    /// Moves the store's files from `db` into `dir`, which is a directory inside `db`.
    fn move_down(&self, dir: &str) -> Result<()> {
        let path = self.path(dir);
        create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        for name in STORE_FILES {
            let from = format!("{CURRENT}/{name}");
            if self.path(&from).exists() {
                self.rename(&from, &format!("{dir}/{name}"))?;
            }
        }
        Ok(())
    }

    /// Replaces the enrollment with one in which this server is the founder of `cluster`.
    fn enroll(&self, cluster: String) -> Result<()> {
        let founder = Enrollment {
            cluster,
            id: self.current().node_id,
            founder: true,
            admitted: true,
            peers: Vec::new(),
            token: None,
            created_by: enrollment::creator(&self.config.etc_dir),
        };
        let etc = &self.config.etc_dir;
        self.step(|| enrollment::forget(etc))?;
        self.step(|| founder.save(etc))?;
        File::open(etc)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("sync {}", etc.display()))
    }

    fn move_aside(&self) -> Result<Option<PathBuf>> {
        if !self.path(CURRENT).exists() {
            return Ok(None);
        }
        let name = self.free_name("db.before")?;
        self.rename(CURRENT, &name)?;
        Ok(Some(self.path(&name)))
    }

    /// An unused name of the form `PREFIX-TIME`.
    fn free_name(&self, prefix: &str) -> Result<String> {
        let seconds = caravel_api::time::now().as_second()..i64::MAX;
        let mut names = seconds.map(|second| format!("{prefix}-{second}"));
        names
            .find(|name| !self.path(name).exists())
            .context("no name is free for the old datastore")
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let renaming = || format!("rename {} to {to}", self.path(from).display());
        caravel_host::files::rename(self.path(from), self.path(to)).with_context(renaming)?;
        self.renames.borrow_mut().push((from.into(), to.into()));
        self.step(|| {
            File::open(self.path(to).with_file_name("."))
                .and_then(|dir| dir.sync_all())
                .with_context(renaming)
        })
    }

    /// Runs `change`. A test can inject a failure after any such step.
    fn step(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        change()?;
        #[cfg(test)]
        if let Some(steps) = self.steps_before_failure.take() {
            self.steps_before_failure.set(steps.checked_sub(1));
            ensure!(steps > 0, "an injected failure");
        }
        Ok(())
    }

    fn is_mount(&self) -> Result<bool> {
        let device = self.directory.metadata()?.dev();
        let db = self.path(CURRENT).symlink_metadata();
        Ok(db.is_ok_and(|db| db.dev() != device))
    }

    fn store(&self, name: &str) -> StoreConfig {
        StoreConfig {
            address: self.config.peer_address(),
            ..StoreConfig::single(self.path(name), self.config.etc_dir.join("keys"))
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.config.data_dir.join(name)
    }
}

fn create_dir(dir: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}
