//! Divides a server's memory among the pools and caches that its clients can fill (ADR 47,
//! `docs/project/pools.md`).
//!
//! Each pool or cache has a [`Budget`], which is a percentage of the total memory. The rest is for
//! Raft, the controllers and the allocator. Until [`set_total`] is called, the budgets are
//! unlimited, and only each pool's own fixed maximum applies.
//!
//! A [`Turn`] is a permit to work on one large decoded object. Turns limit how many such objects
//! are in memory at once.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use crate::fair::{FairPermit, FairSemaphore};
use crate::per_host::PerHost;

/// The lowest value that `set_total` uses. With less memory, the pools could not hold a few of the
/// largest objects.
const MIN_TOTAL_BYTES: usize = 512 << 20;

/// The bytes that this process may use. `PerHost` is a static with one value for each simulated
/// host.
static TOTAL_BYTES: PerHost<AtomicUsize> = PerHost::new(|| AtomicUsize::new(usize::MAX));

/// The most memory that one write needs. An update holds up to five copies of its object, and no
/// object is decoded into more than 32 MiB.
pub const LARGEST_WRITE: usize = 160 << 20;
const MAX_TURNS: usize = 64;

struct Turns {
    count: usize,
    semaphore: Arc<FairSemaphore<TurnHolder>>,
}

impl Turns {
    fn new(count: usize) -> Self {
        let semaphore = Arc::new(FairSemaphore::new(count));
        Self { count, semaphore }
    }
}

static TURNS: PerHost<Mutex<Turns>> = PerHost::new(|| Mutex::new(Turns::new(0)));

/// A component of the server, and the namespace that it is working for.
type TurnHolder = (&'static str, String);
/// The right to hold copies of a large decoded object, until it is dropped.
pub type Turn = FairPermit<TurnHolder>;

/// A percentage of the memory that this process may use.
#[derive(Clone, Copy, Debug)]
pub struct Budget(usize);

pub const CONNECTIONS: Budget = Budget(10);
pub const UNFINISHED_HEADERS: Budget = Budget(2);
pub const REQUEST_BODIES: Budget = Budget(6);
/// The budget for decoding request bodies, which applies to each user separately.
pub const DECODING: Budget = Budget(10);
pub const RESPONSES: Budget = Budget(8);
pub const WATCHES: Budget = Budget(8);
pub const SESSIONS: Budget = Budget(4);
pub const WATCH_HISTORY: Budget = Budget(5);
pub const DECODED_OBJECTS: Budget = Budget(4);
pub const ENCODED_OBJECTS: Budget = Budget(3);
pub const REGULAR_EXPRESSIONS: Budget = Budget(3);
/// The default of `datastore-quota`.
pub const STORED_OBJECTS: Budget = Budget(25);

/// Sets the bytes that this process may use. Each pool picks up its new budget the next time it is
/// used.
pub fn set_total(bytes: usize) {
    TOTAL_BYTES.store(bytes.max(MIN_TOTAL_BYTES), Relaxed);
}

/// Waits for a [`Turn`], which the caller needs before it decodes a large object (ADR 96). Waiters
/// are served round-robin by `component` and `namespace`. The caller must hold no other turn, or it
/// could deadlock.
pub async fn large_object_turn(component: &'static str, namespace: &str) -> Turn {
    let count = (DECODING.bytes() / LARGEST_WRITE).clamp(1, MAX_TURNS);
    let semaphore = {
        let mut turns = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
        // Replace the semaphore if the budget has changed.
        if turns.count != count {
            *turns = Turns::new(count);
        }
        turns.semaphore.clone()
    };
    semaphore.acquire(&(component, namespace.to_owned())).await
}

impl Budget {
    #[must_use]
    pub fn bytes(self) -> usize {
        TOTAL_BYTES.load(Relaxed) / 100 * self.0
    }
}
