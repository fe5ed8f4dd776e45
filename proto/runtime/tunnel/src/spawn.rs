//! The tasks of one tunnel between a node and a server: its HTTP/2 connection and its streams. They
//! all stop when `close` is cancelled.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Clone, Default)]
pub(crate) struct Tasks {
    pub close: CancellationToken,
    tracker: TaskTracker,
}

impl Tasks {
    pub fn start(&self, task: impl Future + Send + 'static) {
        let close = self.close.clone();
        self.tracker.spawn(async move {
            close.run_until_cancelled(task).await;
        });
    }

    pub async fn finished(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.start(task);
    }
}
