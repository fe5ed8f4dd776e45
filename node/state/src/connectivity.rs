//! Whether the node has an API server to read from and to write to.

use tokio::sync::watch;

#[derive(Clone, Default)]
pub struct Connectivity {
    standalone: watch::Sender<bool>,
    is_offline: bool,
}

impl Connectivity {
    pub fn new(is_offline: bool) -> Self {
        Self {
            standalone: watch::Sender::default(),
            is_offline,
        }
    }

    /// Whether the node is standalone: no API server has registered it since the daemon started, so
    /// the node runs only its static pods.
    pub fn is_standalone(&self) -> bool {
        *self.standalone.borrow()
    }

    pub fn set_standalone(&self, is_standalone: bool) {
        self.standalone.send_replace(is_standalone);
    }

    /// Whether the node is offline: its API client talks to a local, read-only cache of API objects
    /// instead of an API server.
    pub fn is_offline(&self) -> bool {
        self.is_offline
    }

    /// Whether there is an API server to write to.
    pub fn can_report(&self) -> bool {
        !self.is_standalone() && !self.is_offline
    }

    pub async fn until_standalone(&self) {
        let mut standalone = self.standalone.subscribe();
        let _ = standalone.wait_for(|is_standalone| *is_standalone).await;
    }

    pub async fn until_standalone_ends(&self) {
        let mut standalone = self.standalone.subscribe();
        let _ = standalone.wait_for(|is_standalone| !is_standalone).await;
    }
}
