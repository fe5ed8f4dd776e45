//! Keeps the failure of an auxiliary component from blocking those that wait for its first round.

use tokio::sync::watch;

/// Opens a start-up gate when dropped. Waiters would not notice the failure otherwise: the supervisor holds a sender for the restart, so
/// the channel stays open.
pub(super) struct OpenOnDrop(pub watch::Sender<bool>);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
