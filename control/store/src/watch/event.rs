//! One change of one object, as watchers see it. An event's *frame* is the bytes that a watch sends
//! for the event. The frame is encoded once for all watchers.
//!
//! Frames follow Kubernetes: `{"type":"ADDED","object":{..}}`, one per line. A deletion shows the
//! last version of the object with the revision of the deletion.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use caravel_api::Revision;
use caravel_host::PerHost;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::objects::entry::{Entry, Held, meta_size};

/// The kind of change to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    Added,
    Modified,
    Deleted,
}

impl EventKind {
    /// The `type` of the watch frame.
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Added => "ADDED",
            EventKind::Modified => "MODIFIED",
            EventKind::Deleted => "DELETED",
        }
    }
}

static CACHED_FRAMES: PerHost<AtomicUsize> = PerHost::new(AtomicUsize::default);

/// The bytes of the frames that events keep for later watchers.
pub(crate) fn cached_frame_bytes() -> usize {
    CACHED_FRAMES.load(Relaxed)
}

#[derive(Debug)]
struct CachedFrame {
    bytes: Bytes,
    counter: &'static AtomicUsize,
}

impl CachedFrame {
    fn new(bytes: Bytes) -> Self {
        CACHED_FRAMES.fetch_add(bytes.len(), Relaxed);
        Self {
            // `Held` counts the bytes as memory in use until the last watcher drops them.
            bytes: Held::track(bytes),
            counter: &CACHED_FRAMES,
        }
    }
}

impl Drop for CachedFrame {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes.len(), Relaxed);
    }
}

/// One change of one object, with its cached watch frames.
#[derive(Debug)]
pub struct Event {
    pub kind: EventKind,
    pub revision: Revision,
    /// The object after the change. For a deletion, it is the last version with the revision of the
    /// deletion.
    pub entry: Arc<Entry>,
    /// The object before the change.
    pub previous: Option<Arc<Entry>>,
    /// When this replica applied the change. Events that were applied together have the same time.
    pub seen: Instant,
    frame: Mutex<Option<CachedFrame>>,
    protobuf_frame: Mutex<Option<CachedFrame>>,
    feed_line: OnceLock<Option<Bytes>>,
}

impl Event {
    pub(crate) fn new(
        kind: EventKind,
        entry: Arc<Entry>,
        previous: Option<Arc<Entry>>,
        seen: Instant,
    ) -> Self {
        Event {
            kind,
            revision: entry.revision,
            entry,
            previous,
            seen,
            frame: Mutex::default(),
            protobuf_frame: Mutex::default(),
            feed_line: OnceLock::new(),
        }
    }

    /// Returns the JSON watch frame at the storage version: `{"type":..,"object":..}` and a
    /// newline. If the frame is not cached, `object` is called to get the object's JSON.
    pub fn frame(&self, object: impl FnOnce() -> Bytes) -> Bytes {
        self.frame
            .lock()
            .get_or_insert_with(|| CachedFrame::new(frame(self.kind.as_str(), &object())))
            .bytes
            .clone()
    }

    /// Whether the JSON frame is cached. Returns false at once if another watcher holds the frame's
    /// lock.
    pub fn has_frame(&self) -> bool {
        self.frame.try_lock().is_some_and(|frame| frame.is_some())
    }

    /// The frame for protobuf watchers. `encode` is called only if the frame is not cached.
    pub fn protobuf_frame(&self, encode: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        let mut frame = self.protobuf_frame.lock();
        if frame.is_none() {
            *frame = encode().map(CachedFrame::new);
        }
        frame.as_ref().map(|frame| frame.bytes.clone())
    }

    pub fn has_protobuf_frame(&self) -> bool {
        self.protobuf_frame
            .try_lock()
            .is_some_and(|frame| frame.is_some())
    }

    /// Returns the line that the *node feed* sends for this event, if any. That feed streams
    /// reduced Services, EndpointSlices and Nodes to all nodes. The first caller encodes the line.
    pub fn feed_line(&self, encode: impl FnOnce() -> Option<Bytes>) -> Option<&Bytes> {
        self.feed_line.get_or_init(encode).as_ref()
    }

    /// Frees the frames. A watcher that comes later encodes them again.
    pub(crate) fn release_frames(&self) {
        for frame in [&self.frame, &self.protobuf_frame] {
            if let Some(mut frame) = frame.try_lock() {
                *frame = None;
            }
        }
    }

    /// The bytes of superseded objects that only this event keeps in memory: the previous version,
    /// and a deleted object.
    pub(crate) fn old_version_bytes(&self) -> usize {
        let deleted = (self.kind == EventKind::Deleted).then_some(&self.entry);
        let entries = self.previous.iter().chain(deleted);
        entries
            .map(|entry| entry.json.len() + meta_size(&entry.meta))
            .sum()
    }

    /// Estimates the bytes that keeping this event may cost: its frame, and the larger of the
    /// replaced object and the new object. Counting one of the two objects is enough, because the
    /// new object is either still current, or is counted as the replaced object of a later event.
    pub(crate) fn cost(&self) -> usize {
        let json = self.entry.json.len();
        // The name is stored twice: in the key, and in the parsed metadata.
        let names = 2 * self.entry.key.len();
        let fixed_overhead = 448;
        let old_bytes = self.old_version_bytes();
        json + old_bytes.max(json + meta_size(&self.entry.meta)) + names + fixed_overhead
    }
}

/// Wraps an object's JSON in a watch frame of the type `event`, such as `ADDED`.
pub fn frame(event: &str, object: &[u8]) -> Bytes {
    let parts: [&[u8]; 5] = [
        b"{\"type\":\"",
        event.as_bytes(),
        b"\",\"object\":",
        object,
        b"}\n",
    ];
    Bytes::from(parts.concat())
}
