//! Starts this crate's tasks. Each belongs to a `JoinSet`, which aborts it when dropped.

use tokio::task::JoinSet;

/// Spawns `work` in `set`, and reaps the tasks that have finished.
pub(crate) fn start(set: &mut JoinSet<()>, work: impl Future<Output = ()> + Send + 'static) {
    while set.try_join_next().is_some() {}
    set.spawn(work);
}
