//! The *node feed* is one stream in which the API server sends a node all Services, EndpointSlices
//! and Nodes. This module decides when a node whose feed fails falls back to ordinary watches. The
//! node does so only if the server keeps serving list requests while the feed fails.
//!
//! If the servers themselves are down, the node keeps retrying the feed. Watches begin with a full
//! list, and the lists of all nodes would overload the first server to return.

use tokio::time::Instant;

use super::probe_delay;
use crate::api::Api;

/// The number of consecutive list requests that must succeed before the node falls back.
const REQUIRED_SUCCESSES: u32 = 3;

#[derive(Default)]
pub(super) struct Outage {
    next_check: Option<Instant>,
    consecutive_successes: u32,
}

impl Outage {
    /// Whether the server works except for its feed. Call this after each failure of the feed.
    /// It sends at most one list request per `probe_delay`, which is 30 to 60 seconds.
    pub(super) async fn affects_only_feed(&mut self, api: &Api) -> bool {
        let now = Instant::now();
        if now >= *self.next_check.get_or_insert_with(|| now + probe_delay()) {
            self.next_check = Some(now + probe_delay());
            let listed = Box::pin(api.request(list_one(api.client()))).await;
            self.consecutive_successes = listed.map_or(0, |_| self.consecutive_successes + 1);
        }
        self.consecutive_successes >= REQUIRED_SUCCESSES
    }
}

async fn list_one(client: kube::Client) -> kube::Result<String> {
    let request = http::Request::get("/api/v1/services?limit=1").body(Vec::new());
    client
        .request_text(request.map_err(kube::Error::HttpError)?)
        .await
}
