//! Writes the access log of Ingresses with the `access-log` annotation. The lines go into the
//! node's own log, so their length is bounded, and their rate is limited per namespace.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use caravel_api::ObjectName;
use http::{Method, StatusCode, Uri};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The rate limit of each namespace.
const LINES_PER_SECOND: u64 = 100;
const MAX_METHOD: usize = 32;
const MAX_HOST: usize = 253;
const MAX_PATH: usize = 512;

pub(crate) struct Line<'a> {
    pub ingress: &'a ObjectName,
    pub client: IpAddr,
    pub method: Method,
    pub host: &'a str,
    pub uri: Uri,
    pub status: StatusCode,
    pub took: Duration,
}

#[derive(Default)]
pub(crate) struct AccessLog(Mutex<Second>);

/// The current one-second window of the rate limit.
#[derive(Default)]
struct Second {
    end: Option<Instant>,
    /// The number of requests in this second, by namespace.
    requests: HashMap<String, u64>,
}

impl AccessLog {
    pub fn write(&self, line: &Line<'_>) {
        if !self.admits(&line.ingress.namespace, Instant::now()) {
            return;
        }
        let (ingress, client) = (line.ingress, line.client);
        let (method, host) = (
            truncate(line.method.as_str(), MAX_METHOD),
            truncate(line.host, MAX_HOST),
        );
        let (path, status) = (truncate(line.uri.path(), MAX_PATH), line.status.as_u16());
        let millis = line.took.as_millis();
        tracing::info!(%ingress, %client, %method, host, path, status, millis, "request");
    }

    /// Whether the namespace is within its rate. The first call in a new second also logs how many
    /// lines were dropped in the previous second.
    fn admits(&self, namespace: &str, now: Instant) -> bool {
        let mut second = self.0.lock();
        let mut ended = HashMap::new();
        if second.end.is_none_or(|end| end <= now) {
            second.end = Some(now + Duration::from_secs(1));
            ended = std::mem::take(&mut second.requests);
        }
        let requests = second.requests.entry(namespace.to_owned()).or_default();
        *requests += 1;
        let is_admitted = *requests <= LINES_PER_SECOND;
        drop(second);
        for (namespace, requests) in ended {
            let dropped = requests.saturating_sub(LINES_PER_SECOND);
            if dropped > 0 {
                tracing::info!(
                    namespace,
                    dropped,
                    "requests were left out of the access log"
                );
            }
        }
        is_admitted
    }
}

fn truncate(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each namespace has its own rate limit, and a long path is truncated.
    #[test]
    fn the_access_log_is_rate_limited_per_namespace_and_truncates_long_paths() {
        let (log, start) = (AccessLog::default(), Instant::now());
        let admitted = (0..1000).filter(|_| log.admits("busy", start));
        assert_eq!(admitted.count() as u64, LINES_PER_SECOND);
        assert!(log.admits("other", start));
        assert!(log.admits("busy", start + Duration::from_secs(1)));
        // The limit falls inside a two-byte character, which is dropped whole.
        assert_eq!(
            truncate(&format!("/{}", "é".repeat(30_000)), MAX_PATH).len(),
            MAX_PATH - 1
        );
    }
}
