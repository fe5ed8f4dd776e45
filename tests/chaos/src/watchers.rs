//! The watch clients of the chaos tests. Each watcher lists the test's objects once, and then
//! watches from the last revision that it has seen. It moves to another server when its server
//! fails, and relists only after 410 Gone. The events that the watchers received are checked at the
//! end of the run.
//!
//! Each of the test's objects is a *register*: a list to which every write appends a unique value.

use crate::client::{Client, register, revision};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A watcher leaves a server that sends nothing for this long. The test writes more often than
/// that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// One thing that a watcher received, with its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A list, which includes all changes up to this revision.
    Listed(u64),
    Change(u64),
    /// A bookmark: the server has sent all changes up to this revision.
    Bookmark(u64),
}

#[derive(Default)]
pub struct Watched {
    /// The events that each watcher has received, in order.
    pub watchers: Vec<Mutex<Vec<Seen>>>,
    /// The change at each revision, as first reported by any watcher: the object's name, and the
    /// value that was appended.
    pub changes: Mutex<BTreeMap<u64, (String, String)>>,
    /// Descriptions of unexpected events, and of events on which watchers disagree.
    pub anomalies: Mutex<Vec<String>>,
}

pub struct Watchers {
    pub watched: Arc<Watched>,
    tasks: tokio::task::JoinSet<()>,
}

impl Watchers {
    pub fn start(clients: &[Client], namespace: &str, count: usize) -> Self {
        let watched = Arc::new(Watched {
            watchers: (0..count).map(|_| Mutex::default()).collect(),
            ..Watched::default()
        });
        let mut tasks = tokio::task::JoinSet::new();
        for watcher in 0..count {
            let (clients, namespace) = (clients.to_vec(), namespace.to_owned());
            let watched = watched.clone();
            tasks.spawn(async move { watched.watch(watcher, &clients, &namespace).await });
        }
        Self { watched, tasks }
    }

    /// Waits until all watchers have seen `revision`, for at most `within`, and stops them. Returns
    /// what they received, and the number of watchers that have not seen `revision`.
    pub async fn end(mut self, revision: u64, within: Duration) -> (Arc<Watched>, usize) {
        let end = tokio::time::Instant::now() + within;
        let count_lagging = || {
            let watchers = self.watched.watchers.iter();
            watchers
                .filter(|seen| last_revision(&seen.lock()).is_none_or(|at| at < revision))
                .count()
        };
        while count_lagging() > 0 && tokio::time::Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let lagging = count_lagging();
        self.tasks.shutdown().await;
        (self.watched, lagging)
    }
}

fn last_revision(seen: &[Seen]) -> Option<u64> {
    seen.last().map(|seen| match seen {
        Seen::Listed(at) | Seen::Change(at) | Seen::Bookmark(at) => *at,
    })
}

impl Watched {
    async fn watch(&self, watcher: usize, clients: &[Client], namespace: &str) {
        // The watchers start on different servers.
        let mut server_number = watcher;
        let mut position = None;
        loop {
            let client = &clients[server_number % clients.len()];
            match position {
                None => {
                    if let Ok((revision, _)) = client.list(namespace).await {
                        self.watchers[watcher].lock().push(Seen::Listed(revision));
                        position = Some(revision);
                        continue;
                    }
                }
                Some(after) => match self.follow(watcher, client, namespace, after).await {
                    WatchEnd::Gone => {
                        position = None;
                        continue;
                    }
                    WatchEnd::Ended => position = last_revision(&self.watchers[watcher].lock()),
                },
            }
            server_number += 1;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    async fn follow(
        &self,
        watcher: usize,
        client: &Client,
        namespace: &str,
        after: u64,
    ) -> WatchEnd {
        let Ok(response) = client.watch(namespace, after).await else {
            return WatchEnd::Ended;
        };
        match response.status().as_u16() {
            200 => {}
            410 => return WatchEnd::Gone,
            _ => return WatchEnd::Ended,
        }
        let mut body = response.into_body();
        let mut text: Vec<u8> = Vec::new();
        loop {
            let Some(end) = text.iter().position(|byte| *byte == b'\n') else {
                match tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
                    Ok(Some(Ok(frame))) => text.extend(&frame.into_data().unwrap_or_default()[..]),
                    // The last line may be incomplete if the server has died. It is discarded.
                    _ => return WatchEnd::Ended,
                }
                continue;
            };
            let event: Value = serde_json::from_slice(&text[..end]).unwrap_or_default();
            text.drain(..=end);
            let object = &event["object"];
            let seen = match event["type"].as_str() {
                Some("ADDED" | "MODIFIED") => self.record_change(object).map(Seen::Change),
                Some("BOOKMARK") => revision(object).map(Seen::Bookmark),
                Some("ERROR") if object["code"] == 410 => return WatchEnd::Gone,
                Some("ERROR") => return WatchEnd::Ended,
                _ => None,
            };
            match seen {
                Some(seen) => self.watchers[watcher].lock().push(seen),
                None => self
                    .anomalies
                    .lock()
                    .push(format!("{}: {event}", client.server)),
            }
        }
    }

    /// Records a change, and returns its revision. All watchers must see the same change at a
    /// revision.
    fn record_change(&self, object: &Value) -> Option<u64> {
        let register = register(object)?;
        let name = object["metadata"]["name"].as_str()?.to_owned();
        let written = (name, register.values.last()?.clone());
        let mut changes = self.changes.lock();
        let first = changes
            .entry(register.revision)
            .or_insert_with(|| written.clone());
        if *first != written {
            let anomaly = format!(
                "revision {} is {first:?} to one watcher and {written:?} to another",
                register.revision
            );
            self.anomalies.lock().push(anomaly);
        }
        Some(register.revision)
    }
}

enum WatchEnd {
    /// The server returned 410 Gone, so the watcher must relist.
    Gone,
    /// The watch failed or was closed, and can be resumed on another server.
    Ended,
}
