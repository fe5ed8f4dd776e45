//! Starts this crate's tasks. Each has an owner that ends it: a `JoinSet` or `Tasks`.

pub(crate) use caravel_host::spawn_blocking as blocking;
use tokio::task::JoinSet;

/// Tasks of the daemon itself: they end with it.
#[derive(Default)]
pub(crate) struct Tasks(JoinSet<()>);

impl Tasks {
    pub fn start(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(work);
    }

    /// Waits until all have ended.
    pub async fn ended(&mut self) {
        while self.0.join_next().await.is_some() {}
    }
}

/// A step of an actor, owned by its set.
pub(crate) fn step<T: Send + 'static>(
    set: &mut JoinSet<T>,
    work: impl Future<Output = T> + Send + 'static,
) -> tokio::task::AbortHandle {
    set.spawn(work)
}
