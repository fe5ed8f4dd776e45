//! Retries with exponential back-off. Only failures since the last progress count, so a large
//! transfer still finishes over an unreliable network.

use std::time::Duration;

use caravel_host::Backoff;
use http::{HeaderMap, StatusCode, header};
use reqwest::{RequestBuilder, Response};

const MAX_FAILURES: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), MAX_RETRY_AFTER);
/// The longest `Retry-After` that is honoured here. A longer one is left to the caller's back-off.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Retry {
    failures: u32,
}

impl Retry {
    pub fn new() -> Self {
        Self::default()
    }

    /// Call when new bytes have arrived.
    pub fn progress(&mut self) {
        self.failures = 0;
    }

    /// Counts a failure and waits before the next attempt. Returns false at once if the
    /// caller should give up.
    pub async fn wait(&mut self, retry_after: Option<Duration>) -> bool {
        let Some(delay) = self.next_delay(retry_after) else {
            return false;
        };
        tokio::time::sleep(delay).await;
        true
    }

    fn next_delay(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        let requested = retry_after.unwrap_or_default();
        self.failures = self.failures.saturating_add(1);
        if self.failures >= MAX_FAILURES || requested > MAX_RETRY_AFTER {
            return None;
        }
        Some(requested.max(BACKOFF.delay(self.failures)))
    }
}

/// Whether the same request may succeed a moment later.
pub fn is_transient(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=599)
}

/// `Retry-After`, in seconds or as a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text)
            .ok()?
            .duration_since(caravel_host::clock::machine())
            .ok(),
    }
}

/// Sends an idempotent request, and retries it after a transient status or a broken connection.
/// Returns the last response, whatever its status.
///
/// # Errors
/// If the server cannot be reached or times out, there is no retry, so that the caller can try
/// another server, such as the next registry mirror.
pub async fn send(request: impl Fn() -> RequestBuilder) -> reqwest::Result<Response> {
    let mut retry = Retry::new();
    loop {
        let result = crate::redirect::follow(request()).await;
        let requested_delay = match &result {
            Ok(response) if is_transient(response.status()) => retry_after(response.headers()),
            // A broken connection is retried too, and has no `Retry-After`.
            Err(error) if error.is_request() && !error.is_connect() && !error.is_timeout() => None,
            _ => return result,
        };
        if !retry.wait(requested_delay).await {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn only_failures_since_the_last_progress_count() {
        let mut retry = Retry::new();
        for _ in 0..3 {
            let delays: Vec<_> = std::iter::from_fn(|| retry.next_delay(None))
                .map(|delay| delay.as_millis())
                .collect();
            assert_eq!(delays, [100, 200, 400, 800]);
            retry.progress();
        }
    }

    #[test]
    fn retry_after_is_honoured_up_to_a_limit() {
        // The second column is the delay in milliseconds, or `None` if the caller gives up.
        for (text, expected) in [
            ("2", Some(2000)),
            ("3600", None),
            ("Fri, 31 Dec 9999 23:59:59 GMT", None),
            ("Wed, 21 Oct 2015 07:28:00 GMT", Some(100)),
            ("-1", Some(100)),
        ] {
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, text.parse().unwrap())]);
            let delay = Retry::new().next_delay(retry_after(&headers));
            assert_eq!(delay.map(|delay| delay.as_millis()), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn transient_failures_are_retried_and_others_are_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = async {
            // `None` closes the connection without a response.
            for status in [Some(503), None, Some(404)] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                if let Some(status) = status {
                    let response = format!(
                        "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
                    );
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        };
        let client = crate::client(&crate::Tls::default())
            .unwrap()
            .build()
            .unwrap();
        let ((), response) = tokio::join!(server, send(|| client.get(&url)));
        assert_eq!(response.unwrap().status(), 404);
    }
}
