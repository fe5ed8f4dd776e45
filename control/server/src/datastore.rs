//! Atomically replaces a stopped server's datastore, as a restore or a cluster reset does (ADR 50).
//! The result is a new cluster with one member, so the server's *enrollment* is replaced too. The
//! enrollment is the set of files that identify this server as a member of a cluster.
//!
//! [`Datastore::replace`] takes these steps in the data directory. If `db` is an empty mount point
//! or symlink, it cannot be renamed, so the steps happen *inside* it:
//!
//! ```text
//!             normally                          inside `db`
//! write       db.part                           db/restore.part
//! commit      rename it to db.committed         rename it to db/restore.committed
//!                                               move its files into db (`move_up`)
//! complete    replace the enrollment            replace the enrollment
//!             rename db to db.before-TIME       remove the empty db/restore.committed
//!             rename db.committed to db
//! ```
//!
//! After an error, `undo` reverses all steps. After a crash, the next [`Datastore::lock`] deletes
//! an uncommitted store, or completes a committed one (`resume`). The old store is never deleted.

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
    /// The renames since a replacement began, for `undo`.
    renames: RefCell<Vec<Rename>>,
    #[cfg(test)]
    steps_before_failure: std::cell::Cell<Option<u32>>,
}

/// The old and the new path of a rename, both relative to the data directory.
struct Rename {
    from: String,
    to: String,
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

    /// The configuration of the store in `db`.
    pub fn current(&self) -> StoreConfig {
        self.store(CURRENT)
    }

    /// Replaces the store with the contents of `backup`, and returns the new path of the old store,
    /// if there was one. This machine adopts the encryption keys in `new_keys_dir`.
    /// `progress` is called with the number of objects that have been written.
    pub fn replace(
        &self,
        backup: Backup<'_>,
        new_keys_dir: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<PathBuf>> {
        self.ensure_stopped()?;
        let db = self.path(CURRENT);
        let is_mount = self.is_mount()?;
        // An empty mount point or symlink means that the administrator wants the store on another
        // disk, so the new store is written inside `db`.
        let is_inside_db = (is_mount || db.is_symlink()) && !caravel_store::contains_datastore(&db);
        ensure!(
            is_inside_db || !is_mount,
            "{} is a mount point and cannot be replaced: mount its parent instead",
            db.display()
        );
        let (partial, committed) = if is_inside_db {
            (PARTIAL_INSIDE, COMMITTED_INSIDE)
        } else {
            (PARTIAL, COMMITTED)
        };
        let own_keys_dir = self.current().keys_dir;
        if let Some(new_keys_dir) = new_keys_dir {
            keys::check(new_keys_dir, &own_keys_dir)?;
        }
        // Prepare for `undo`: copy the keys and the enrollment into memory.
        let old_keys = SavedFiles::read(&own_keys_dir)?;
        let old_enrollment = SavedFiles::read(&self.config.etc_dir.join(enrollment::DIR))?;
        self.renames.borrow_mut().clear();
        let attempt = || {
            let cluster = self.write(partial, backup, new_keys_dir, progress)?;
            if let Some(new_keys_dir) = new_keys_dir {
                keys::adopt(new_keys_dir, &own_keys_dir)?;
            }
            self.failpoint()?;
            // This rename is the commit.
            self.rename(partial, committed)?;
            if is_inside_db {
                self.move_up()?;
            }
            self.complete(committed, cluster)
        };
        attempt().map_err(|error| match self.undo(&old_enrollment, &old_keys) {
            Ok(()) => error.context("nothing was changed"),
            Err(undo_error) => error.context(format!(
                "the changes could not be undone ({}). Correct that, and run the command again",
                describe(&undo_error)
            )),
        })
    }

    /// After the cluster has refused to let this server join, moves the store aside and deletes the
    /// enrollment. Returns the store's new path.
    pub fn abandon(&self) -> Result<PathBuf> {
        // A mount point or symlink must stay in place, so its files move into a subdirectory.
        let moved_to = if self.is_mount()? || self.path(CURRENT).is_symlink() {
            let name = self.free_name("db/before")?;
            self.move_down(&name)?;
            name
        } else {
            let name = self.free_name("db.before")?;
            self.rename(CURRENT, &name)?;
            name
        };
        enrollment::forget(&self.config.etc_dir)?;
        Ok(self.path(&moved_to))
    }

    /// Writes and opens the new store, and returns its cluster's ID.
    fn write(
        &self,
        name: &str,
        mut backup: Backup<'_>,
        keys_dir: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<String> {
        // A cluster's *generation* number rises with each restore, to show which cluster is newer.
        // It is at least the current time, so that two restores of one snapshot get different
        // numbers.
        backup.min_generation = u64::try_from(caravel_api::time::now().as_second()).unwrap_or(0);
        // The new cluster must not reuse a revision of an earlier cluster.
        let overrides = backup.overrides.values().flatten();
        let revisions = overrides.map(|entry| entry.revision.0);
        backup.first_revision = Some(revision::first(
            revisions.fold(backup.head.revision, u64::max),
            caravel_api::clock::trusted(),
        ));
        // Have the restore return the cluster's settings, so that they can be cached in a file.
        backup.capture.push(Cache::datastore_key());
        let mut store = self.store(name);
        if let Some(keys_dir) = keys_dir {
            store.keys_dir = keys_dir.to_owned();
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
        if let Some(settings) = Cache::of_restored(&restored, self.config) {
            settings.save(&store.dir)?;
        }
        self.failpoint()?;
        Ok(restored.cluster)
    }

    /// Completes a replacement that was interrupted after its commit. Release 0.5.0 committed a
    /// store without opening it first, so the store may be unusable. Such a store is set aside.
    fn resume(&self, committed: &str) -> Result<()> {
        self.ensure_stopped()?;
        let is_inside_db = committed == COMMITTED_INSIDE;
        if is_inside_db {
            self.move_up()?;
        }
        let new_store = self.store(if is_inside_db { CURRENT } else { committed });
        match backup::open_restored(&new_store) {
            Ok(cluster) => {
                tracing::warn!("completing an interrupted restore or reset");
                self.complete(committed, cluster)?;
            }
            Err(error) => {
                // Reverse `move_up`, and rename the store to `*.failed-TIME`.
                if is_inside_db {
                    self.move_down(committed)?;
                }
                let failed = self.free_name(&committed.replace("committed", "failed"))?;
                self.rename(committed, &failed)?;
                tracing::warn!(%error, path = %self.path(&failed).display(), "an unfinished restore or reset was set aside, because its result cannot be opened");
            }
        }
        Ok(())
    }

    /// Runs the steps after the commit. Returns the new path of the old store, if there was one.
    fn complete(&self, committed: &str, cluster: String) -> Result<Option<PathBuf>> {
        self.enroll(cluster)?;
        if committed == COMMITTED_INSIDE {
            let emptied_dir = self.path(COMMITTED_INSIDE);
            fs::remove_dir(&emptied_dir)
                .and_then(|()| sync_dir(&self.path(CURRENT)))
                .with_context(|| format!("remove {}", emptied_dir.display()))?;
            self.failpoint()?;
            return Ok(None);
        }
        let old_store = self.move_aside()?;
        self.rename(COMMITTED, CURRENT)?;
        Ok(old_store)
    }

    /// Undoes the steps in reverse order, so that a crash during the undo leaves the same state as
    /// a crash during the replacement.
    fn undo(&self, old_enrollment: &SavedFiles, old_keys: &SavedFiles) -> Result<()> {
        let renames = self.renames.take();
        // The first rename is the commit. Before it, the old store and enrollment are untouched.
        if let Some((commit, after_commit)) = renames.split_first() {
            for Rename { from, to } in after_commit.iter().rev() {
                // The parent may be `db/restore.committed`, which `complete` has removed.
                let parent = self.path(from).with_file_name("");
                create_dir(&parent)?;
                self.rename(to, from)?;
            }
            old_enrollment.put_back()?;
            self.rename(&commit.to, &commit.from)?;
        }
        // Delete the new store first, because writing the old keys back may need its disk space.
        self.remove_partial()?;
        old_keys.put_back()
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
        let source_dir = self.path(COMMITTED_INSIDE);
        let listed = fs::read_dir(&source_dir)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let names: Vec<OsString> =
            listed.with_context(|| format!("list {}", source_dir.display()))?;
        // Never overwrite the files of another store. Only the cached settings may be replaced.
        let taken = names
            .iter()
            .map(|name| self.path(CURRENT).join(name))
            .find(|path| path.exists() && !path.ends_with("settings.json"));
        if let Some(taken) = taken {
            bail!(
                "an interrupted restore would replace {}: remove either that store or {}",
                taken.display(),
                source_dir.display()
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
        enrollment::forget(etc)?;
        self.failpoint()?;
        founder.save(etc)?;
        self.failpoint()?;
        sync_dir(etc).with_context(|| format!("sync {}", etc.display()))
    }

    /// Renames `db`, if it exists, to `db.before-TIME`, and returns that path.
    fn move_aside(&self) -> Result<Option<PathBuf>> {
        if !self.path(CURRENT).exists() {
            return Ok(None);
        }
        let name = self.free_name("db.before")?;
        self.rename(CURRENT, &name)?;
        Ok(Some(self.path(&name)))
    }

    /// An unused name of the form `PREFIX-TIME`. If the current second is taken, it tries the next.
    fn free_name(&self, prefix: &str) -> Result<String> {
        let seconds = caravel_api::time::now().as_second()..i64::MAX;
        let mut names = seconds.map(|second| format!("{prefix}-{second}"));
        names
            .find(|name| !self.path(name).exists())
            .context("no name is free for the old datastore")
    }

    /// Renames a path below the data directory durably, and records the rename for `undo`.
    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let renaming = || format!("rename {} to {to}", self.path(from).display());
        caravel_host::files::rename(self.path(from), self.path(to)).with_context(renaming)?;
        self.renames.borrow_mut().push(Rename {
            from: from.into(),
            to: to.into(),
        });
        let parent = self.path(to).with_file_name(".");
        sync_dir(&parent).with_context(renaming)?;
        self.failpoint()
    }

    /// Marks the end of a step, where a test can inject a failure. It does nothing outside tests.
    fn failpoint(&self) -> Result<()> {
        #[cfg(test)]
        if let Some(steps) = self.steps_before_failure.take() {
            ensure!(steps > 0, "an injected failure");
            self.steps_before_failure.set(Some(steps - 1));
        }
        Ok(())
    }

    /// Whether `db` is on another file system than the data directory.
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

fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

fn create_dir(dir: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}
