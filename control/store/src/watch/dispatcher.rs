//! Finds the watchers of each event in the cases where the object must be decoded, as for a field
//! selector. A background task, the *dispatcher*, does this outside Raft's apply loop, and decodes
//! each event once for all watchers.
//!
//! A *ring* holds the recent events of one kind, and its *floor* is the revision up to which it has
//! evicted events. A *router* serves the watches of a ring that select by the same *attributes*,
//! such as `status.phase`. The router has a *topic* for each watched combination of values, such as
//! `Running`. To *route* an event is to add it to its topics. Each dispatcher works for one router.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use caravel_api::{KeyRange, Revision};
use tokio::sync::watch;

use super::Gone;
use super::filter::topics_of;
use super::ring::{READ_AHEAD, Ring, RingState};
use super::router::Dispatcher;

/// Starts the dispatcher of the router whose ID is `router`. `published` is the newest revision
/// that watchers may see.
pub(super) fn start_dispatcher(
    ring: &Arc<Ring>,
    router: u64,
    published: watch::Receiver<Revision>,
) -> Dispatcher {
    let task = run(
        Arc::downgrade(ring),
        ring.changed.subscribe(),
        router,
        published,
    );
    Dispatcher(caravel_host::spawn(task).abort_handle())
}

async fn run(
    ring: Weak<Ring>,
    mut changed: watch::Receiver<()>,
    router: u64,
    published: watch::Receiver<Revision>,
) -> Option<()> {
    loop {
        changed.mark_unchanged();
        let until = *published.borrow();
        let has_advanced = dispatch(&*ring.upgrade()?, router, until)?;
        if has_advanced {
            tokio::task::yield_now().await;
        } else {
            changed.changed().await.ok()?;
        }
    }
}

/// Routes the next batch of events for the router `id`, starting after `router.routed`. Returns
/// whether there was any work, or `None` if the router was removed.
fn dispatch(ring: &Ring, id: u64, until: Revision) -> Option<bool> {
    let mut events = Vec::new();
    let (attributes, read) = {
        let RingState {
            history, routers, ..
        } = &*ring.state.read();
        let router = routers.get(&id)?;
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
        return Some(false);
    }
    let topics: Vec<_> = events
        .iter()
        .map(|event| catch_unwind(AssertUnwindSafe(|| topics_of(&attributes, event))))
        .collect();
    let mut woken = Vec::new();
    {
        let RingState {
            history, routers, ..
        } = &mut *ring.state.write();
        // While the lock was released, the router may have been removed, and another created with
        // the same ID. The new router has its own dispatcher, so this task must stop.
        let router = routers
            .get_mut(&id)
            .filter(|router| Arc::ptr_eq(&router.attributes, &attributes))?;
        // `Gone` means that the ring evicted some events before they were routed.
        if read == Err(Gone) && router.routed < history.floor {
            router.skip_to(history.floor);
        }
        for (event, topics) in events.iter().zip(topics) {
            if let Ok(topics) = topics {
                router.route(event.revision, topics, history.floor);
            } else {
                tracing::error!(key = %event.entry.key, "a watch filter panicked; this is a bug");
                // After a skip, the watchers read the skipped events directly from the ring, so no
                // watcher misses this event.
                router.skip_to(event.revision.max(router.routed));
            }
        }
        router.take_woken(&mut woken);
    }
    for watcher in woken {
        watcher.notify_one();
    }
    Some(true)
}
