//! Limits how many lists and watches are runnable at once, so that short requests do not queue
//! behind thousands of them.
//!
//! The Tokio runtime runs its ready tasks in order. When every node lists at once, or one event is
//! sent to every node, thousands of tasks are ready. A short request, such as a Lease renewal,
//! would wait behind all of them each time that it is woken. So all *streams* (list and watch
//! responses) share a budget of bytes for each *round*, which is one pass of the runtime over its
//! ready tasks. When the budget is spent, streams wait here in order for a later round.
//!
//! A stream is charged after it has produced a frame, and reserves nothing in advance. A client
//! that stops reading therefore delays no other client. A watch that had to wait sends its pending
//! events in one batch.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::connection::body::{Body, BoxError};
use crate::connection::holder::Holder;

/// The budget of one round in bytes, for each core. Sending this much takes a few milliseconds.
const ROUND_BYTES_PER_CORE: usize = 512 << 10;
/// The fixed cost of a write, which is added to the write's size. A write of any size costs about
/// as much as encrypting this many bytes.
const WRITE_COST: usize = 8 << 10;

/// The pacer pauses between rounds while the runtime's global queue has this many tasks. Tasks are
/// moved to that queue when a worker's own queue overflows.
const BUSY_QUEUE_DEPTH: usize = 64;
/// The longest pause, so that streams advance however many short requests there are.
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// The interval at which the global queue is checked during a pause.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// A small write is not charged if its stream was idle for this long. Otherwise the bookmarks and
/// heartbeats of idle streams would fill the queue.
const IDLE: Duration = Duration::from_secs(3);

/// Paces the streams of one server:
///
/// 1. [`Pacer::pace`] wraps a response body, which then calls `charge` after each frame.
/// 2. Once the budget is spent, `charge` queues the stream and wakes [`Pacer::run`].
/// 3. `run` calls `next_round`, which resets the budget and resumes as many streams as fit into it.
///    Then `run` yields to the other tasks, and repeats this until no stream waits.
///
/// For example, with one core a round has 512 KiB. A frame of 64 KiB costs 72 KiB, so a round
/// resumes 8 such streams, however many are waiting.
pub(crate) struct Pacer {
    budget: usize,
    state: Mutex<State>,
    /// Notified when the budget is spent and the first stream starts to wait.
    spent: Notify,
}

#[derive(Default)]
struct State {
    /// The bytes charged in the current round.
    used: usize,
    /// One queue for each [`Class`].
    queues: [FairQueue; 3],
}

impl State {
    fn has_waiters(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }
}

/// A stream that waits for a later round.
struct Waiter {
    /// The cost of the stream's last write, which is the estimate for its next write.
    cost: usize,
    resume: oneshot::Sender<()>,
}

/// Serves its holders round-robin. A [`Holder`] is the user that sent the request or, for a service
/// account, its namespace.
#[derive(Default)]
struct FairQueue {
    /// A holder is removed when it has no more waiters.
    by_holder: HashMap<Holder, VecDeque<Waiter>>,
    /// The holders that have waiting streams, in the order in which they are served.
    turns: VecDeque<Holder>,
}

impl FairQueue {
    fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    fn push(&mut self, holder: &Holder, waiter: Waiter) {
        let waiters = self.by_holder.entry(holder.clone()).or_default();
        if waiters.is_empty() {
            self.turns.push_back(holder.clone());
        }
        waiters.push_back(waiter);
    }

    fn pop(&mut self) -> Option<Waiter> {
        let holder = self.turns.pop_front()?;
        let waiters = self.by_holder.get_mut(&holder)?;
        let waiter = waiters.pop_front();
        if waiters.is_empty() {
            self.by_holder.remove(&holder);
        } else {
            self.turns.push_back(holder);
        }
        waiter
    }
}

/// Each class of streams has its own queue, and the queues are served round-robin. A list has many
/// frames, and with a single queue each frame would wait behind every watch.
#[derive(Clone, Copy)]
pub(crate) enum Class {
    Watch,
    /// A response to a node, other than a watch. Thousands of nodes may list at once. If they
    /// shared a queue with users, a user's list would wait behind all of them.
    Node,
    Other,
}

impl Pacer {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            budget: ROUND_BYTES_PER_CORE * cores,
            state: Mutex::default(),
            spent: Notify::new(),
        }
    }

    /// Wraps a response body, so that it is paced. A stream waits only between frames, so a
    /// response with a single frame never waits.
    pub(crate) fn pace(self: Arc<Self>, body: Body, class: Class, holder: Holder) -> Body {
        let paced = Paced {
            body,
            pacer: self,
            class,
            holder,
            resumption: None,
            idle_since: None,
        };
        paced.boxed_unsync()
    }

    /// Counts a write. If this returns a receiver, the stream must await the receiver before it
    /// produces another frame.
    fn charge(&self, bytes: usize, class: Class, holder: &Holder) -> Option<oneshot::Receiver<()>> {
        let cost = bytes + WRITE_COST;
        let mut state = self.state.lock();
        if state.used < self.budget {
            state.used += cost;
            return None;
        }
        let (resume, resumption) = oneshot::channel();
        if !state.has_waiters() {
            self.spent.notify_one();
        }
        state.queues[class as usize].push(holder, Waiter { cost, resume });
        Some(resumption)
    }

    /// Resumes the waiting streams, a round at a time. Never returns.
    pub(crate) async fn run(&self) {
        let runtime = tokio::runtime::Handle::current().metrics();
        loop {
            self.spent.notified().await;
            while self.next_round() {
                // Lets the resumed streams run, and the runtime poll its sockets.
                tokio::task::yield_now().await;
                // A yield may return while the global queue still has tasks, so wait for those too.
                pause_while(|| runtime.global_queue_depth() >= BUSY_QUEUE_DEPTH).await;
            }
        }
    }

    /// Starts a round with a fresh budget. Returns whether it resumed any stream.
    fn next_round(&self) -> bool {
        let mut resumed = Vec::new();
        let mut state = self.state.lock();
        state.used = 0;
        while state.used < self.budget && state.has_waiters() {
            let State { used, queues } = &mut *state;
            // Resume one stream of each class.
            for waiter in queues.iter_mut().filter_map(FairQueue::pop) {
                *used += waiter.cost;
                resumed.push(waiter.resume);
            }
        }
        drop(state);
        let has_resumed_any = !resumed.is_empty();
        for resume in resumed {
            // The client may have disconnected.
            let _ = resume.send(());
        }
        has_resumed_any
    }
}

/// Sleeps while `is_busy`, for at most [`MAX_PAUSE`]. The limit is a duration and not a number of
/// sleeps, because each sleep lasts longer than requested on a busy runtime.
async fn pause_while(is_busy: impl Fn() -> bool) {
    let start = Instant::now();
    while is_busy() && start.elapsed() < MAX_PAUSE {
        tokio::time::sleep(PAUSE_CHECK_INTERVAL).await;
    }
}

struct Paced {
    body: Body,
    pacer: Arc<Pacer>,
    class: Class,
    holder: Holder,
    /// Set while the stream waits for a later round.
    resumption: Option<oneshot::Receiver<()>>,
    /// Set while `body` has no frame to send.
    idle_since: Option<Instant>,
}

impl Paced {
    /// Charges a frame of `bytes` to the pacer, unless it is the last frame, or a small one after
    /// an idle period.
    fn charge_frame(&mut self, bytes: usize, was_idle: bool) {
        let is_exempt = self.body.is_end_stream() || (was_idle && bytes <= WRITE_COST);
        if !is_exempt {
            self.resumption = self.pacer.charge(bytes, self.class, &self.holder);
        }
    }
}

impl http_body::Body for Paced {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(resumption) = &mut self.resumption {
            let _ = ready!(Pin::new(resumption).poll(context));
            self.resumption = None;
        }
        let Poll::Ready(polled) = Pin::new(&mut self.body).poll_frame(context) else {
            self.idle_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        let idle_since = self.idle_since.take();
        let was_idle = idle_since.is_some_and(|since| since.elapsed() >= IDLE);
        if let Some(Ok(frame)) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.charge_frame(data.len(), was_idle);
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures::{FutureExt, StreamExt};
    use http_body_util::{Full, StreamBody};
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    const FRAME_BYTES: usize = 64 << 10;
    const BOOKMARK_BYTES: usize = 100;

    /// Charges a watch's write that spends the budget of a whole round on one core.
    fn charge_a_whole_round(pacer: &Pacer) -> Option<oneshot::Receiver<()>> {
        pacer.charge(ROUND_BYTES_PER_CORE, Class::Watch, &Holder::Server)
    }

    /// Starts `streams` endless responses, and returns how many frames they write while another
    /// task yields ten times. That task stands for a short request.
    async fn written_during_a_request(streams: usize) -> usize {
        let pacer = Arc::new(Pacer::new(1));
        let written = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        let running = pacer.clone();
        tasks.spawn(async move { running.run().await });
        for _ in 0..streams {
            let payloads = futures::stream::repeat(Bytes::from_static(&[0; FRAME_BYTES]));
            let frames = payloads.map(|payload| Ok(Frame::data(payload)));
            let mut body = pacer.clone().pace(
                StreamBody::new(frames).boxed_unsync(),
                Class::Watch,
                Holder::Server,
            );
            let written = written.clone();
            tasks.spawn(async move {
                while body.frame().await.is_some() {
                    written.fetch_add(1, Relaxed);
                }
            });
        }
        // Wait until the streams are under way. Each sends its first frame without waiting.
        while written.load(Relaxed) < 2 * streams {
            yield_now().await;
        }
        let request = caravel_host::spawn(async move {
            let before = written.load(Relaxed);
            for _ in 0..10 {
                yield_now().await;
            }
            written.load(Relaxed) - before
        });
        request.await.unwrap()
    }

    #[tokio::test]
    async fn the_work_ahead_of_a_request_does_not_grow_with_the_streams() {
        for streams in [1, 100, 10_000] {
            let written = written_during_a_request(streams).await;
            // The streams advance, but by at most 20 rounds' worth of frames.
            assert!(
                (1..=20 * ROUND_BYTES_PER_CORE / FRAME_BYTES).contains(&written),
                "{streams}: {written}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_bookmark_does_not_delay_the_next_event() {
        // Each case has the idle time, the size of each frame, and how many frames are sent before
        // the stream has to wait.
        for (silence, size, expected) in [
            // The first frame is not charged, because it is small and follows an idle period.
            (IDLE, BOOKMARK_BYTES, 2),
            (IDLE, FRAME_BYTES, 1),
            (IDLE / 2, BOOKMARK_BYTES, 1),
        ] {
            let pacer = Arc::new(Pacer::new(1));
            // The budget is spent and no new round starts, so the first charged frame is the last
            // one that is sent.
            pacer.state.lock().used = ROUND_BYTES_PER_CORE;
            let (sender, payloads) = futures::channel::mpsc::unbounded::<Bytes>();
            let frames = StreamBody::new(payloads.map(|payload| Ok(Frame::data(payload))));
            let mut body = pacer.pace(frames.boxed_unsync(), Class::Watch, Holder::Server);
            assert!(body.frame().now_or_never().is_none());
            tokio::time::advance(silence).await;
            for _ in 0..3 {
                sender.unbounded_send(vec![0; size].into()).unwrap();
            }
            let written = std::iter::from_fn(|| body.frame().now_or_never()).count();
            assert_eq!(written, expected, "{size} bytes after {silence:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_is_limited_by_elapsed_time_and_not_by_the_number_of_sleeps() {
        let mut pause = Box::pin(pause_while(|| true));
        assert!(pause.as_mut().now_or_never().is_none());
        tokio::time::sleep(MAX_PAUSE).await;
        assert!(pause.now_or_never().is_some());
    }

    #[test]
    fn a_response_of_one_frame_never_waits() {
        let pacer = Arc::new(Pacer::new(1));
        assert!(charge_a_whole_round(&pacer).is_none());
        let body = Full::new(Bytes::from_static(b"{}")).map_err(BoxError::from);
        let body = pacer.pace(body.boxed_unsync(), Class::Other, Holder::Server);
        assert!(body.collect().now_or_never().is_some());
    }

    #[test]
    fn a_list_does_not_wait_for_every_watch_or_node() {
        let pacer = Pacer::new(1);
        let _others = [Class::Watch, Class::Node].map(|class| {
            Vec::from_iter((0..1000).map(|_| pacer.charge(FRAME_BYTES, class, &Holder::Server)))
        });
        let mut list = pacer
            .charge(FRAME_BYTES, Class::Other, &Holder::Server)
            .unwrap();
        assert!(pacer.next_round());
        assert!(list.try_recv().is_ok());
    }

    #[test]
    fn a_user_with_many_watches_does_not_starve_other_watchers() {
        let (pacer, greedy) = (Pacer::new(1), Holder::User("greedy".into()));
        let _flood =
            Vec::from_iter((0..1000).map(|_| pacer.charge(FRAME_BYTES, Class::Watch, &greedy)));
        let mut other = pacer
            .charge(FRAME_BYTES, Class::Watch, &Holder::Server)
            .unwrap();
        assert!(pacer.next_round());
        assert!(other.try_recv().is_ok());
    }

    #[test]
    fn streams_resume_in_order_even_if_earlier_ones_are_stuck_or_disconnected() {
        let pacer = Pacer::new(1);
        assert!(charge_a_whole_round(&pacer).is_none());
        // The budget is now spent. Each of these writes costs a whole round, so `last` is resumed
        // in the third round.
        let _stuck = charge_a_whole_round(&pacer).unwrap();
        let disconnected = charge_a_whole_round(&pacer).unwrap();
        let mut last = charge_a_whole_round(&pacer).unwrap();
        drop(disconnected);
        for _ in 0..3 {
            assert!(last.try_recv().is_err());
            assert!(pacer.next_round());
        }
        assert!(last.try_recv().is_ok());
        assert!(!pacer.next_round());
        assert!(charge_a_whole_round(&pacer).is_none());
    }
}
