//! Keeps a task that fails during start-up from blocking the tasks that wait for it.
//!
//! A *gate* is a flag that a task sets to true when its start-up step is complete.

use tokio::sync::watch;

/// Sets a gate to true when dropped, which also happens if its task panics. Without this, the
/// waiting tasks would hang. They would not see the channel close either, because the supervisor
/// keeps a sender in order to restart the task.
pub(super) struct OpenOnDrop(pub watch::Sender<bool>);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
