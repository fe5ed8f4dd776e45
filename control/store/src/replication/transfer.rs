//! Serializes a snapshot for transfer or storage.
//!
//! The format is a sequence of frames, each with its length and checksum. Frames can be sent as
//! separate messages or concatenated in a file. They are produced from an `Image`, an immutable
//! copy of the datastore's `State`, so the datastore can keep changing meanwhile. A snapshot is
//! reassembled only if all its frames are present, intact and in order. Encryption is the caller's
//! responsibility.
//!
//! ```text
//! frame:              length (4 bytes), CRC-32 (4), body
//! the first body:     magic (8), revision (8), number of objects (8), optionally a log version (4)
//! each later body:    objects, each as key length (4), key, revision (8), JSON length (4), JSON
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use caravel_api::{Encoded, Key, Revision};

use crate::objects::entry::Entry;
use crate::objects::snapshot::Snapshot;
use crate::objects::state::{Image, State};
use crate::objects::txn::{MAX_KEY, MAX_OBJECT};
use crate::replication::level::Level;

/// The start of the first frame. Its last byte is the version of the format.
const MAGIC: &[u8; 8] = b"CRVSNAP\x01";
/// Replaces `MAGIC` if the first frame holds a *level*, which is the version of the log entry
/// formats that the cluster uses. A snapshot of level 1 has `MAGIC`, and no such field.
const MAGIC_WITH_LEVEL: &[u8; 8] = b"CRVSNAP\x02";
/// A frame is sent once its body has this many bytes.
const FULL_BODY_BYTES: usize = 512 << 10;
/// The maximum length of a frame's body. Earlier releases enforce the same limit.
const MAX_BODY_BYTES: usize = 4 << 20;
// An almost full frame must have room for one more object, with its revision and two lengths.
const _: () = assert!(FULL_BODY_BYTES + MAX_KEY + MAX_OBJECT + 64 <= MAX_BODY_BYTES);
/// The bytes of the length and the checksum that precede a frame's body.
const HEADER_BYTES: usize = 8;

/// Why received bytes are not a valid snapshot.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("the snapshot's bytes are damaged")]
    Damaged,
    #[error("the snapshot is truncated: {found} of {expected} objects")]
    Short { found: u64, expected: u64 },
    #[error(
        "the snapshot is of a version that this release does not know. Use the release that made it, or a newer one"
    )]
    Version,
    #[error("an object of the snapshot cannot be read: {0}")]
    Object(#[from] caravel_api::MetaError),
}

impl Image {
    /// Serializes the state, one frame at a time.
    pub fn frames(&self) -> impl Iterator<Item = Bytes> + use<> {
        let state = self.0.clone();
        let first_frame = frame(&first_body(&state));
        let mut last_key: Option<Key> = None;
        let object_frames = std::iter::from_fn(move || {
            let mut body = BytesMut::new();
            for entry in state.entries_after(last_key.as_ref()) {
                put_object(&mut body, entry);
                last_key = Some(entry.key.clone());
                if body.len() >= FULL_BODY_BYTES {
                    break;
                }
            }
            (!body.is_empty()).then(|| frame(&body))
        });
        std::iter::once(first_frame).chain(object_frames)
    }
}

fn first_body(state: &State) -> BytesMut {
    let level = state.level();
    let has_level = level > Level::FIRST;
    let mut body = BytesMut::new();
    body.put_slice(if has_level { MAGIC_WITH_LEVEL } else { MAGIC });
    body.put_u64(state.revision().0);
    body.put_u64(state.count() as u64);
    if has_level {
        body.put_u32(level.0);
    }
    body
}

fn put_object(body: &mut BytesMut, entry: &Entry) {
    // Keys and objects are bounded far below 4 GiB.
    body.put_u32(entry.key.len() as u32);
    body.put_slice(entry.key.as_bytes());
    body.put_u64(entry.revision.0);
    body.put_u32(entry.json.len() as u32);
    body.put_slice(&entry.json);
}

fn frame(body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + body.len());
    frame.put_u32(body.len() as u32);
    frame.put_u32(crc32fast::hash(body));
    frame.put_slice(body);
    frame.freeze()
}

/// The first frame's description of the snapshot.
#[derive(Clone, Copy)]
struct Summary {
    revision: Revision,
    objects: u64,
}

/// Rebuilds a state from a stream of frames, which may be split at any byte.
#[derive(Default)]
pub struct Assembly {
    /// The received bytes of a frame that is not complete yet.
    buffer: BytesMut,
    state: State,
    /// The receiver's own state, whose unchanged objects are reused.
    known: Arc<State>,
    /// This is `None` until the first frame has arrived.
    summary: Option<Summary>,
    /// The number of objects that `drain` has returned.
    drained: u64,
}

impl Assembly {
    pub fn new() -> Self {
        Assembly::default()
    }

    /// Starts an assembly that reuses the objects that `known` already has, so that a replica needs
    /// memory only for the objects that changed.
    pub fn sharing(known: &Snapshot) -> Self {
        Assembly {
            known: known.shared(),
            ..Assembly::default()
        }
    }

    /// Adds the next bytes of the stream, and decodes every frame that is complete.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), TransferError> {
        self.buffer.extend_from_slice(bytes);
        while let Some(body) = self.take_body()? {
            if self.summary.is_none() {
                self.decode_first_body(&body)?;
            } else {
                self.decode_objects(&body)?;
            }
        }
        Ok(())
    }

    /// Removes the next frame from the buffer, checks it, and returns its body. Returns `None` if
    /// the frame is not complete yet.
    fn take_body(&mut self) -> Result<Option<Bytes>, TransferError> {
        if self.buffer.len() < HEADER_BYTES {
            return Ok(None);
        }
        let mut rest = &self.buffer[..];
        let length = u32::from_be_bytes(take_array(&mut rest)?) as usize;
        let checksum = u32::from_be_bytes(take_array(&mut rest)?);
        if length > MAX_BODY_BYTES {
            return Err(TransferError::Damaged);
        }
        if rest.len() < length {
            return Ok(None);
        }
        let whole_frame = self.buffer.split_to(HEADER_BYTES + length).freeze();
        let body = whole_frame.slice(HEADER_BYTES..);
        if crc32fast::hash(&body) != checksum {
            return Err(TransferError::Damaged);
        }
        Ok(Some(body))
    }

    /// The snapshot's level, which is known after the first frame.
    pub(crate) fn level(&self) -> Level {
        self.state.level()
    }

    /// Removes and returns the objects that have arrived, so that a reader never holds all of them.
    pub(crate) fn drain(&mut self) -> Vec<Arc<Entry>> {
        let arrived = std::mem::take(&mut self.state);
        // The emptied state keeps the snapshot's level.
        self.state.raise_level(arrived.level());
        self.drained += arrived.count() as u64;
        arrived.entries_after(None).cloned().collect()
    }

    /// Returns the state, or an error if the stream was incomplete.
    pub fn finish(mut self) -> Result<Image, TransferError> {
        let Some(summary) = self.summary else {
            return Err(TransferError::Short {
                found: 0,
                expected: 0,
            });
        };
        let found = self.drained + self.state.count() as u64;
        let expected = summary.objects;
        if found != expected {
            return Err(TransferError::Short { found, expected });
        }
        if !self.buffer.is_empty() {
            return Err(TransferError::Damaged);
        }
        self.state.set_revision(summary.revision);
        Ok(Image(Arc::new(self.state)))
    }

    fn decode_first_body(&mut self, body: &[u8]) -> Result<(), TransferError> {
        let (magic, mut rest) = body
            .split_first_chunk::<8>()
            .ok_or(TransferError::Version)?;
        let revision = Revision(u64::from_be_bytes(take_array(&mut rest)?));
        let objects = u64::from_be_bytes(take_array(&mut rest)?);
        if magic == MAGIC_WITH_LEVEL {
            let level = rest.try_into().map_err(|_| TransferError::Damaged)?;
            self.state.raise_level(Level(u32::from_be_bytes(level)));
        } else if magic != MAGIC {
            return Err(TransferError::Version);
        } else if !rest.is_empty() {
            return Err(TransferError::Damaged);
        }
        self.summary = Some(Summary { revision, objects });
        Ok(())
    }

    fn decode_objects(&mut self, body: &[u8]) -> Result<(), TransferError> {
        let mut rest = body;
        while !rest.is_empty() {
            let key_bytes = take_length_prefixed(&mut rest)?;
            let key_text = std::str::from_utf8(key_bytes).map_err(|_| TransferError::Damaged)?;
            let key = Key::from(key_text);
            let revision = Revision(u64::from_be_bytes(take_array(&mut rest)?));
            let json = take_length_prefixed(&mut rest)?;
            let entry = match self.known.get(&key) {
                Some(known) if known.revision == revision && known.json == json => known.clone(),
                _ => Arc::new(Entry::stamped(key, revision, Encoded::new(json)?)),
            };
            self.state.load(entry);
        }
        Ok(())
    }
}

/// Removes `N` bytes from the front of `rest`.
fn take_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], TransferError> {
    let (bytes, after) = rest
        .split_first_chunk::<N>()
        .ok_or(TransferError::Damaged)?;
    *rest = after;
    Ok(*bytes)
}

/// Removes a length, and then that many bytes, from the front of `rest`.
fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], TransferError> {
    let length = u32::from_be_bytes(take_array(rest)?) as usize;
    let (bytes, after) = rest
        .split_at_checked(length)
        .ok_or(TransferError::Damaged)?;
    *rest = after;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::txn::{Change, Expect, Txn};

    /// Builds a state of `objects` objects, each with `size` bytes of filler.
    fn sample(objects: usize, size: usize) -> Image {
        let mut state = State::default();
        for n in 0..objects {
            let kind = if n % 2 == 0 {
                "core/pods"
            } else {
                "apps/deployments"
            };
            let object = Encoded::new(format!(
                r#"{{"metadata":{{"name":"n{n}","uid":"u{n}"}},"x":"{}"}}"#,
                "y".repeat(size)
            ))
            .unwrap();
            let txn = Txn::new().with(Change::Put {
                key: Key::from(format!("/registry/{kind}/a/n{n}")),
                expect: Expect::Any,
                object,
            });
            state.apply(&txn, &mut Vec::new()).unwrap();
        }
        Image(Arc::new(state))
    }

    fn contents(image: &Image) -> Vec<(Key, Revision, Bytes)> {
        image
            .0
            .entries_after(None)
            .map(|entry| (entry.key.clone(), entry.revision, entry.json.clone()))
            .collect()
    }

    #[test]
    fn a_snapshot_is_reassembled_however_its_bytes_are_split() {
        for (objects, size) in [(0, 0), (1, 10), (500, 3_000), (2, 1_500_000)] {
            let image = sample(objects, size);
            let all: Vec<u8> = image.frames().flatten().collect();
            for piece in [7_000, all.len()] {
                let mut assembly = Assembly::new();
                all.chunks(piece)
                    .try_for_each(|bytes| assembly.push(bytes))
                    .unwrap();
                let again = assembly.finish().unwrap();
                assert_eq!(contents(&again), contents(&image));
                assert_eq!(again.0.revision(), image.0.revision());
                assert_eq!(
                    again.0.key_of(&caravel_api::Uid::from("u0")).is_some(),
                    objects > 0
                );
            }
        }
    }

    #[test]
    fn the_first_frame_has_a_fixed_layout_and_includes_levels_above_1() {
        let written_body = |level: u32| {
            let mut state = State::default();
            state.raise_level(Level(level));
            state.set_revision(Revision(0x0102));
            let frame = Image(Arc::new(state)).frames().next().unwrap();
            let mut assembly = Assembly::new();
            assembly.push(&frame).unwrap();
            assert_eq!(assembly.finish().unwrap().0.level(), Level(level));
            frame[HEADER_BYTES..].to_vec()
        };
        // The revision 0x0102 and the object count 0, as 64-bit numbers.
        let numbers = [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(written_body(1), [b"CRVSNAP\x01", &numbers[..]].concat());
        assert_eq!(
            written_body(2),
            [b"CRVSNAP\x02", &numbers[..], &[0, 0, 0, 2]].concat()
        );
        // A snapshot from a later release.
        let newer = frame(&[b"CRVSNAP\x03", &numbers[..]].concat());
        assert!(matches!(
            Assembly::new().push(&newer),
            Err(TransferError::Version)
        ));
    }

    #[test]
    fn a_received_snapshot_shares_only_identical_objects() {
        let image = sample(10, 100);
        // Each case has the receiver's state, and the number of shared objects. The second state
        // has the same keys and revisions as the snapshot, but other content.
        for (known, expected) in [
            (sample(6, 100), 6),
            (sample(6, 99), 0),
            (sample(12, 100), 10),
        ] {
            let mut assembly = Assembly::sharing(&Snapshot::new(known.0.clone()));
            image
                .frames()
                .try_for_each(|frame| assembly.push(&frame))
                .unwrap();
            let received = assembly.finish().unwrap();
            assert_eq!(contents(&received), contents(&image));
            let is_shared = |entry: &&Arc<Entry>| {
                known
                    .0
                    .get(&entry.key)
                    .is_some_and(|own| Arc::ptr_eq(own, entry))
            };
            assert_eq!(
                received.0.entries_after(None).filter(is_shared).count(),
                expected
            );
        }
    }

    #[test]
    fn damage_and_loss_are_noticed() {
        let image = sample(50, 30_000);
        let frames: Vec<Bytes> = image.frames().collect();
        assert!(frames.len() > 3);
        let assemble = |frames: &[Bytes]| {
            let mut assembly = Assembly::new();
            frames.iter().try_for_each(|frame| assembly.push(frame))?;
            assembly.finish()
        };
        assert!(assemble(&frames).is_ok());
        assert!(matches!(
            assemble(&frames[..2]),
            Err(TransferError::Short { expected: 50, .. })
        ));
        // Without the first frame, the stream does not begin with a known magic.
        assert!(matches!(
            assemble(&frames[1..]),
            Err(TransferError::Version)
        ));
        assert!(assemble(&[]).is_err());
        // Flip a bit in the second frame's length, in its checksum, and at two places in its body.
        for at in [0, 5, 100, 20_000] {
            let mut flipped = frames.clone();
            let mut bytes = flipped[1].to_vec();
            bytes[at] ^= 1;
            flipped[1] = Bytes::from(bytes);
            assert!(assemble(&flipped).is_err(), "{at}");
        }
    }
}
