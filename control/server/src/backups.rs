//! Backups on this server's own disk, made by the clock: one every so often, the newest few kept. And coming back from one.

pub mod s3;
mod upload;

pub use s3::S3Config;

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use crate::event::Recorder;
use crate::last_backup;
use anyhow::{Context, Result, anyhow, ensure};
use caravel_apiserver::ApiServer;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_store::Store;
use caravel_store::backup::{self, Backup, BackupError, BackupHead};
use caravel_store::keys::{self, KeyError, KeyRing};
use std::fs;
use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How file names end.
const SUFFIX: &str = ".snapshot";
/// After a scheduled backup has failed.
const RETRY: Duration = Duration::from_secs(300);
/// A save that takes longer has stalled. The directory may be on a slow network file system.
const SAVE_LIMIT: Duration = Duration::from_secs(1800);

/// A backup on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFile {
    pub path: PathBuf,
    pub bytes: u64,
    /// `None`: it cannot be read.
    pub head: Option<BackupHead>,
}

/// The backups in `dir`, oldest first; none if there is no such directory.
///
/// # Errors
/// A directory that cannot be read.
pub fn list(dir: &Path) -> Result<Vec<BackupFile>> {
    let files = match fs::read_dir(dir) {
        Ok(files) => files,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", dir.display())),
    };
    let mut found = Vec::new();
    for file in files.flatten() {
        let path = file.path();
        if !path.to_string_lossy().ends_with(SUFFIX) {
            continue;
        }
        let head = fs::File::open(&path)
            .ok()
            .and_then(|file| backup::head(file).ok());
        let bytes = file.metadata().map(|meta| meta.len()).unwrap_or(0);
        found.push(BackupFile { path, bytes, head });
    }
    let age = |head: &BackupHead| (head.created, head.revision);
    found.sort_by_key(|one| (one.head.as_ref().map(age), one.path.clone()));
    Ok(found)
}

/// The files to delete so that `keep` of `newest`'s schedule remain, always including `newest`. A renamed file is not the schedule's.
///
/// They are ordered by revision, since the clock may have been wrong.
fn surplus<'a>(found: &'a [BackupFile], newest: &BackupHead, keep: usize) -> Vec<&'a Path> {
    let mut own: Vec<(&BackupHead, &Path)> = found
        .iter()
        .filter_map(|file| Some((file.head.as_ref()?, file.path.as_path())))
        .filter(|(head, path)| {
            head.cluster == newest.cluster
                && head.scheduled_by == newest.scheduled_by
                && path.ends_with(file_name(head))
        })
        .collect();
    own.sort_by_key(|(head, _)| (*head == newest, head.revision));
    own.truncate(own.len().saturating_sub(keep));
    own.into_iter().map(|(_, path)| path).collect()
}

/// The sizes of the files that look scheduled, but that no schedule of `cluster` deletes.
fn unmanaged(found: &[BackupFile], cluster: &str) -> Vec<u64> {
    let is_unmanaged = |file: &&BackupFile| {
        file.head.as_ref().is_some_and(|head| {
            (head.cluster != cluster || head.scheduled_by.is_none())
                && file.path.ends_with(file_name(head))
        })
    };
    found
        .iter()
        .filter(is_unmanaged)
        .map(|file| file.bytes)
        .collect()
}

async fn unmanaged_notice(dir: PathBuf, cluster: &str) -> Option<Warning> {
    let shown = dir.display().to_string();
    let found = caravel_host::try_spawn_blocking(move || list(&dir)).await;
    let sizes = unmanaged(&found.ok()?.ok()?, cluster);
    let (count, mib) = (sizes.len(), sizes.iter().sum::<u64>().div_ceil(1 << 20));
    let message =
        format!("snapshot-retention does not apply to {count} snapshots ({mib} MiB) in {shown}");
    let remedy = "they are manual, or from before an upgrade or a restore: delete or rename them. This is checked at each scheduled snapshot";
    (count > 0).then(|| Warning::notice(message, remedy))
}

/// The name of a backup's file.
#[must_use]
pub fn file_name(head: &BackupHead) -> String {
    format!("caravel-{}-{}{SUFFIX}", head.created, head.revision)
}

/// Makes one now in `dir`; its head and path.
async fn save(store: &Store, dir: &Path, keep: usize) -> Result<(BackupHead, PathBuf)> {
    let created = caravel_api::time::now().as_second().unsigned_abs();
    let (head, pieces) = store.backup(created, Some(store.identity().node)).await?;
    let (dir, name) = (dir.to_owned(), file_name(&head));
    let newest = head.clone();
    let _round = caravel_supervisor::busy_for(SAVE_LIMIT);
    let saved = caravel_host::try_spawn_blocking(move || -> Result<PathBuf> {
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        remove_partial(&dir);
        let path = dir.join(name);
        let write = || {
            let mut out = caravel_host::files::Replacement::new(&path, 0o600)?;
            for piece in pieces {
                out.write_all(&piece)?;
            }
            out.commit()
        };
        write().with_context(|| format!("write {}", path.display()))?;
        for old in surplus(&list(&dir)?, &newest, keep) {
            tracing::info!(path = %old.display(), "deleting a snapshot beyond snapshot-retention");
            fs::remove_file(old).with_context(|| format!("remove {}", old.display()))?;
        }
        Ok(path)
    });
    Ok((head, saved.await.context("save a snapshot")??))
}

/// Deletes the files of saves that a crash interrupted. A recent one may be another process's, in a shared directory.
fn remove_partial(dir: &Path) {
    caravel_host::files::remove_abandoned(dir);
    // Earlier releases named them differently.
    for file in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let modified = file.metadata().and_then(|it| it.modified());
        let age = modified
            .ok()
            .and_then(|at| caravel_host::clock::kernel().duration_since(at).ok());
        if name.starts_with("caravel-")
            && name.ends_with(".snapshot.part")
            && age.is_some_and(|age| age > Duration::from_secs(3600))
        {
            drop(fs::remove_file(file.path()));
        }
    }
}

/// When and where a server saves its backups.
#[derive(Clone)]
pub(crate) struct Schedule {
    server: String,
    dir: PathBuf,
    interval: Duration,
    retention: usize,
    bucket: Option<S3Config>,
}

impl Schedule {
    pub fn new(config: &ServerConfig) -> Self {
        Self {
            server: config.name.clone(),
            dir: config.snapshots(),
            interval: config.snapshot_interval,
            retention: config.snapshot_retention,
            bucket: config.snapshot_s3.clone(),
        }
    }
}

/// Saves the scheduled backups, and uploads them if there is a bucket. Never returns.
pub(crate) async fn follow(api: Arc<ApiServer>, schedule: Schedule) {
    if schedule.interval.is_zero() {
        if schedule.bucket.is_some() {
            let message =
                "snapshot-interval is 0, so this server uploads no snapshots to s3-bucket";
            Warning::notice(message, "set an interval, or remove the S3 settings").until_restart();
        }
        return std::future::pending().await;
    }
    let (store, dir) = (api.store().clone(), schedule.dir);
    let every = schedule.interval;
    let keep = schedule.retention.max(1);
    let (newest, saved) = watch::channel(None);
    let Some(bucket) = schedule.bucket else {
        return keep_saving(store, dir, every, keep, newest).await;
    };
    let (earlier, cluster) = (dir.clone(), store.identity().cluster);
    let earlier = caravel_host::try_spawn_blocking(move || upload::newest(&earlier, cluster));
    newest.send_replace(earlier.await.unwrap_or_default());
    let events = Recorder {
        api,
        server: schedule.server,
        kind: "Snapshot",
    };
    tokio::join!(
        keep_saving(store, dir, every, keep, newest),
        Box::pin(upload::follow(&bucket, &events, saved)),
    );
}

/// Makes one every `every`, for ever; the first after a tenth of that, so that a server that restarts often has some.
async fn keep_saving(
    store: Store,
    dir: PathBuf,
    every: Duration,
    keep: usize,
    newest: watch::Sender<Option<upload::Saved>>,
) {
    tokio::time::sleep(every / 10).await;
    loop {
        let saved = save(&store, &dir, keep).await;
        let _warning = saved.as_ref().err().map(|error| {
            let message = format!("the last scheduled snapshot was not saved: {}", describe(&error));
            let remedy = "check snapshot-dir and its free space, and that the servers have a quorum; the server retries by itself";
            tracing::error!("{message}: {remedy}");
            Warning::problem(message, remedy)
        });
        let Ok((head, path)) = saved else {
            tokio::time::sleep(every.min(RETRY)).await;
            continue;
        };
        tracing::info!(path = %path.display(), "saved a snapshot");
        if let Err(error) = last_backup::note(&store, &head).await {
            tracing::warn!(
                "the snapshot was saved, but its time was not recorded: {}",
                describe(&error)
            );
        }
        let _notice = unmanaged_notice(dir.clone(), &head.cluster).await;
        newest.send_replace(Some((head, path)));
        tokio::time::sleep(every).await;
    }
}

/// How far reading or restoring a backup is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Bytes that are read and checked, of all.
    Read { bytes: u64, of: u64 },
    /// Objects that are written, of about how many.
    Write { objects: u64, of: u64 },
}

/// Says how much of a file was read.
struct ProgressReader<'a> {
    file: fs::File,
    bytes: u64,
    of: u64,
    told: &'a mut dyn FnMut(Stage),
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let read = self.file.read(into)?;
        self.bytes += read as u64;
        (self.told)(Stage::Read {
            bytes: self.bytes,
            of: self.of,
        });
        Ok(read)
    }
}

/// Reads a backup whole, by the key ring in the directory `keys`.
///
/// # Errors
/// A backup that is damaged, or encrypted with other keys.
pub fn read(file: &Path, keys: &Path, told: &mut dyn FnMut(Stage)) -> Result<Backup> {
    let open = || {
        let open = fs::File::open(file)?;
        let of = open.metadata()?.len();
        Ok::<_, std::io::Error>((open, of))
    };
    let (open, of) = open().with_context(|| format!("open {}", file.display()))?;
    let from = ProgressReader {
        file: open,
        bytes: 0,
        of,
        told,
    };
    let read = backup::read(std::io::BufReader::with_capacity(1 << 20, from), keys);
    read.map_err(|error| {
        let (file, keys) = (file.display(), keys.display());
        let remedy = "Run this on a server of the snapshot's cluster, or pass --keys with a copy of that server's keys directory";
        match error {
            BackupError::Keys(KeyError::Missing(_)) => {
                anyhow!("no encryption keys in {keys}. {remedy}")
            }
            BackupError::Key(key) => {
                anyhow!("{file} is encrypted with key {key}, which is not in {keys}. {remedy}")
            }
            error => anyhow::Error::new(error).context(format!("read {file} with the keys in {keys}")),
        }
    })
}

/// Makes the keys in `from` this machine's, so that other backups of their cluster can be read here, too.
fn adopt(from: &Path, own: &Path) -> Result<()> {
    let ring = KeyRing::open(from, false)?;
    keys::take_over(own, &ring.bytes(), ring.current())
        .and_then(|()| keys::retired::add(own, &keys::retired::all(from)?))
        .map(drop)
        .with_context(|| format!("copy the keys in {} to {}", from.display(), own.display()))
}

/// What a restore is told.
#[derive(Clone, Copy, Debug)]
pub struct Restore<'a> {
    pub file: &'a Path,
    /// A directory with the keys that the backup is encrypted with, where this machine has none.
    pub keys: Option<&'a Path>,
    /// A store that is there is moved aside.
    pub replace: bool,
}

/// Begins a new cluster from a backup, in the place of what `config` names. The server must not run. Returns where the store lies that was
/// moved aside.
///
/// # Errors
/// A backup that is damaged or encrypted with other keys; a store in the way, or one that a server has open.
pub fn restore(
    config: &ServerConfig,
    asked: Restore<'_>,
    told: &mut dyn FnMut(Stage),
) -> Result<(BackupHead, Option<PathBuf>)> {
    let keys = config.etc_dir.join("keys");
    let read = read(asked.file, asked.keys.unwrap_or(&keys), told)?;
    let head = read.head.clone();
    let datastore = Datastore::lock(config)?;
    let db = datastore.current().dir;
    let begun = caravel_store::is_begun(&db);
    ensure!(
        asked.replace || !begun,
        "{} already contains a datastore; pass --replace to move it aside",
        db.display()
    );
    if let Some(from) = asked.keys {
        adopt(from, &keys)?;
    }
    let of = head.objects;
    told(Stage::Write { objects: 0, of });
    let aside = datastore.replace(read, &mut |objects| told(Stage::Write { objects, of }))?;
    Ok((head, aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_partial_snapshots_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for (name, hours, stays) in [
            ("caravel-1-2.snapshot.part", 2, false),
            ("caravel-3-4.snapshot.part", 0, true),
            ("caravel-1-2.snapshot", 2, true),
            ("other.snapshot.part", 2, true),
        ] {
            let path = dir.path().join(name);
            let modified = caravel_host::clock::machine() - Duration::from_secs(hours * 3600);
            let file = fs::File::create(&path).unwrap();
            file.set_modified(modified).unwrap();
            remove_partial(dir.path());
            assert_eq!(path.exists(), stays, "{name}");
        }
    }
    use caravel_store::StoreConfig;
    use std::collections::BTreeSet;

    #[test]
    fn retention_deletes_only_its_own_schedule_and_ignores_the_clock() {
        let heads = [
            ("c", Some(1), 1, 30),
            ("c", Some(1), 2, 40),
            ("c", Some(1), 900, 20),
            ("c", None, 1, 1),
            ("c", Some(2), 1, 2),
            ("other", Some(1), 1, 3),
        ];
        let heads = heads.map(|(cluster, scheduled_by, created, revision)| BackupHead {
            cluster: cluster.into(),
            revision,
            objects: 1,
            created,
            scheduled_by,
        });
        let file = |name: String, head| BackupFile {
            path: name.into(),
            bytes: 1,
            head,
        };
        let mut all = Vec::from(heads.clone().map(|head| file(file_name(&head), Some(head))));
        all.push(file("caravel-0-0.snapshot".into(), None));
        assert_eq!(unmanaged(&all, "c").len(), 2);
        for (newest, keep, deleted) in [
            (1, 3, &[][..]),
            (1, 2, &[2]),
            (1, 1, &[2, 0]),
            (2, 1, &[0, 1]),
        ] {
            let expected = Vec::from_iter(
                deleted
                    .iter()
                    .map(|index: &usize| all[*index].path.as_path()),
            );
            assert_eq!(surplus(&all, &heads[newest], keep), expected);
        }
    }

    #[tokio::test]
    async fn the_clock_makes_them_and_the_newest_stay() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| dir.path().join(name);
        let store = Store::open(StoreConfig::single(of("data"), of("keys")));
        let store = store.await.unwrap();
        let every = Duration::from_millis(50);
        let (mut seen, mut oldest) = (BTreeSet::new(), Vec::new());
        let watching = async {
            while seen.len() < 5 {
                tokio::time::sleep(every / 10).await;
                let found = list(&of("backups")).unwrap();
                assert!(found.len() <= 3, "two, and the one that was just made");
                oldest.extend(
                    found
                        .first()
                        .and_then(|one| one.head.as_ref()?.revision.into()),
                );
                seen.extend(found.into_iter().map(|one| one.path));
            }
        };
        let (newest, saved) = watch::channel(None);
        let enough = tokio::time::timeout(Duration::from_secs(60), watching);
        tokio::select! {
            () = keep_saving(store.clone(), of("backups"), every, 2, newest) => {}
            enough = enough => enough.expect("five backups"),
        }
        assert!(oldest.is_sorted(), "{oldest:?}");
        assert!(saved.borrow().is_some(), "the uploader is told");
        store.shutdown().await;
    }

    #[tokio::test]
    async fn retention_spares_renamed_and_manual_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| dir.path().join(name);
        let store = Store::open(StoreConfig::single(of("data"), of("keys")));
        let store = store.await.unwrap();
        let (_, first) = save(&store, dir.path(), 1).await.unwrap();
        caravel_host::files::rename(first, of("before-upgrade.snapshot")).unwrap();
        let (manual, pieces) = store.backup(7, None).await.unwrap();
        fs::write(of(&file_name(&manual)), Vec::from_iter(pieces.flatten())).unwrap();
        save(&store, dir.path(), 1).await.unwrap();
        assert_eq!(list(dir.path()).unwrap().len(), 3);
        store.shutdown().await;
    }

    #[tokio::test]
    async fn a_machine_without_the_keys_is_told_where_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| dir.path().join(name);
        let old = StoreConfig::single(of("old"), of("keys"));
        let store = Store::open(old).await.unwrap();
        let (head, file) = save(&store, dir.path(), 1).await.unwrap();
        store.shutdown().await;
        let config = ServerConfig {
            data_dir: of("data"),
            etc_dir: of("etc"),
            ..ServerConfig::default()
        };
        let mut asked = Restore {
            file: &file,
            keys: None,
            replace: false,
        };
        let refused = restore(&config, asked, &mut |_| ()).unwrap_err();
        let refused = format!("{refused:#}");
        assert!(refused.starts_with("no encryption keys in"), "{refused}");
        assert!(refused.contains("--keys"), "{refused}");
        assert!(!config.data_dir.exists());

        let (keys, mut stages) = (of("keys"), Vec::new());
        asked.keys = Some(&keys);
        let (restored, aside) = restore(&config, asked, &mut |at| stages.push(at)).unwrap();
        assert_eq!((&restored, aside), (&head, None));
        let bytes = fs::metadata(&file).unwrap().len();
        let of = head.objects;
        let turn = [
            Stage::Read { bytes, of: bytes },
            Stage::Write { objects: 0, of },
        ];
        assert!(stages.windows(2).any(|two| two == turn), "{stages:?}");
        // The old cluster's other backups, too.
        read(&file, &config.etc_dir.join("keys"), &mut |_| ()).unwrap();

        let revision = || {
            let store = Datastore::lock(&config).unwrap().current();
            backup::Survivor::read(&store).unwrap().backup.head.revision
        };
        let first = revision();
        asked.replace = true;
        restore(&config, asked, &mut |_| ()).unwrap();
        assert_ne!(
            revision(),
            first,
            "a second restore has revisions of its own"
        );
    }
}
