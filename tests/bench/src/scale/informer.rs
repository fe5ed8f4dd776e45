//! Lists and watches as a node's informers do. Only pods are decoded; other responses are searched for their resource version.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use memchr::{memchr_iter, memmem};
use serde::Deserialize;
use tokio::sync::{mpsc, watch};

use super::client::{Client, JSON, RETRY};
use super::event::{Event, Pod};
use super::stats::{Class, STATS};

const VERSION: &[u8] = b"\"resourceVersion\":\"";
const CONTINUE: &[u8] = b"\"continue\":\"";

pub struct Informer {
    pub client: Arc<Client>,
    /// Ends with `?` or `&`.
    pub path: String,
    pub pods: Option<mpsc::Sender<Event>>,
}

#[derive(Deserialize)]
struct Pods {
    items: Vec<Pod>,
}

impl Informer {
    /// Lists first, unless it is given a `version`, and again at every change of `relist`. Never returns.
    pub async fn run(self, mut version: Option<String>, mut relist: watch::Receiver<()>) {
        relist.mark_unchanged();
        loop {
            tokio::select! {
                () = self.follow(version.take()) => {}
                Ok(()) = relist.changed() => {}
            }
        }
    }

    /// Returns when the version has expired.
    async fn follow(&self, version: Option<String>) {
        let mut version = match version {
            Some(version) => version,
            None => self.list().await,
        };
        self.watch(&mut version).await;
    }

    async fn list(&self) -> String {
        let _listing = STATS.listing.hold();
        loop {
            if let Ok(version) = Box::pin(self.pages()).await {
                STATS.lists.add(1);
                return version;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn pages(&self) -> Result<String> {
        let class = match self.pods {
            Some(_) => Class::Other,
            None => Class::Page,
        };
        let mut path = format!("{}limit=500", self.path);
        loop {
            let page = self.client.call(class, "GET", &path, JSON, None).await?;
            if let Some(pods) = &self.pods {
                for object in serde_json::from_slice::<Pods>(&page)?.items {
                    let r#type = "ADDED".to_owned();
                    pods.send(Event { r#type, object }).await?;
                }
            }
            // A list's metadata precedes its items.
            let head = &page[..memmem::find(&page, b"\"items\"").unwrap_or(page.len())];
            let Some(token) = last_value(head, CONTINUE) else {
                return Ok(last_value(head, VERSION).unwrap_or_default().to_owned());
            };
            path = format!("{}limit=500&continue={token}", self.path);
        }
    }

    /// Resumes interrupted watches, and returns when the version has expired.
    async fn watch(&self, version: &mut String) {
        loop {
            match self.watch_once(version).await {
                Ok(true) => {}
                Ok(false) => {
                    STATS.expired.add(1);
                    return tokio::time::sleep(RETRY).await;
                }
                Err(error) => {
                    STATS.fail(&error.context(format!("watch {}", self.path)));
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Whether it can be resumed.
    async fn watch_once(&self, version: &mut String) -> Result<bool> {
        let path = format!(
            "{}watch=true&timeoutSeconds=290&allowWatchBookmarks=true&resourceVersion={version}",
            self.path
        );
        let mut response = Box::pin(self.client.send("GET", &path, JSON, Bytes::new())).await?;
        if response.status == 410 {
            return Ok(false);
        }
        if response.status == 429 {
            STATS.retries.add(1);
            tokio::time::sleep(response.retry_after).await;
            return Ok(true);
        }
        ensure!(response.status.is_success(), "{}", response.status);
        let _open = STATS.watches.hold();
        let mut partial = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            STATS.events.add(memchr_iter(b'\n', &chunk).count());
            let tail = &chunk[chunk.len().saturating_sub(512)..];
            if memmem::find(tail, b"\"type\":\"ERROR\"").is_some() {
                return Ok(false);
            }
            if let Some(last) = last_value(&chunk, VERSION) {
                last.clone_into(version);
            }
            if let Some(pods) = &self.pods {
                partial.extend_from_slice(&chunk);
                while let Some(end) = memchr::memchr(b'\n', &partial) {
                    let event = serde_json::from_slice(&partial[..end])?;
                    partial = partial.split_off(end + 1);
                    pods.send(event).await?;
                }
            }
        }
        Ok(true)
    }
}

/// Follows the stream of NetworkPolicies. Never returns.
pub async fn policy_feed(client: Arc<Client>) {
    loop {
        let stream = async {
            let path = "/caravel/v1/network-policy";
            let mut response = client.send("GET", path, JSON, Bytes::new()).await?;
            ensure!(response.status.is_success(), "{path}: {}", response.status);
            let _open = STATS.watches.hold();
            while response.chunk().await?.is_some() {}
            Ok(())
        };
        if let Err(error) = stream.await {
            STATS.fail(&error);
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The complete, non-empty string that follows the last `key`.
fn last_value<'a>(json: &'a [u8], key: &[u8]) -> Option<&'a str> {
    let rest = &json[memmem::rfind(json, key)? + key.len()..];
    let value = std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?;
    (!value.is_empty()).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::{VERSION, last_value};

    #[test]
    fn only_a_complete_version_is_taken() {
        for (json, expected) in [
            (
                r#"{"resourceVersion":"1"}{"resourceVersion":"22"}"#,
                Some("22"),
            ),
            (r#"{"resourceVersion":"2"#, None),
            (r#"{"resourceVersion":""}"#, None),
            ("{}", None),
        ] {
            assert_eq!(last_value(json.as_bytes(), VERSION), expected, "{json}");
        }
    }
}
