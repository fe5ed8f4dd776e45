//! The binary formats of all persisted records. Every record begins with its version.
//!
//! Fields are big-endian; strings and bodies are length-prefixed. `Out` writes a record and `In`
//! reads one, each starting with the version byte. A format never changes: a new one gets a new
//! version byte. Tests pin each format, because later releases must read or refuse what is written
//! today.
//!
//! The functions come in pairs: `vote` encodes a vote, for example, and `read_vote` decodes it.

use caravel_api::{Encoded, Key, Revision};
use openraft::EntryPayload;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::collections::BTreeMap;

use crate::objects::entry::Entry;
use crate::objects::state::redo::Skipped;
use crate::raft::{Command, LogEntry, LogId, Membership, Vote};
use crate::replication::level::Level;
use crate::replication::required_level;

mod bytes;

pub use bytes::{In, Out};

pub(crate) const VERSION: u8 = 1;
/// The version of records that only a release with feature level 2 can read. A *feature level* is a
/// version of the log entry formats that all members of a cluster support.
pub(crate) const VERSION_2: u8 = 2;

/// Why a record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(
        "the record is of version {0}, which this release does not know. Start the release that wrote it, or a newer one"
    )]
    Version(u8),
    #[error("the record is truncated or has an unknown part")]
    Malformed,
    #[error("the record's object cannot be read: {0}")]
    Object(#[from] caravel_api::MetaError),
    #[error("the record's membership cannot be read: {0}")]
    Membership(#[from] serde_json::Error),
}

impl RecordError {
    /// Whether a newer release wrote the record, in which case it is not corrupt.
    #[must_use]
    pub fn is_newer(&self) -> bool {
        matches!(self, RecordError::Version(_))
    }

    /// The kind of I/O error with which this is reported.
    pub(crate) fn kind(&self) -> std::io::ErrorKind {
        match self.is_newer() {
            true => std::io::ErrorKind::Unsupported,
            false => std::io::ErrorKind::InvalidData,
        }
    }
}

/// The *applied record* names the last log entry whose changes are all in the objects on disk. It
/// is written together with those objects, or after them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Applied {
    pub log_id: Option<LogId>,
    pub membership: Membership,
    pub revision: Revision,
    pub level: Level,
    /// The number of objects. If a different number is loaded, the database is corrupt.
    pub count: u64,
}

/// The cluster and the Raft node that a data directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u128,
    pub node: u64,
    /// A random number that is chosen when the directory is created. It distinguishes a wiped and
    /// recreated directory from the original.
    pub incarnation: u64,
}

const TAG_BLANK: u8 = 0;
const TAG_BATCH: u8 = 1;
const TAG_MEMBERSHIP: u8 = 2;
const TAG_RAISE_LEVEL: u8 = 3;

/// Encodes a log entry: the version, the log ID, the payload's tag, and the payload.
pub(crate) fn log_entry(entry: &LogEntry) -> Vec<u8> {
    let mut out = Out::of(version(required_level::of_entry(entry)));
    out.log_id(&entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => out.u8(TAG_BLANK),
        EntryPayload::Normal(command) => put_command(&mut out, command),
        EntryPayload::Membership(membership) => {
            out.u8(TAG_MEMBERSHIP);
            out.bytes(
                &serde_json::to_vec(membership).expect("a membership is maps of numbers and text"),
            );
        }
    }
    out.0
}

pub(crate) fn read_log_entry(record: &[u8]) -> Result<LogEntry, RecordError> {
    let (_, mut input) = In::up_to(VERSION_2, record)?;
    let log_id = input.log_id()?;
    let payload = match input.u8()? {
        TAG_BLANK => EntryPayload::Blank,
        TAG_MEMBERSHIP => EntryPayload::Membership(serde_json::from_slice(input.bytes()?)?),
        tag => EntryPayload::Normal(take_command(&mut input, tag)?),
    };
    input.end()?;
    Ok(LogEntry { log_id, payload })
}

/// The version byte for a record that only releases with the feature level `needs` can read.
pub(crate) fn version(needs: Level) -> u8 {
    match needs > Level::FIRST {
        true => VERSION_2,
        false => VERSION,
    }
}

fn put_command(out: &mut Out, command: &Command) {
    match command {
        Command::Batch(batch) => {
            out.u8(TAG_BATCH);
            out.proposals(batch);
        }
        Command::Raise(raise) => {
            out.u8(TAG_RAISE_LEVEL);
            out.raise(raise);
        }
    }
}

fn take_command(input: &mut In<'_>, tag: u8) -> Result<Command, RecordError> {
    match tag {
        TAG_BATCH => Ok(Command::Batch(input.proposals()?)),
        TAG_RAISE_LEVEL => Ok(Command::Raise(input.raise()?)),
        _ => Err(RecordError::Malformed),
    }
}

pub(crate) fn command(command: &Command) -> Vec<u8> {
    let mut out = Out::of(version(required_level::of_command(command)));
    put_command(&mut out, command);
    out.0
}

pub(crate) fn read_command(record: &[u8]) -> Result<Command, RecordError> {
    let (_, mut input) = In::up_to(VERSION_2, record)?;
    let tag = input.u8()?;
    let command = take_command(&mut input, tag)?;
    input.end()?;
    Ok(command)
}

pub(crate) fn vote(vote: &Vote) -> Vec<u8> {
    let mut out = Out::new();
    out.vote(vote);
    out.0
}

pub(crate) fn read_vote(record: &[u8]) -> Result<Vote, RecordError> {
    let mut input = In::versioned(record)?;
    let vote = input.vote()?;
    input.end()?;
    Ok(vote)
}

pub(crate) fn log_id(id: &LogId) -> Vec<u8> {
    let mut out = Out::new();
    out.log_id(id);
    out.0
}

pub(crate) fn read_log_id(record: &[u8]) -> Result<LogId, RecordError> {
    let mut input = In::versioned(record)?;
    let id = input.log_id()?;
    input.end()?;
    Ok(id)
}

pub(crate) fn object(entry: &Entry) -> Vec<u8> {
    let mut out = Out::new();
    out.u64(entry.revision.0);
    out.0.extend_from_slice(&entry.json);
    out.0
}

pub(crate) fn read_object(key: Key, record: &[u8]) -> Result<Entry, RecordError> {
    let mut input = In::versioned(record)?;
    let revision = Revision(input.u64()?);
    let object = Encoded::new(input.0)?;
    Ok(Entry::stamped(key, revision, object))
}

/// Encodes the applied record. At feature level 1 the level is left out, so that releases from
/// before feature levels can still read the record.
pub(crate) fn applied(applied: &Applied) -> Vec<u8> {
    let mut out = Out::of(version(applied.level));
    out.u64(applied.revision.0);
    out.u64(applied.count);
    if applied.level > Level::FIRST {
        out.u32(applied.level.0 as usize);
    }
    out.optional_log_id(&applied.log_id);
    out.bytes(
        &serde_json::to_vec(&applied.membership).expect("a membership is maps of numbers and text"),
    );
    out.0
}

pub(crate) fn read_applied(record: &[u8]) -> Result<Applied, RecordError> {
    let (version, mut input) = In::up_to(VERSION_2, record)?;
    let revision = Revision(input.u64()?);
    let count = input.u64()?;
    let level = match version {
        VERSION => Level::FIRST,
        _ => Level(input.number()?),
    };
    let log_id = input.optional_log_id()?;
    let membership = serde_json::from_slice(input.bytes()?)?;
    input.end()?;
    Ok(Applied {
        log_id,
        membership,
        revision,
        level,
        count,
    })
}

/// The *redo record* lets recovery finish an interrupted *checkpoint*, a write of the changed
/// objects to disk. It is stored before each checkpoint begins. After a crash, recovery replays the
/// log up to `until`, the state that the checkpoint was writing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Redo {
    /// Identifies the set of objects that is being written. Each installed snapshot gets a new set.
    pub generation: u64,
    pub until: Applied,
    /// The changes that the replay must leave out because they had no effect, such as those of a
    /// refused transaction. Recovery cannot tell that from the partly written objects.
    pub skipped: Vec<Skipped>,
}

pub(crate) fn redo(redo: &Redo) -> Vec<u8> {
    let mut out = Out::new();
    out.u64(redo.generation);
    out.bytes(&applied(&redo.until));
    out.u32(redo.skipped.len());
    for skipped in &redo.skipped {
        out.u64(skipped.index);
        out.u32(skipped.proposal as usize);
        match skipped.change {
            None => out.u8(0),
            Some(change) => {
                out.u8(1);
                out.u32(change as usize);
            }
        }
    }
    out.0
}

pub(crate) fn read_redo(record: &[u8]) -> Result<Redo, RecordError> {
    let mut input = In::versioned(record)?;
    let generation = input.u64()?;
    let until = read_applied(input.bytes()?)?;
    let mut skipped = Vec::new();
    for _ in 0..input.number()? {
        skipped.push(Skipped {
            index: input.u64()?,
            proposal: input.number()?,
            change: match input.u8()? {
                0 => None,
                1 => Some(input.number()?),
                _ => return Err(RecordError::Malformed),
            },
        });
    }
    input.end()?;
    Ok(Redo {
        generation,
        until,
        skipped,
    })
}

pub(crate) fn identity(identity: &Identity) -> Vec<u8> {
    let mut out = Out::new();
    out.0.extend_from_slice(&identity.cluster.to_be_bytes());
    out.u64(identity.node);
    out.u64(identity.incarnation);
    out.0
}

pub(crate) fn read_identity(record: &[u8]) -> Result<Identity, RecordError> {
    let mut input = In::versioned(record)?;
    let cluster = u128::from_be_bytes(input.array()?);
    let identity = Identity {
        cluster,
        node: input.u64()?,
        incarnation: input.u64()?,
    };
    input.end()?;
    Ok(identity)
}

pub(crate) fn number(value: u64) -> Vec<u8> {
    let mut out = Out::new();
    out.u64(value);
    out.0
}

pub(crate) fn read_number(record: &[u8]) -> Result<u64, RecordError> {
    let mut input = In::versioned(record)?;
    let value = input.u64()?;
    input.end()?;
    Ok(value)
}

/// The keys of the records in the database's metadata table, `meta`.
pub(crate) mod names {
    pub const IDENTITY: &str = "identity";
    pub const VOTE: &str = "vote";
    pub const COMMITTED: &str = "committed";
    pub const PURGED: &str = "purged";
    pub const GENERATION: &str = "generation";
    pub const REDO: &str = "redo";
}

/// The decrypted records of the metadata table, by name.
pub(crate) type MetaRecords = BTreeMap<String, Vec<u8>>;

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&command(self))
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = ::bytes::Bytes::deserialize(deserializer)?;
        read_command(&bytes).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::txn::{Change, Epoch, Expect, Txn};
    use crate::raft::{Batch, Proposal};
    use crate::replication::level::Raise;
    use crate::replication::splice::Splice;
    use openraft::impls::leader_id_adv::LeaderId;
    use std::sync::Arc;

    fn sample_batch() -> Batch {
        let object = Encoded::new(r#"{"metadata":{"resourceVersion":""}}"#).unwrap();
        let txn = Txn::create(Key::from("/registry/a/b/c"), object)
            .with(Change::Delete {
                key: Key::from("d"),
                expect: Expect::At(Revision(7)),
            })
            .with(Change::Check {
                key: Key::from("e"),
                expect: Expect::Any,
            });
        proposed(txn)
    }

    fn proposed(txn: Txn) -> Batch {
        Batch(Arc::new(vec![Proposal {
            epoch: Some(Epoch { term: 2, node: 3 }),
            txn,
        }]))
    }

    /// The commands that level 2 introduced: a splice (an update as a delta), and raising the
    /// level.
    fn level_2_commands() -> [Command; 2] {
        let txn = Txn::new().with(Change::Splice {
            key: Key::from("k"),
            at: Revision(7),
            splice: Splice {
                prefix_len: 258,
                suffix_len: 3,
                middle: "mid".into(),
            },
        });
        let raise = Raise {
            epoch: Epoch { term: 2, node: 3 },
            to: Level(2),
        };
        [Command::Batch(proposed(txn)), Command::Raise(raise)]
    }

    fn entry_of(command: Command) -> LogEntry {
        LogEntry {
            log_id: sample_log_id(),
            payload: EntryPayload::Normal(command),
        }
    }

    fn sample_log_id() -> LogId {
        LogId {
            leader_id: LeaderId {
                term: 1,
                node_id: 2,
            },
            index: 3,
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn layouts_are_pinned() {
        let zeros = |n: usize| "00".repeat(n);
        let u64_hex = |n: u64| format!("{n:016x}");
        let key = hex(b"/registry/a/b/c");
        let json = hex(br#"{"metadata":{"resourceVersion":""}}"#);
        // The groups between the spaces are: one proposal (a transaction), its epoch (the leader's
        // term and ID), three changes, the put (tag 00, key, "absent"), its JSON, the delete
        // (tag 01, key), "at revision 7", the check (tag 02, key), and "any revision".
        let expected_batch = format!(
            "00000001 01{}{} 00000003 000000000f{key}01 00000023{json} 010000000164 02{} 020000000165 00",
            u64_hex(2),
            u64_hex(3),
            u64_hex(7)
        )
        .replace(' ', "");
        let entry = entry_of(Command::Batch(sample_batch()));
        let [spliced, raise] = level_2_commands();
        // The groups are: one proposal, its epoch, one change, the splice (tag 03, key),
        // "at revision 7", `prefix_len`, `suffix_len`, and `middle`.
        let expected_spliced = format!(
            "00000001 01{}{} 00000001 03000000016b 02{} 00000102 00000003 00000003{}",
            u64_hex(2),
            u64_hex(3),
            u64_hex(7),
            hex(b"mid")
        )
        .replace(' ', "");
        let id_hex = format!("{}{}{}", u64_hex(1), u64_hex(2), u64_hex(3));
        let membership = r#"{"log_id":null,"membership":{"configs":[],"nodes":{}}}"#;
        let membership_hex = format!("{:08x}{}", membership.len(), hex(membership.as_bytes()));
        // Each case has a name, an encoded record, and the expected bytes, the version first.
        for (name, record, expected) in [
            (
                "batch",
                command(&Command::Batch(sample_batch())),
                format!("0101{expected_batch}"),
            ),
            (
                "entry with a splice",
                log_entry(&entry_of(spliced)),
                format!("02{id_hex}01{expected_spliced}"),
            ),
            (
                "raise",
                log_entry(&entry_of(raise)),
                format!("02{id_hex}03{}{}00000002", u64_hex(2), u64_hex(3)),
            ),
            (
                "entry",
                log_entry(&entry),
                format!("01{id_hex}01{expected_batch}"),
            ),
            (
                "blank",
                log_entry(&LogEntry {
                    log_id: sample_log_id(),
                    payload: EntryPayload::Blank,
                }),
                format!("01{id_hex}00"),
            ),
            ("log id", log_id(&sample_log_id()), format!("01{id_hex}")),
            (
                "redo",
                redo(&Redo {
                    generation: 4,
                    until: Applied::default(),
                    skipped: [None, Some(7)]
                        .map(|change| Skipped {
                            index: 5,
                            proposal: 6,
                            change,
                        })
                        .into(),
                }),
                // After the version come the generation, `until` with its length, and two skipped
                // parts. Each part has its index, its proposal, and a flag for whether a change
                // follows.
                format!(
                    "01{}{:08x}{}00000002{}0000000600{}000000060100000007",
                    u64_hex(4),
                    applied(&Applied::default()).len(),
                    hex(&applied(&Applied::default())),
                    u64_hex(5),
                    u64_hex(5)
                ),
            ),
            (
                "vote",
                vote(&Vote {
                    leader_id: LeaderId {
                        term: 1,
                        node_id: 2,
                    },
                    committed: true,
                }),
                format!("01{}{}01", u64_hex(1), u64_hex(2)),
            ),
            (
                "identity",
                identity(&Identity {
                    cluster: 1,
                    node: 2,
                    incarnation: 3,
                }),
                format!("01{}01{}{}", zeros(15), u64_hex(2), u64_hex(3)),
            ),
            ("number", number(9), format!("01{}", u64_hex(9))),
            (
                "applied",
                applied(&Applied {
                    revision: Revision(4),
                    count: 5,
                    log_id: Some(sample_log_id()),
                    ..Applied::default()
                }),
                format!("01{}{}01{id_hex}{membership_hex}", u64_hex(4), u64_hex(5)),
            ),
            (
                "applied at level 2",
                applied(&Applied {
                    revision: Revision(4),
                    level: Level(2),
                    count: 5,
                    log_id: Some(sample_log_id()),
                    ..Applied::default()
                }),
                format!(
                    "02{}{}0000000201{id_hex}{membership_hex}",
                    u64_hex(4),
                    u64_hex(5)
                ),
            ),
        ] {
            assert_eq!(hex(&record), expected, "{name}");
        }
    }

    #[test]
    fn records_round_trip_and_truncated_ones_are_refused() {
        let [spliced, raise] = level_2_commands();
        for command in [spliced, raise, Command::Batch(sample_batch())] {
            let record = log_entry(&entry_of(command));
            assert_eq!(log_entry(&read_log_entry(&record).unwrap()), record);
            for length in 0..record.len() {
                assert!(read_log_entry(&record[..length]).is_err(), "{length}");
            }
        }
        for level in [1, 2, 7] {
            let state = Applied {
                revision: Revision(4),
                level: Level(level),
                count: 5,
                log_id: Some(sample_log_id()),
                ..Applied::default()
            };
            assert_eq!(read_applied(&applied(&state)).unwrap(), state);
        }
        let mut other = log_entry(&entry_of(Command::Batch(sample_batch())));
        other[0] = 9;
        assert!(matches!(
            read_log_entry(&other),
            Err(RecordError::Version(9))
        ));
    }
}
