//! Infers when hyper is between two HTTP/1 requests, which hyper does not expose. The proxy needs
//! to know this to release the buffers of an idle connection. A [`StageTracker`] tracks the
//! [`Stage`] of one connection, which it derives from hyper's reads, writes and flushes:
//!
//! ```text
//! Fresh       no request has arrived yet
//! Responding  a request has arrived, or hyper has written something
//! Flushed     hyper has dropped all response bodies, and then flushed
//! Idle        after that, hyper has tried to read and found no data
//! ```
//!
//! hyper does not read once it has decided to close, so an `Idle` connection is one that is kept
//! alive.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::proxy::body::{Body, BoxError};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Fresh,
    Responding,
    Flushed,
    Idle,
}

#[derive(Default)]
pub(super) struct StageTracker(Mutex<State>);

#[derive(Default)]
struct State {
    stage: Stage,
    /// The number of requests whose response bodies hyper has not dropped yet.
    open_requests: usize,
    /// Whether the latest request has a body. A read may then be for that body, so the connection
    /// never counts as idle.
    has_body: bool,
}

/// A response body that tells `stage_tracker` when it is dropped.
pub(super) struct TrackedBody {
    pub body: Body,
    pub stage_tracker: Option<Arc<StageTracker>>,
}

impl StageTracker {
    pub fn stage(&self) -> Stage {
        self.0.lock().stage
    }

    pub fn reset(&self) {
        *self.0.lock() = State::default();
    }

    pub fn note_request(&self, has_body: bool) {
        let mut state = self.0.lock();
        state.stage = Stage::Responding;
        state.open_requests += 1;
        state.has_body = has_body;
    }

    /// Records a write, and returns whether it happens between requests. At that time, hyper writes
    /// only to send a response of its own, such as a 400 for a request that it cannot parse.
    pub fn note_write(&self) -> bool {
        let mut state = self.0.lock();
        let is_between_requests = state.stage != Stage::Responding;
        state.stage = Stage::Responding;
        is_between_requests
    }

    pub fn note_flush(&self) {
        let mut state = self.0.lock();
        if state.stage == Stage::Responding && state.open_requests == 0 {
            state.stage = Stage::Flushed;
        }
    }

    pub fn note_waiting_read(&self) {
        let mut state = self.0.lock();
        if state.stage == Stage::Flushed && !state.has_body {
            state.stage = Stage::Idle;
        }
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some(stage_tracker) = &self.stage_tracker {
            stage_tracker.0.lock().open_requests -= 1;
        }
    }
}
