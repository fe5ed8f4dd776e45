//! Encodes the node feed, the stream that keeps a node's copy of the Services, EndpointSlices and
//! Nodes up to date. Each *operation* in the stream changes one object.
//!
//! An operation is a kind byte, a key, an action byte and the action's fields. Keys and JSON are
//! prefixed with their 32-bit length.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::frame;
use crate::kind::Kind;

/// A chunk is closed when it has this many bytes before compression.
pub(crate) const TARGET_CHUNK_BYTES: usize = 1 << 20;

/// A compressed frame of many operations. The stream to each node holds only a weak reference, so
/// that a stalled node cannot keep the frame in memory.
pub(crate) type Chunk = Arc<Bytes>;

pub(crate) enum Action<'a> {
    Put(&'a [u8]),
    Remove,
    /// Names an object without sending it, so that the node keeps its copy, if it has one. When the
    /// server resends all objects, the node deletes those that no operation names.
    Keep,
    /// Replaces all but the first `prefix` and the last `suffix` bytes of the node's object.
    Splice {
        prefix: usize,
        suffix: usize,
        middle: &'a [u8],
    },
}

impl<'a> Action<'a> {
    pub fn splice(old: &[u8], new: &'a [u8]) -> Self {
        let prefix = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let ends = old[prefix..].iter().rev().zip(new[prefix..].iter().rev());
        let suffix = ends.take_while(|(a, b)| a == b).count();
        Self::Splice {
            prefix,
            suffix,
            middle: &new[prefix..new.len() - suffix],
        }
    }
}

/// Takes the next operation from `input`. Returns `None` if the operation is malformed.
pub(crate) fn decode<'a>(input: &mut &'a [u8]) -> Option<(Kind, &'a str, Action<'a>)> {
    let kind = Kind::from_byte(input.try_get_u8().ok()?)?;
    let key = str::from_utf8(take_bytes(input)?).ok()?;
    let action = match input.try_get_u8().ok()? {
        b'P' => Action::Put(take_bytes(input)?),
        b'R' => Action::Remove,
        b'K' => Action::Keep,
        b'S' => Action::Splice {
            prefix: input.try_get_u32().ok()? as usize,
            suffix: input.try_get_u32().ok()? as usize,
            middle: take_bytes(input)?,
        },
        _ => return None,
    };
    Some((kind, key, action))
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.try_get_u32().ok()? as usize;
    input.split_off(..length)
}

#[derive(Default)]
pub(crate) struct Encoder {
    pending: Vec<u8>,
    chunks: Vec<Chunk>,
}

impl Encoder {
    pub fn push(&mut self, kind: Kind, key: &str, action: Action<'_>) {
        self.pending.put_u8(kind as u8);
        self.put_bytes(key.as_bytes());
        match action {
            Action::Put(json) => {
                self.pending.put_u8(b'P');
                self.put_bytes(json);
            }
            Action::Remove => self.pending.put_u8(b'R'),
            Action::Keep => self.pending.put_u8(b'K'),
            Action::Splice {
                prefix,
                suffix,
                middle,
            } => {
                self.pending.put_u8(b'S');
                self.pending.put_u32(prefix as u32);
                self.pending.put_u32(suffix as u32);
                self.put_bytes(middle);
            }
        }
        if self.pending.len() >= TARGET_CHUNK_BYTES {
            self.close_chunk();
        }
    }

    pub fn finish(mut self) -> Vec<Chunk> {
        if !self.pending.is_empty() {
            self.close_chunk();
        }
        self.chunks
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.pending.put_u32(bytes.len() as u32);
        self.pending.put_slice(bytes);
    }

    fn close_chunk(&mut self) {
        self.chunks.push(Arc::new(frame::chunk(&self.pending)));
        self.pending.clear();
    }
}
