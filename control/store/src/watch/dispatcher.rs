//! Decides which watchers get an event, for watches whose selector needs the decoded object, such
//! as a field selector. Decoding is slow, so a background task, the *dispatcher*, does it outside
//! Raft's apply loop, and decodes each event once for all watchers.
//!
//! The events come from a [`Ring`], the buffer of one kind's recent events. The dispatcher adds
//! each event to its *topics*: the groups of watchers with the same selector, such as
//! `status.phase=Running`. A *router* holds the topics that select by the same fields, and has one
//! dispatcher.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use caravel_api::{KeyRange, Revision};
use caravel_host::blocking_if_large;
use tokio::sync::watch;

use super::Gone;
use super::filter::topics_of;
use super::ring::{READ_AHEAD, Ring, RingState};
use super::router::Dispatcher;

/// Starts a router's dispatcher. `published` is the newest revision that watchers may see.
pub(super) fn start_dispatcher(
    ring: &Arc<Ring>,
    router_id: u64,
    published: watch::Receiver<Revision>,
) -> Dispatcher {
    let task = run(
        Arc::downgrade(ring),
        ring.changed.subscribe(),
        router_id,
        published,
    );
    Dispatcher(caravel_host::spawn(task).abort_handle())
}

/// Routes events in batches, and sleeps when none is left. Returns once the ring or the router has
/// been removed.
async fn run(
    ring: Weak<Ring>,
    mut changed: watch::Receiver<()>,
    router_id: u64,
    published: watch::Receiver<Revision>,
) {
    loop {
        changed.mark_unchanged();
        let until = *published.borrow();
        let progress = match ring.upgrade() {
            Some(ring) => dispatch(&ring, router_id, until),
            None => return,
        };
        match progress {
            Progress::Advanced => tokio::task::yield_now().await,
            Progress::Idle => {
                let is_ring_removed = changed.changed().await.is_err();
                if is_ring_removed {
                    return;
                }
            }
            Progress::RouterRemoved => return,
        }
    }
}

enum Progress {
    Advanced,
    Idle,
    RouterRemoved,
}

/// Sorts the next batch of events into topics. The batch starts after `router.routed`, the last
/// revision that the router has handled, and ends at `until` at the latest.
fn dispatch(ring: &Ring, router_id: u64, until: Revision) -> Progress {
    // Step 1: copy a batch of events under the read lock.
    let mut events = Vec::new();
    let (attributes, read) = {
        let RingState {
            history, routers, ..
        } = &*ring.state.read();
        let Some(router) = routers.get(&router_id) else {
            return Progress::RouterRemoved;
        };
        let read = history.read(
            &KeyRange::all(),
            router.routed,
            until,
            READ_AHEAD,
            &mut events,
        );
        (router.attributes.clone(), read)
    };
    if read.is_ok() && events.is_empty() {
        return Progress::Idle;
    }
    // Step 2: decode the objects and find their topics. This is slow, so no lock is held.
    let entries = events
        .iter()
        .flat_map(|event| event.previous.iter().chain([&event.entry]));
    let bytes = entries.map(|entry| entry.json.len()).sum();
    let topics: Vec<_> = blocking_if_large(bytes, || {
        events
            .iter()
            .map(|event| catch_unwind(AssertUnwindSafe(|| topics_of(&attributes, event))))
            .collect()
    });
    // Step 3: add the events to their topics under the write lock.
    let mut woken = Vec::new();
    {
        let RingState {
            history, routers, ..
        } = &mut *ring.state.write();
        // While the lock was released, the router may have been removed, and another created with
        // the same ID. The new router has its own dispatcher, so this task must stop.
        let router = match routers.get_mut(&router_id) {
            Some(router) if Arc::ptr_eq(&router.attributes, &attributes) => router,
            _ => return Progress::RouterRemoved,
        };
        // The ring has dropped its events up to the revision `floor`. If some of them were not
        // routed yet, the read has failed with `Gone`, and the router skips them.
        if read == Err(Gone) && router.routed < history.floor {
            router.skip_to(history.floor);
        }
        for (event, topics) in events.iter().zip(topics) {
            if let Ok(topics) = topics {
                router.route(event.revision, topics, history.floor);
            } else {
                tracing::error!(key = %event.entry.key, "a watch filter panicked; this is a bug");
                // The event's topics are unknown. `skip_to` makes all the router's watchers read
                // the events up to this one directly from the ring, so none of them misses it.
                router.skip_to(event.revision.max(router.routed));
            }
        }
        router.take_woken(&mut woken);
    }
    // Step 4: wake the topics' watchers, after the lock is released.
    for watcher in woken {
        watcher.notify_one();
    }
    Progress::Advanced
}
