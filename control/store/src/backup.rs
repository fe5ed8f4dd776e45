//! Writes the whole state to one encrypted backup file, and restores a new datastore from one.
//!
//! ```text
//! magic | header (plain JSON) | encrypted chunk | ... | end mark | SHA-256
//! ```
//!
//! The header and each chunk are preceded by their length, as 4 big-endian bytes. The end mark is
//! a length of zero.
//!
//! The checksum covers everything before it, so damage is detected without an encryption key. The
//! objects cannot be read or forged without the key.
//!
//! A restored datastore is a new cluster of one server. It gets a new cluster ID, so that it
//! rejects the servers of the old cluster. Its revisions continue far above the backup's, so that
//! every client lists again.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use caravel_api::{Encoded, Key, KeyRange, Revision};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::disk::encryption::Encryptor;
use crate::disk::keys::{KeyError, KeyRing};
use crate::disk::open::OpenError;
use crate::objects::entry::Entry;
use crate::objects::state::{Image, State};
use crate::replication::level::{Level, LevelError};
use crate::replication::transfer::TransferError;

mod reader;
mod restore;
mod salvage;
mod survivor;

use reader::Reader;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) use restore::write;
pub use restore::{Restored, open_restored, rehearse, restore};
pub use salvage::{Loss, Salvage};
pub use survivor::Survivor;

const MAGIC: &[u8; 8] = b"CRVBACK\x01";
/// The associated data that is authenticated with each encrypted chunk, so that no other encrypted
/// record of the store can pass for a chunk.
const ASSOCIATED_DATA: &str = "backup";
/// The maximum length of a chunk. A chunk is one frame of a Raft snapshot (an `Image`) plus the
/// overhead of encryption.
const MAX_CHUNK: u32 = 5 << 20;
/// Objects in memory are handed to a restore in batches of about this many bytes.
const BATCH_BYTES: usize = 512 << 10;
/// The distance between the backup's revision and the restored store's first revision, unless the
/// caller sets `Backup::first_revision`.
pub const REVISIONS_APART: u64 = 1_000_000_000;

/// The unencrypted header of a backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupHead {
    /// The cluster's ID: 32 hexadecimal digits.
    pub cluster: String,
    pub revision: u64,
    pub objects: u64,
    /// When the backup was made, in seconds since 1970.
    pub created: u64,
    /// The ID of the server that saved this backup on its schedule, if any. Only that server
    /// deletes this backup when its retention limit is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_by: Option<u64>,
}

/// Why a backup cannot be used. The messages call a backup a snapshot, as the command line does.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("reading it: {0}")]
    Io(#[from] io::Error),
    #[error("it is not a snapshot, or its format is newer than this release")]
    Foreign,
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error(
        "it is encrypted with a key that is missing ({0}). Pass --keys with the keys of its cluster"
    )]
    Key(u32),
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error("it is damaged: {0}")]
    Content(#[from] TransferError),
    #[error("{0} already contains a datastore. Move it away first")]
    DatastoreExists(std::path::PathBuf),
    #[error("{0} holds no cluster data")]
    Empty(std::path::PathBuf),
    #[error("writing the datastore: {0}")]
    Write(io::Error),
    #[error("the restored datastore cannot be opened: {0}")]
    Unopenable(String),
    #[error("the restore was stopped")]
    Stopped,
    #[error("more than its log is damaged: {0}. Restore a snapshot")]
    Unsalvageable(String),
    #[error(transparent)]
    Level(#[from] LevelError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Returns a backup file of `image` in pieces: the header, each chunk, and the end. The store may
/// keep changing meanwhile, and no later write is included.
pub(crate) fn pieces(
    image: Image,
    head: &BackupHead,
    keys: KeyRing,
) -> impl Iterator<Item = Bytes> + Send + use<> {
    let encryptor = Encryptor::new(keys);
    let chunks = image
        .frames()
        .enumerate()
        .map(move |(number, frame)| encode_chunk(&encryptor, number as u64, &frame));
    let mut header_and_chunks = std::iter::once(encode_header(head)).chain(chunks);
    let mut checksum = Sha256::new();
    let mut has_ended = false;
    std::iter::from_fn(move || {
        if has_ended {
            return None;
        }
        let Some(piece) = header_and_chunks.next() else {
            has_ended = true;
            return Some(encode_end(&mut checksum));
        };
        checksum.update(&piece);
        Some(piece)
    })
}

/// Encodes the magic and the header.
fn encode_header(head: &BackupHead) -> Bytes {
    let json = serde_json::to_vec(head).expect("a head is numbers and text");
    let mut header = BytesMut::new();
    header.put_slice(MAGIC);
    header.put_u32(json.len() as u32);
    header.put_slice(&json);
    header.freeze()
}

/// Encrypts a frame. The chunk's number is authenticated too, so that chunks cannot be reordered.
fn encode_chunk(encryptor: &Encryptor, number: u64, frame: &[u8]) -> Bytes {
    let encrypted = encryptor.encrypt(ASSOCIATED_DATA, &number.to_be_bytes(), frame);
    let mut chunk = BytesMut::with_capacity(4 + encrypted.len());
    chunk.put_u32(encrypted.len() as u32);
    chunk.put_slice(&encrypted);
    chunk.freeze()
}

/// Encodes the end mark and the checksum, which covers the end mark too.
fn encode_end(checksum: &mut Sha256) -> Bytes {
    let mut end = BytesMut::new();
    end.put_u32(0);
    checksum.update(&end);
    end.put_slice(&checksum.finalize_reset());
    end.freeze()
}

/// Reads and parses a backup's header, which needs no key.
///
/// # Errors
/// See [`BackupError`].
pub fn head(mut from: impl Read) -> Result<BackupHead, BackupError> {
    reader::read_head(&mut from, &mut Sha256::new())
}

/// The objects of a cluster that is to be restored. They are streamed, so they can be read only
/// once.
pub struct Backup<'a> {
    pub head: BackupHead,
    /// A lower bound for the restored cluster's *generation*, a number that rises with each
    /// restore. The new generation is always above the backup's too.
    pub min_generation: u64,
    /// The revision at which the restored cluster starts. It must be above the backup's.
    pub first_revision: Option<u64>,
    /// The object keys whose objects a restore returns in [`Restored`].
    pub capture: Vec<Key>,
    /// The objects that a restore writes in place of the backup's. `None` leaves an object out.
    pub overrides: BTreeMap<Key, Option<Arc<Entry>>>,
    /// The version of the log entry formats that the backup's cluster had reached.
    level: Level,
    source: Source<'a>,
}

enum Source<'a> {
    File(Box<Reader<'a>>),
    /// Objects in memory, and the key of the last object that was read.
    Memory(Image, Option<Key>),
    Finished,
}

impl<'a> Backup<'a> {
    fn new(head: BackupHead, level: Level, source: Source<'a>) -> Self {
        Self {
            head,
            min_generation: 0,
            first_revision: None,
            capture: Vec::new(),
            overrides: BTreeMap::new(),
            level,
            source,
        }
    }

    /// Creates a backup from objects that were imported from another Kubernetes distribution. They
    /// get the revisions after `revision`.
    pub fn of_objects(objects: Vec<(Key, Encoded)>, mut revision: u64) -> Self {
        let mut state = State::default();
        for (key, object) in objects {
            revision += 1;
            state.load(Arc::new(Entry::new(key, Revision(revision), &object)));
        }
        state.set_revision(Revision(revision));
        let head = BackupHead {
            cluster: "0".repeat(32),
            revision,
            objects: state.count() as u64,
            created: 0,
            scheduled_by: None,
        };
        let source = Source::Memory(Image(Arc::new(state)), None);
        Self::new(head, Level::FIRST, source)
    }

    /// Returns the next batch of objects, or `None` once all were read and found intact.
    fn next_objects(&mut self) -> Result<Option<Vec<Arc<Entry>>>, BackupError> {
        let objects = match &mut self.source {
            Source::File(reader) => reader.next_objects(&self.head)?,
            Source::Memory(image, last_key) => {
                let batch = batch_after(image, last_key.as_ref());
                *last_key = batch.last().map(|entry| entry.key.clone());
                if batch.is_empty() { None } else { Some(batch) }
            }
            Source::Finished => None,
        };
        if objects.is_none() {
            self.source = Source::Finished;
        }
        Ok(objects)
    }

    /// Checks the part that has not been read yet, without restoring it.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read_to_end(self) -> Result<(), BackupError> {
        self.select(&[]).map(drop)
    }

    /// As [`Backup::read_to_end`], and returns the objects in `ranges`.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn select(mut self, ranges: &[KeyRange]) -> Result<BTreeMap<Key, Arc<Entry>>, BackupError> {
        let mut selected = BTreeMap::new();
        while let Some(mut objects) = self.next_objects()? {
            objects.retain(|entry| ranges.iter().any(|range| range.contains(&entry.key)));
            selected.extend(objects.into_iter().map(|entry| (entry.key.clone(), entry)));
        }
        Ok(selected)
    }
}

/// Returns the objects that follow `key`, until they have reached `BATCH_BYTES`.
fn batch_after(image: &Image, key: Option<&Key>) -> Vec<Arc<Entry>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for entry in image.0.entries_after(key) {
        batch.push(entry.clone());
        bytes += entry.json.len();
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    batch
}

/// Reads the start of a backup. Damage in the rest is found when it is restored. `keys` is the key
/// ring's directory.
///
/// # Errors
/// See [`BackupError`].
pub fn read<'a>(from: impl Read + Send + 'a, keys: &Path) -> Result<Backup<'a>, BackupError> {
    let (head, reader) = Reader::open(Box::new(from), keys)?;
    let level = reader.level();
    Ok(Backup::new(head, level, Source::File(Box::new(reader))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::keys::retired;
    use crate::disk::open::contains_datastore;
    use crate::objects::txn::{Change, Expect, Txn};
    use crate::store::Store;
    use crate::store::config::StoreConfig;
    use crate::watch::WatchError;

    const OBJECTS: usize = 60;
    /// The creation time of the tests' backups.
    const CREATED: u64 = 7;
    const LEAVE_OUT_NOTHING: &[KeyRange] = &[];

    fn ignore_progress(_objects: u64) {}

    async fn backup_file(store: &Store) -> Vec<u8> {
        let (_head, file_pieces) = store.backup(CREATED, None).await.unwrap();
        file_pieces.flatten().collect()
    }

    #[tokio::test]
    async fn imported_objects_are_restored_with_new_revisions() {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::single(dir.path().join("data"), dir.path().join("keys"));
        let key = Key::from("/registry/core/secrets/a/b");
        let json = r#"{"metadata":{"name":"b","namespace":"a","uid":"u","resourceVersion":"7"}}"#;
        let objects = vec![(key.clone(), Encoded::new(json).unwrap())];
        let last_old_revision = 9;
        let backup = Backup::of_objects(objects, last_old_revision);
        restore(&config, backup, LEAVE_OUT_NOTHING, &mut ignore_progress).unwrap();
        let snapshot = Store::open(config).await.unwrap().snapshot();
        let entry = snapshot.entry(&key).unwrap();
        assert_eq!(
            (entry.meta.uid.as_str(), entry.revision),
            ("u", Revision(10))
        );
    }

    async fn store_with_objects(dir: &Path) -> Store {
        let config = StoreConfig::single(dir.join("data"), dir.join("keys"));
        let store = Store::open(config).await.unwrap();
        for n in 0..OBJECTS {
            let resource = if n % 3 == 0 {
                "caravel/servers"
            } else {
                "core/secrets"
            };
            let text = "s3cret".repeat(1 + n * 60);
            let object =
                Encoded::new(format!(r#"{{"metadata":{{"name":"n{n}"}},"x":"{text}"}}"#)).unwrap();
            let txn = Txn::new().with(Change::Put {
                key: Key::from(format!("/registry/{resource}/n{n}")),
                expect: Expect::Absent,
                object,
            });
            store.commit(txn).await.unwrap();
        }
        store
    }

    fn contents(store: &Store, range: &KeyRange) -> Vec<(Key, Revision, Bytes)> {
        let snapshot = store.snapshot();
        let entries = snapshot.list(range);
        entries
            .map(|entry| (entry.key.clone(), entry.revision, entry.json.clone()))
            .collect()
    }

    #[tokio::test]
    async fn a_restore_keeps_the_objects_and_continues_at_far_higher_revisions() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_objects(dir.path()).await;
        let kept = KeyRange::prefix("/registry/core/");
        let expected = contents(&store, &kept);
        let bytes = backup_file(&store).await;
        let old = store.snapshot().revision();
        let identity = store.identity();
        store.shutdown().await;
        assert_eq!(head(&bytes[..]).unwrap().created, CREATED);
        assert!(!bytes.windows(6).any(|part| part == b"s3cret"));

        let keys = dir.path().join("keys");
        let config = StoreConfig::single(dir.path().join("again"), &keys);
        let servers = KeyRange::prefix("/registry/caravel/servers/");
        let left_out = [servers.clone()];
        let backup = read(&bytes[..], &keys).unwrap();
        let mut objects_read = 0;
        restore(&config, backup, &left_out, &mut |count| {
            objects_read = count
        })
        .unwrap();
        assert_eq!(objects_read, OBJECTS as u64);
        // A second restore into the same directory is refused.
        let again = read(&bytes[..], &keys).unwrap();
        assert!(matches!(
            restore(&config, again, &left_out, &mut ignore_progress),
            Err(BackupError::DatastoreExists(_))
        ));
        let restored = Store::open(config).await.unwrap();
        assert_eq!(contents(&restored, &kept), expected);
        assert!(contents(&restored, &servers).is_empty());
        assert_ne!(restored.identity().cluster, identity.cluster);
        assert_eq!((store.generation(), restored.generation()), (0, 1));
        assert!(restored.snapshot().revision().0 >= old.0 + REVISIONS_APART);
        assert!(matches!(
            restored.watch(kept, old).await,
            Err(WatchError::Gone)
        ));
        let object = Encoded::new(r#"{"metadata":{"name":"new"}}"#).unwrap();
        let txn = Txn::create(Key::from("/registry/core/secrets/new"), object);
        let committed = restored.commit(txn).await.unwrap();
        assert!(committed.revision.0 > old.0 + REVISIONS_APART);
        restored.shutdown().await;
    }

    #[tokio::test]
    async fn damage_and_a_wrong_encryption_key_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_objects(dir.path()).await;
        let bytes = backup_file(&store).await;
        store.shutdown().await;
        let keys = dir.path().join("keys");
        let verify = |bytes: &[u8], keys: &Path| read(bytes, keys)?.read_to_end();
        // Flip one bit, at about two dozen places in the file.
        for at in (0..bytes.len()).step_by(bytes.len() / 23) {
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            assert!(verify(&flipped[..], &keys).is_err(), "byte {at}");
        }
        for cut in [0, 5, 100, bytes.len() / 2, bytes.len() - 1] {
            assert!(verify(&bytes[..cut], &keys).is_err(), "cut at {cut}");
        }
        let other = dir.path().join("other");
        let create_if_missing = true;
        KeyRing::open(&other, create_if_missing).unwrap();
        assert!(verify(&bytes[..], &other).is_err());
        // The other key ring has a different key with the same ID, 1. Adding the backup's key as a
        // retired key makes the backup readable.
        retired::add(&other, &retired::all(&keys).unwrap()).unwrap();
        assert!(verify(&bytes[..], &other).is_ok());
    }

    #[tokio::test]
    async fn a_restore_that_finds_damage_at_the_end_leaves_no_datastore() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_objects(dir.path()).await;
        let bytes = backup_file(&store).await;
        store.shutdown().await;
        let config = StoreConfig::single(dir.path().join("again"), dir.path().join("keys"));
        let truncated = read(&bytes[..bytes.len() - 1], &config.keys_dir).unwrap();
        let error =
            restore(&config, truncated, LEAVE_OUT_NOTHING, &mut ignore_progress).unwrap_err();
        assert!(matches!(error, BackupError::Damaged(_)), "{error}");
        assert!(!contains_datastore(&config.dir));
    }

    /// The file is intact, but one object's revision is above the backup's revision, so no server
    /// would open the restored datastore.
    #[tokio::test]
    async fn a_backup_whose_restored_datastore_cannot_be_opened_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_objects(dir.path()).await;
        let mut state = store.snapshot().state().clone();
        let (mut head, _) = store.backup(CREATED, None).await.unwrap();
        store.shutdown().await;
        let key = Key::from("/registry/core/secrets/ahead");
        let object = Encoded::new(r#"{"metadata":{}}"#).unwrap();
        state.load(Arc::new(Entry::new(key, Revision(1 << 62), &object)));
        head.objects += 1;
        let config = StoreConfig::single(dir.path().join("again"), dir.path().join("keys"));
        let keys = KeyRing::open(&config.keys_dir, false).unwrap();
        let pieces = pieces(Image(Arc::new(state)), &head, keys);
        let bytes = Vec::from_iter(pieces.flatten());
        let backup = || read(&bytes[..], &config.keys_dir).unwrap();
        backup().read_to_end().unwrap();
        let mut keep_going = |_objects: u64| true;
        for error in [
            restore(&config, backup(), LEAVE_OUT_NOTHING, &mut ignore_progress).unwrap_err(),
            rehearse(
                &config.dir,
                &mut backup(),
                LEAVE_OUT_NOTHING,
                &mut keep_going,
            )
            .unwrap_err(),
        ] {
            assert!(matches!(error, BackupError::Unopenable(_)), "{error}");
        }
    }

    #[test]
    fn scheduled_by_is_read_from_a_stored_header() {
        let recorded = include_str!("../../../tests/upgrade/formats/snapshot-header.json");
        let head: BackupHead = serde_json::from_str(recorded).unwrap();
        assert_eq!(head.scheduled_by, Some(2));
    }
}
