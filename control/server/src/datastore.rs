//! Replaces a stopped server's datastore with that of a new cluster, atomically (ADR 50).
//!
//! The new store is written to `db.part`. Renaming that to `db.committed` commits the replacement. The remaining steps can be repeated, and
//! whoever locks the directory next completes them. The old store is never deleted. If `db` is an empty mount point or symlink, the new
//! store is written to `db/restore.part` instead, committed as `db/restore.committed`, and its files are then moved into `db`.

mod revision;

use crate::config::ServerConfig;
use crate::enrollment::{self, Enrollment};
use crate::rotation;
use crate::settings::cache::Cache;
use anyhow::{Context as _, Result, bail, ensure};
use caravel_store::StoreConfig;
use caravel_store::backup::{self, Backup};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;

const CURRENT: &str = "db";
const PARTIAL: &str = "db.part";
const COMMITTED: &str = "db.committed";
const PARTIAL_INSIDE: &str = "db/restore.part";
const COMMITTED_INSIDE: &str = "db/restore.committed";

/// A lock on the data directory. A server holds it until its store is open.
pub(crate) struct Datastore<'a> {
    config: &'a ServerConfig,
    directory: File,
}

impl<'a> Datastore<'a> {
    /// Also completes or discards an interrupted replacement.
    pub fn lock(config: &'a ServerConfig) -> Result<Self> {
        let dir = &config.data_dir;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let directory = created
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
        let locked = Self { config, directory };
        for partial in [PARTIAL, PARTIAL_INSIDE].map(|name| locked.path(name)) {
            if partial.exists() {
                fs::remove_dir_all(&partial)
                    .with_context(|| format!("remove {}", partial.display()))?;
            }
        }
        if locked.path(COMMITTED_INSIDE).exists() {
            tracing::warn!("completing an interrupted restore");
            locked.ensure_stopped()?;
            locked.complete_inside()?;
        }
        if locked.path(COMMITTED).exists() {
            tracing::warn!("completing an interrupted restore or reset");
            locked.ensure_stopped()?;
            locked.complete()?;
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

    /// Returns the new path of the old store, if there was one. `progress` gets the number of written objects.
    pub fn replace(
        &self,
        backup: Backup,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<PathBuf>> {
        self.ensure_stopped()?;
        let db = self.path(CURRENT);
        let device = self.directory.metadata()?.dev();
        let is_mount = db.symlink_metadata().is_ok_and(|it| it.dev() != device);
        // The administrator has prepared another disk for the store.
        if (is_mount || db.is_symlink()) && !caravel_store::is_begun(&db) {
            self.write(PARTIAL_INSIDE, backup, progress)?;
            self.rename(PARTIAL_INSIDE, COMMITTED_INSIDE)?;
            return self.complete_inside().map(|()| None);
        }
        ensure!(
            !is_mount,
            "{} is a mount point and cannot be replaced: mount its parent instead",
            db.display()
        );
        self.write(PARTIAL, backup, progress)?;
        self.rename(PARTIAL, COMMITTED)?;
        self.complete()
    }

    fn write(&self, name: &str, mut backup: Backup, progress: &mut dyn FnMut(u64)) -> Result<()> {
        // Orders two restores of the same snapshot.
        backup.min_generation = u64::try_from(caravel_api::time::now().as_second()).unwrap_or(0);
        backup.first_revision = Some(revision::first(
            backup.head.revision,
            caravel_api::clock::system(),
        ));
        // The old cluster's members, and its pending key rotation.
        let left_out = [caravel_peers::roster::range(), rotation::range()];
        let store = self.store(name);
        let settings = Cache::of_backup(&backup, self.config);
        backup::restore(&store, backup, &left_out, progress)
            .with_context(|| format!("write {}", store.dir.display()))?;
        settings.map_or(Ok(()), |cache| cache.save(&store.dir))
    }

    fn complete(&self) -> Result<Option<PathBuf>> {
        self.enroll(COMMITTED)?;
        let old = self.move_aside()?;
        self.rename(COMMITTED, CURRENT)?;
        Ok(old)
    }

    fn complete_inside(&self) -> Result<()> {
        let committed = self.path(COMMITTED_INSIDE);
        let names = fs::read_dir(&committed)
            .and_then(|entries| entries.map(|it| Ok(it?.file_name())).collect());
        let names: Vec<OsString> =
            names.with_context(|| format!("list {}", committed.display()))?;
        let taken = names
            .iter()
            .map(|name| self.path(CURRENT).join(name))
            .find(|it| it.exists());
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
        self.enroll(CURRENT)?;
        fs::remove_dir(&committed)
            .and_then(|()| File::open(self.path(CURRENT))?.sync_all())
            .with_context(|| format!("remove {}", committed.display()))
    }

    fn enroll(&self, name: &str) -> Result<()> {
        let store = self.store(name);
        let founder = Enrollment {
            cluster: caravel_store::cluster_of(&store)?,
            id: store.node_id,
            founder: true,
            admitted: true,
            peers: Vec::new(),
        };
        let etc = &self.config.etc_dir;
        enrollment::forget(etc)?;
        founder.save(etc)?;
        File::open(etc)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("sync {}", etc.display()))
    }

    fn move_aside(&self) -> Result<Option<PathBuf>> {
        if !self.path(CURRENT).exists() {
            return Ok(None);
        }
        let seconds = caravel_api::time::now().as_second()..i64::MAX;
        let mut names = seconds.map(|second| format!("db.before-{second}"));
        let name = names
            .find(|name| !self.path(name).exists())
            .context("no name is free for the old datastore")?;
        self.rename(CURRENT, &name)?;
        Ok(Some(self.path(&name)))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        caravel_host::files::rename(self.path(from), self.path(to))
            .and_then(|()| File::open(self.path(to).with_file_name("."))?.sync_all())
            .with_context(|| format!("rename {} to {to}", self.path(from).display()))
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

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::{Encoded, Key};
    use caravel_store::backup::Survivor;
    use caravel_store::{Store, Txn};

    type Step = fn(&Datastore<'_>) -> Result<()>;

    const STEPS: [Step; 6] = [
        |it| it.write(PARTIAL, Survivor::read(&it.current())?.backup, &mut |_| ()),
        |it| it.rename(PARTIAL, COMMITTED),
        |it| enrollment::forget(&it.config.etc_dir),
        |it| it.enroll(COMMITTED),
        |it| it.move_aside().map(drop),
        |it| it.rename(COMMITTED, CURRENT),
    ];

    #[tokio::test]
    async fn a_crash_after_any_step_leaves_the_old_cluster_or_the_new_one() {
        for done in 1..=STEPS.len() {
            let dir = tempfile::tempdir().unwrap();
            let config = ServerConfig {
                data_dir: dir.path().join("data"),
                etc_dir: dir.path().join("etc"),
                ..ServerConfig::default()
            };
            let locked = Datastore::lock(&config).unwrap();
            assert!(Datastore::lock(&config).is_err());
            let old = Store::open(locked.current()).await.unwrap();
            let key = Key::from("/registry/core/secrets/kept");
            let object = Encoded::new(r#"{"metadata":{"name":"kept"}}"#).unwrap();
            old.commit(Txn::create(key.clone(), object)).await.unwrap();
            assert!(locked.ensure_stopped().is_err());
            old.shutdown().await;
            locked.enroll(CURRENT).unwrap();
            for step in &STEPS[..done] {
                step(&locked).unwrap();
            }
            drop(locked);

            let locked = Datastore::lock(&config).unwrap();
            let store = Store::open(locked.current()).await.unwrap();
            let enrolled = Enrollment::load(&config.etc_dir).unwrap().unwrap();
            let is_committed = done > 1;
            assert!(store.snapshot().entry(&key).is_some(), "step {done}");
            assert_eq!(enrolled.cluster().unwrap(), store.identity().cluster);
            assert_eq!(store.identity() != old.identity(), is_committed);
            assert_eq!(store.generation() > 0, is_committed);
            let stores = fs::read_dir(&config.data_dir).unwrap().count();
            assert_eq!(stores, 1 + usize::from(is_committed), "step {done}");
            store.shutdown().await;
        }
    }

    #[tokio::test]
    async fn a_restore_to_another_disk_can_be_repeated_or_is_completed() {
        let steps: [Step; 4] = [
            |it| {
                it.write(
                    PARTIAL_INSIDE,
                    Survivor::read(&it.store("source"))?.backup,
                    &mut |_| (),
                )
            },
            |it| it.rename(PARTIAL_INSIDE, COMMITTED_INSIDE),
            |it| it.rename("db/restore.committed/guard", "db/guard"),
            |it| it.rename("db/restore.committed/sled", "db/sled"),
        ];
        for done in 1..=steps.len() {
            let (dir, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let config = ServerConfig {
                data_dir: dir.path().join("data"),
                etc_dir: dir.path().join("etc"),
                ..ServerConfig::default()
            };
            let locked = Datastore::lock(&config).unwrap();
            std::os::unix::fs::symlink(disk.path(), locked.path(CURRENT)).unwrap();
            let source = Store::open(locked.store("source")).await.unwrap();
            let key = Key::from("/registry/core/secrets/kept");
            let object = Encoded::new(r#"{"metadata":{"name":"kept"}}"#).unwrap();
            source
                .commit(Txn::create(key.clone(), object))
                .await
                .unwrap();
            source.shutdown().await;
            for step in &steps[..done] {
                step(&locked).unwrap();
            }
            drop(locked);

            let locked = Datastore::lock(&config).unwrap();
            assert_eq!(caravel_store::is_begun(disk.path()), done > 1);
            if done == 1 {
                let backup = Survivor::read(&locked.store("source")).unwrap().backup;
                assert_eq!(locked.replace(backup, &mut |_| ()).unwrap(), None);
            }
            let store = Store::open(locked.current()).await.unwrap();
            let enrolled = Enrollment::load(&config.etc_dir).unwrap().unwrap();
            assert!(store.snapshot().entry(&key).is_some(), "step {done}");
            assert_eq!(enrolled.cluster().unwrap(), store.identity().cluster);
            assert_eq!(fs::read_dir(disk.path()).unwrap().count(), 2, "step {done}");
            store.shutdown().await;
        }
    }
}
