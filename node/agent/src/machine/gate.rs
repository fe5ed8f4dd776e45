//! Keeps the failure of an auxiliary component from blocking those that wait for its first round.

use tokio::sync::watch;

/// The supervisor holds a sender for the restart, so a failure does not close the channel.
pub(super) struct OpenOnDrop(pub watch::Sender<bool>);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
