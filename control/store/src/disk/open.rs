//! Opens a data directory: reads everything back and checks its consistency. An error names the
//! faulty file and the remedy.
//!
//! The *guard file* is stored beside the database, and records the replica's identity, its vote and
//! the end of its log. Comparing the two shows whether the database has silently lost data.
//!
//! Each of these functions calls the next:
//!
//! 1. `open` chooses between memory and disk. A store in memory continues at step 4.
//! 2. `open_directory` repairs unreadable objects from the log, if that is possible.
//! 3. `open_unrepaired` opens the files: the encryption keys, the guard file and the database.
//! 4. `open_backend` reads Raft's metadata and the log, checks them against the guard file, and
//!    loads the API objects.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::Rng;

use crate::disk::backend::Backend;
use crate::disk::backend::memory::MemoryDisk;
use crate::disk::backend::sled::{self, SledBackend};
use crate::disk::durable::make_dir;
use crate::disk::encryption::Encryptor;
use crate::disk::guard::Guard;
use crate::disk::io::reencrypt::OldRecords;
use crate::disk::io::{Behind, Redone, Resume, Writer, decrypt_log_entry};
use crate::disk::keys::{KEY_BYTES, KeyRing};
use crate::disk::record::{self, Identity, names};
use crate::disk::repair::{self, Lost, Received};
use crate::objects::state::State;
use crate::raft::log::Tail;
use crate::raft::{LogId, Membership, Vote};
use crate::replication::level;
use crate::replication::required_level;
use crate::store::config::{BackendKind, StoreConfig};
use meta::Meta;
use objects::{load_applied, load_state};

mod meta;
mod objects;
mod spawn;

/// The database, inside the data directory.
pub(crate) const DATABASE: &str = "sled";
/// The guard file, inside the data directory.
pub(crate) const GUARD: &str = "guard";

const REMEDY: &str = "This server will not serve it. With other servers left: move the data directory away and join again as a new \
                      server. With none: restore a backup, or keep the readable part of a damaged log with `caravel datastore salvage`";

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data is corrupt. It is never served.
    #[error("{file} is damaged: {what}. {remedy}.", file = file.display())]
    Damaged {
        file: PathBuf,
        what: String,
        remedy: String,
    },
    /// The data is intact, but in a format that this release cannot read.
    #[error("{file} was written by a newer release: {what}", file = file.display())]
    Newer { file: PathBuf, what: String },
    #[error("opening {file}: {cause}", file = file.display())]
    Io { file: PathBuf, cause: io::Error },
    #[error(transparent)]
    Keys(#[from] crate::disk::keys::KeyError),
    #[error("{0}")]
    Config(String),
    #[error("starting consensus: {0}")]
    Raft(String),
    /// The objects are unreadable, but can be replaced with another replica's (`Store::open_mended`).
    #[error("{file} is damaged: {what}. {remedy}.", file = .0.file.display(), what = .0.what, remedy = REMEDY)]
    Lost(Box<Lost>),
}

/// A store as found on its disk.
pub(crate) struct Recovered {
    pub writer: Writer,
    /// The log's metadata and its newest entries.
    pub tail: Tail,
    pub state: State,
    pub applied: Option<LogId>,
    pub membership: Membership,
    pub identity: Identity,
    /// Set if the objects are unreadable. `state` is then empty.
    pub unreadable_objects: Option<Lost>,
}

/// Opens the datastore that `config` names. Blocks until all of it has been read.
pub(crate) fn open(config: &StoreConfig) -> Result<Recovered, OpenError> {
    match config.backend {
        BackendKind::Memory => open_backend(
            config,
            Box::new(MemoryDisk::volatile()),
            KeyRing::ephemeral(),
            GuardFile::None,
        ),
        BackendKind::Sled => open_directory(config, None),
    }
}

/// Opens a store on a given disk in memory.
#[cfg(test)]
pub(crate) fn open_memory(
    config: &StoreConfig,
    disk: MemoryDisk,
    keys: KeyRing,
) -> Result<Recovered, OpenError> {
    open_disk(config, Box::new(disk), keys)
}

/// Opens a store on the given backend, without a guard file.
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) fn open_disk(
    config: &StoreConfig,
    disk: Box<dyn Backend>,
    keys: KeyRing,
) -> Result<Recovered, OpenError> {
    open_backend(config, disk, keys, GuardFile::None)
}

/// Opens a store, and replaces its objects with those `received` from another replica if they are unreadable.
pub(crate) fn open_with_received(
    config: &StoreConfig,
    received: Received,
) -> Result<Recovered, OpenError> {
    let found = open(config)?;
    match found.unreadable_objects {
        // The received objects are too old for the local log to continue from them.
        Some(lost) if !received.can_replace(&lost) => Err(OpenError::Lost(Box::new(lost))),
        Some(lost) => {
            // Check that this release supports the format version (level) of the received objects.
            level::check_supported(received.image.0.level(), config.supports)
                .map_err(|error| from_disk(&lost.file, error.into()))?;
            rewrite_database(config, found.writer, Some(received))?;
            open(config)
        }
        None => Ok(found),
    }
}

fn rewrite_database(
    config: &StoreConfig,
    writer: Writer,
    received: Option<Received>,
) -> Result<(), OpenError> {
    let database = config.dir.join(DATABASE);
    repair::copy_to_new_database(&database, writer, config.limits.cache_bytes, received)
        .map_err(|cause| from_disk(&database, cause))
}

/// Whether `dir` contains a datastore, or a part of one.
#[must_use]
pub fn contains_datastore(dir: &Path) -> bool {
    dir.join(GUARD).exists() || dir.join(DATABASE).join("db").exists()
}

/// Whether a server has this store open, in which case the database's file is locked.
pub fn is_open(dir: &Path) -> bool {
    let file = std::fs::File::open(dir.join(DATABASE).join("db"));
    file.is_ok_and(|file| matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
}

/// Opens a store on disk. If `key` is set, it is used instead of the keys in the keys directory.
/// That is for a store that only this process may ever read.
pub(crate) fn open_directory(
    config: &StoreConfig,
    key: Option<[u8; KEY_BYTES]>,
) -> Result<Recovered, OpenError> {
    let refused = |lost: &Lost| damaged(&lost.file, lost.what.clone());
    let found = open_unrepaired(config, key)?;
    match &found.unreadable_objects {
        // Without `since`, the log still has its first entry, so replaying it rebuilds all objects.
        Some(lost) if lost.since.is_none() => {
            tracing::warn!(what = %lost.what, "repaired: the objects were rebuilt from the log");
            rewrite_database(config, found.writer, None)?;
            let found = open_unrepaired(config, key)?;
            match &found.unreadable_objects {
                Some(lost) => Err(refused(lost)),
                None => Ok(found),
            }
        }
        // No other replica is known that could supply the objects.
        Some(lost) if lost.members.is_empty() => Err(refused(lost)),
        // The objects are intact, or the caller can fetch them for `open_with_received`.
        _ => Ok(found),
    }
}

enum GuardFile {
    /// The store is not in a directory, and so has no guard file.
    None,
    Known(Guard),
    /// The guard file is to be created at this path, once the database has an identity.
    ToCreate(PathBuf),
}

/// Opens the datastore on disk as it is, without repairing it.
///
/// The first start creates the keys, then the database with its identity, then the guard file. If
/// the first start is interrupted, no write has been acknowledged yet, so the next start can repeat
/// it. Once the database is in use, the guard file must exist and agree with it.
fn open_unrepaired(
    config: &StoreConfig,
    key: Option<[u8; KEY_BYTES]>,
) -> Result<Recovered, OpenError> {
    let (database, guard_file) = (config.dir.join(DATABASE), config.dir.join(GUARD));
    let io_error = |file: &Path, cause| OpenError::Io {
        file: file.to_owned(),
        cause,
    };
    if config.keys_dir.starts_with(&config.dir) {
        return Err(OpenError::Config(format!(
            "the keys directory {} is inside the data directory; keep it elsewhere",
            config.keys_dir.display()
        )));
    }
    make_dir(&config.dir).map_err(|cause| io_error(&config.dir, cause))?;
    let has_guard = guard_file
        .try_exists()
        .map_err(|cause| io_error(&guard_file, cause))?;
    if has_guard && !database.join("db").exists() {
        return Err(damaged(
            &database,
            "it is missing, but this server has stored data here".into(),
        ));
    }
    let keys = match key {
        Some(key) => KeyRing::of(1, key),
        // Only a first start, which has no guard file yet, may create a key.
        None => KeyRing::open(&config.keys_dir, !has_guard)?,
    };
    let guard = if has_guard {
        GuardFile::Known(open_guard(&guard_file)?)
    } else {
        GuardFile::ToCreate(guard_file)
    };
    let mut backend = SledBackend::open(&database, config.limits.cache_bytes)
        .map_err(|cause| from_disk(&database, cause))?;
    // An upgrade is on trial while it may still be rolled back. During that time, the backend must
    // write only rows that the earlier release can read.
    backend.is_on_trial = config.is_on_trial;
    let unused = backend.unused_dir();
    let found = open_backend(config, Box::new(backend), keys, guard)?;
    // An interrupted defragmentation or repair may have left a second database.
    sled::remove_unused(&unused);
    Ok(found)
}

fn open_guard(file: &Path) -> Result<Guard, OpenError> {
    Guard::open(file).map_err(|cause| match cause.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            damaged(file, cause.to_string())
        }
        _ => OpenError::Io {
            file: file.to_owned(),
            cause,
        },
    })
}

fn damaged(file: &Path, what: String) -> OpenError {
    OpenError::Damaged {
        file: file.to_owned(),
        what,
        remedy: REMEDY.to_owned(),
    }
}

/// Classifies an error from reading or writing `file`.
pub(crate) fn from_disk(file: &Path, cause: io::Error) -> OpenError {
    match cause.kind() {
        io::ErrorKind::InvalidData => damaged(file, cause.to_string()),
        io::ErrorKind::Unsupported => OpenError::Newer {
            file: file.to_owned(),
            what: cause.to_string(),
        },
        _ => OpenError::Io {
            file: file.to_owned(),
            cause,
        },
    }
}

fn open_backend(
    config: &StoreConfig,
    mut backend: Box<dyn Backend>,
    keys: KeyRing,
    guard_file: GuardFile,
) -> Result<Recovered, OpenError> {
    let file = config.dir.join(DATABASE);
    let encryptor = Arc::new(Encryptor::new(keys));
    // Each loader notes here if it finds a record that is encrypted with an older key. The writer
    // then resumes the key rotation.
    let mut old_records = OldRecords::default();
    let meta = Meta::load(&mut *backend, &encryptor, config, &mut old_records)?;
    let tail = load_log(&mut *backend, &encryptor, config, &meta, &mut old_records)
        .map_err(|cause| from_disk(&file, cause))?;
    let log_end = tail.last.map_or(0, |last| last.index + 1);
    let identity = match meta.identity {
        Some(identity) => identity,
        // Only a database that was never used may lack an identity.
        None if log_end > 0 || meta.vote.is_some() => {
            let what = "it does not say which server it belongs to";
            return Err(damaged(&file, what.into()));
        }
        None => create_identity(&mut *backend, &encryptor, config)
            .map_err(|cause| from_disk(&file, cause))?,
    };
    check_cluster(config, identity)?;
    let guard = check_or_create_guard(guard_file, config, identity, log_end, meta.vote)?;
    let objects = load_objects(
        &mut *backend,
        &encryptor,
        config,
        &meta,
        &tail,
        identity,
        &mut old_records,
    )?;
    // Objects are stored in numbered sets, the generations, and installing a snapshot starts a new
    // one. The writer deletes all but the current generation.
    let obsolete_generations = backend
        .generations()
        .map_err(|cause| from_disk(&file, cause))?
        .into_iter()
        .filter(|other| *other != meta.generation)
        .collect();
    let resume = Resume {
        generation: meta.generation,
        log_end,
        purged_below: meta.purged.map_or(0, |purged| purged.index + 1),
        vote: meta.vote,
        obsolete_generations,
        old_key_records: old_records,
        // Objects are written later than the log. `Behind` queues the changes that are not written.
        behind: Behind::new(config.limits.behind, objects.written, objects.redone),
    };
    let writer = Writer::new(backend, encryptor, guard, resume);
    Ok(Recovered {
        writer,
        tail,
        state: objects.state,
        applied: objects.applied.log_id,
        membership: objects.applied.membership,
        identity,
        unreadable_objects: objects.unreadable_objects,
    })
}

/// Gives a new database its identity, and flushes it to the disk.
fn create_identity(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    config: &StoreConfig,
) -> io::Result<Identity> {
    let new = new_identity(config);
    let encrypted = encryptor.encrypt("meta", names::IDENTITY.as_bytes(), &record::identity(&new));
    backend.put_meta(names::IDENTITY, &encrypted)?;
    backend.flush()?;
    Ok(new)
}

fn check_cluster(config: &StoreConfig, identity: Identity) -> Result<(), OpenError> {
    if config
        .cluster
        .is_some_and(|named| named != identity.cluster)
    {
        return Err(OpenError::Config(format!(
            "{} belongs to another cluster ({:032x}). Give this server its own data directory",
            config.dir.display(),
            identity.cluster
        )));
    }
    Ok(())
}

/// Checks that the database has everything that the guard file recorded. A database that was never
/// used gets a new guard file.
fn check_or_create_guard(
    guard_file: GuardFile,
    config: &StoreConfig,
    identity: Identity,
    log_end: u64,
    vote: Option<Vote>,
) -> Result<Option<Guard>, OpenError> {
    let wrong = |what: String| damaged(&config.dir.join(DATABASE), what);
    let guard = match guard_file {
        GuardFile::None => None,
        GuardFile::ToCreate(path) if log_end > 0 || vote.is_some() => {
            return Err(damaged(
                &path,
                "it is missing, so the database's integrity cannot be verified".into(),
            ));
        }
        GuardFile::ToCreate(path) => {
            let guard = Guard::create(&path, identity).and_then(|guard| {
                fs::File::open(&config.dir)?.sync_all()?;
                Ok(guard)
            });
            Some(guard.map_err(|cause| OpenError::Io { file: path, cause })?)
        }
        GuardFile::Known(guard) => {
            let recorded = guard.contents();
            if recorded.identity != identity {
                return Err(wrong(
                    "it belongs to another server than the guard file beside it".into(),
                ));
            }
            if log_end < recorded.flushed {
                return Err(wrong(format!(
                    "its log ends before entry {log_end}, but entries before {} were written",
                    recorded.flushed
                )));
            }
            if vote < recorded.vote {
                return Err(wrong("it has lost a vote that this server cast".into()));
            }
            Some(guard)
        }
    };
    Ok(guard)
}

/// The objects as they were recovered from the disk.
struct RecoveredObjects {
    state: State,
    /// The log position of `state`.
    applied: record::Applied,
    /// The log position of the objects on disk. It lags `applied` if entries were replayed.
    written: Option<LogId>,
    /// The changes that recovery replayed from the log, and that must still be written to disk.
    redone: Redone,
    /// If this is set, the objects are unreadable and `state` is empty.
    unreadable_objects: Option<Lost>,
}

/// Loads the objects. Corrupt objects are reported in [`RecoveredObjects::unreadable_objects`] and
/// not as an error, because they can be repaired.
fn load_objects(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    config: &StoreConfig,
    meta: &Meta,
    tail: &Tail,
    identity: Identity,
    old_records: &mut OldRecords,
) -> Result<RecoveredObjects, OpenError> {
    let file = config.dir.join(DATABASE);
    let (generation, purged) = (meta.generation, meta.purged);
    // A crash may have interrupted the last batch of object writes. The redo record describes that
    // batch, so that `load_state` can complete it from the log.
    let redo = meta.redo(&file)?;
    // The applied record names the log entry up to which the objects on disk are complete.
    let applied = load_applied(backend, encryptor, generation, old_records);
    let written = applied.as_ref().ok().and_then(|applied| applied.log_id);
    let state_and_redone = match &applied {
        // The log entries that would bring these objects up to date were purged.
        Ok(applied) if applied.log_id < purged => Err(invalid(
            "its objects are older than the start of its log".into(),
        )),
        Ok(applied) => load_state(
            backend,
            encryptor,
            generation,
            (applied, redo),
            config,
            old_records,
        ),
        // The error is copied, because `applied` is needed again below.
        Err(cause) => Err(io::Error::new(cause.kind(), cause.to_string())),
    };
    match (state_and_redone, applied) {
        // The objects are intact. If entries were replayed, the state is as of the last of them.
        (Ok((state, redone)), Ok(applied)) => Ok(RecoveredObjects {
            state,
            applied: redone.applied.clone().unwrap_or(applied),
            written,
            redone,
            unreadable_objects: None,
        }),
        // The objects are corrupt. If the applied record is readable, it names the other replicas,
        // which could supply intact objects.
        (Err(cause), applied) if cause.kind() == io::ErrorKind::InvalidData => {
            let other_replicas = applied.as_ref().map(|applied| {
                repair::others(applied.membership.membership().nodes(), identity.node)
            });
            let lost = Lost {
                file: file.clone(),
                what: cause.to_string(),
                identity,
                members: other_replicas.unwrap_or_default(),
                // Replacement objects must be at least as new as this entry, from which the local
                // log continues. An installed snapshot can be ahead of the log's last entry.
                since: match &applied {
                    Ok(applied) if applied.log_id > tail.last => applied.log_id,
                    _ => purged,
                },
            };
            Ok(RecoveredObjects {
                state: State::default(),
                applied: record::Applied::default(),
                written,
                redone: Redone::default(),
                unreadable_objects: Some(lost),
            })
        }
        // A repair cannot help with other errors, such as a failed read or a newer format.
        (Err(cause), _) | (_, Err(cause)) => Err(from_disk(&file, cause)),
    }
}

fn new_identity(config: &StoreConfig) -> Identity {
    let mut random = caravel_host::random::rng();
    let new = (u128::from(random.next_u64()) << 64) | u128::from(random.next_u64());
    Identity {
        cluster: config.cluster.unwrap_or(new),
        node: config.node_id,
        incarnation: random.next_u64(),
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Reads and verifies the whole log, and keeps its newest entries in memory.
fn load_log(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    config: &StoreConfig,
    meta: &Meta,
    old_records: &mut OldRecords,
) -> io::Result<Tail> {
    let purged = meta.purged;
    let mut tail = Tail {
        appended: None,
        vote: meta.vote,
        committed: meta.committed,
        purged,
        last: purged,
        entries: Default::default(),
        bytes: 0,
        sizes: Default::default(),
        total: 0,
        limit: config.limits.tail_bytes,
    };
    backend.scan_log(&mut |index, encrypted| {
        // An interrupted purge left this record. The writer resumes the purge.
        if purged.is_some_and(|purged| index <= purged.index) {
            return Ok(());
        }
        let expected = tail.last.map_or(0, |last| last.index + 1);
        if index != expected {
            return Err(invalid(format!("its log lacks entry {expected}")));
        }
        if encryptor.is_old(&encrypted) {
            old_records.log_below = index + 1;
        }
        let entry = decrypt_log_entry(encryptor, index, encrypted)?;
        // Fails if the entry has a format that is newer than this release supports.
        required_level::check_readable(&entry, config.supports)?;
        tail.push(entry);
        Ok(())
    })?;
    Ok(tail)
}
