//! `/searchLogs/NAMESPACE`: searches the logs of a namespace's running and deleted pods (ADR 68).
//! `DELETE /keptLogs/NAMESPACE/POD` deletes a pod's kept logs. The kubelet has no such endpoints.
//!
//! All searches share one thread. The namespaces that are searching take turns, and each *turn*
//! lasts for one time slice. A search whose connection closes gets no further slice.

use std::sync::Arc;
use std::time::Duration;

use caravel_host::fair::FairSemaphore;
use caravel_host::shares::Pool;
use caravel_host::spawn_blocking;
use caravel_log_search::wire::{self, Record};
use caravel_logs::{KeptLogs, Search};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::message::{Body, RequestBody, json, respond, text};

const MAX_REQUEST: usize = 256 << 10;
const MAX_SEARCHES: usize = 16;
const MAX_SCANNED_BYTES: u64 = 2 << 30;
const MAX_TIME: Duration = Duration::from_secs(10);
/// The normal length of a time slice. See `LogSearch::overrun`.
const SLICE: Duration = Duration::from_millis(50);
const LONGEST_SLICE: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum SearchError {
    #[error(transparent)]
    Query(caravel_logs::QueryError),
    #[error(transparent)]
    Encode(serde_json::Error),
}

pub(crate) struct LogSearch {
    logs: Arc<KeptLogs>,
    /// Limits concurrent searches. If the pool is full, it may revoke a permit of the namespace
    /// that has the most, to admit another namespace.
    searches: Pool<String>,
    /// The permit to use the search thread. Namespaces get it in turn.
    thread: FairSemaphore<String>,
    /// The time by which the last turn exceeded its slice. That happens because a search cannot
    /// stop in the middle of a line. The next slice is longer by the same amount, so that the next
    /// namespace gets as much time.
    overrun: Arc<Mutex<Duration>>,
}

impl LogSearch {
    pub fn new(logs: Arc<KeptLogs>) -> Self {
        Self {
            logs,
            searches: Pool::new(MAX_SEARCHES),
            thread: FairSemaphore::new(1),
            overrun: Arc::default(),
        }
    }

    pub async fn serve(&self, request: Request<RequestBody>) -> Response<Body> {
        let deadline = Instant::now() + MAX_TIME;
        let Ok(Some(request)) = tokio::time::timeout_at(deadline, decode(request)).await else {
            return text(StatusCode::BAD_REQUEST, "the body is not a log search");
        };
        let busy = || {
            let message = "too many log searches are running on the node";
            text(StatusCode::TOO_MANY_REQUESTS, message)
        };
        let Ok(permit) = self.searches.take(request.namespace.name.clone(), 1) else {
            return busy();
        };
        tokio::select! {
            () = permit.revoked() => busy(),
            result = self.search(request, deadline) => match result {
                Ok(records) => respond(StatusCode::OK, "application/x-ndjson", records),
                Err(error) => text(StatusCode::BAD_REQUEST, &error.to_string()),
            },
        }
    }

    pub fn delete(&self, namespace: &str, pod: &str) -> Response<Body> {
        let (deleted, present) =
            caravel_host::blocking(|| self.logs.archive.delete_pod(namespace, pod));
        json(&serde_json::json!({"deleted": deleted, "present": present}))
    }

    async fn search(
        &self,
        request: wire::Request,
        deadline: Instant,
    ) -> Result<Vec<u8>, SearchError> {
        let namespace = request.namespace.name.clone();
        let logs = self.logs.clone();
        // Creating a search lists its files, so that also runs in a turn.
        let list_files = move |_| Search::new(&logs.archive, &request, MAX_SCANNED_BYTES);
        let mut search = self
            .in_turn(&namespace, list_files)
            .await
            .map_err(SearchError::Query)?;
        let mut has_more = true;
        while has_more && Instant::now() < deadline {
            let advance = move |end| {
                let has_more = search.advance(&mut || std::time::Instant::now() >= end);
                (search, has_more)
            };
            (search, has_more) = self.in_turn(&namespace, advance).await;
        }
        (self.in_turn(&namespace, move |_| encode(search)).await).map_err(SearchError::Encode)
    }

    /// Waits for the namespace's turn, and runs `work` with the deadline of its slice.
    async fn in_turn<T: Send + 'static>(
        &self,
        namespace: &String,
        work: impl FnOnce(std::time::Instant) -> T + Send + 'static,
    ) -> T {
        let permit = self.thread.acquire(namespace).await;
        let overrun = self.overrun.clone();
        // The closure owns the permit, since the closure keeps running if this future is dropped.
        spawn_blocking(move || {
            let _permit = permit;
            let end = std::time::Instant::now() + LONGEST_SLICE.min(SLICE + *overrun.lock());
            let result = work(end);
            *overrun.lock() = end.elapsed();
            result
        })
        .await
    }
}

async fn decode(request: Request<RequestBody>) -> Option<wire::Request> {
    let body = Limited::new(request.into_body(), MAX_REQUEST).collect();
    serde_json::from_slice(&body.await.ok()?.to_bytes()).ok()
}

fn encode(search: Search) -> serde_json::Result<Vec<u8>> {
    let (lines, summary) = search.finish();
    let mut body = Vec::new();
    // The response has the newest line first.
    let records = lines.into_iter().rev().map(Record::Line);
    for record in records.chain([Record::End(summary)]) {
        serde_json::to_writer(&mut body, &record)?;
        body.push(b'\n');
    }
    Ok(body)
}
