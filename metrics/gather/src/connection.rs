//! The leader's HTTP connection to a node, for scraping the node's metrics. The connection stays
//! open between scrapes. It has no background task, and is polled only while a request is in
//! flight.

use crate::{Answer, Dialer, Node};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use std::pin::{Pin, pin};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The size of the read buffer, which each open connection keeps.
const READ_BUFFER_BYTES: usize = 8 * 1024;

/// Why a scrape of a node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrapeError {
    #[error("connect to {0}:{1}: {2}")]
    Connect(String, u16, #[source] std::io::Error),
    #[error("{0}: {1}")]
    Http(String, #[source] hyper::Error),
    #[error("{0}: {1}")]
    Status(String, StatusCode),
    #[error("{0}: the response is longer than {1} bytes")]
    TooLong(String, usize),
    #[error("{0}: {1}")]
    Body(String, #[source] Box<dyn std::error::Error + Send + Sync>),
}

impl ScrapeError {
    /// Whether the error may mean only that the connection was closed while it was idle.
    pub(crate) fn is_broken(&self) -> bool {
        matches!(self, Self::Http(..))
    }
}

type Driver = http1::Connection<TokioIo<caravel_tunnel::Stream>, Full<Bytes>>;

pub(crate) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    driver: Pin<Box<Driver>>,
    host: String,
    open: bool,
}

impl Connection {
    pub(crate) async fn open(node: &Node, dialer: &Dialer) -> Result<Self, ScrapeError> {
        let (host, port) = (node.host.clone(), node.port);
        // The type is erased, because proving that the callers' futures are `Send` would overflow
        // the compiler's recursion limit.
        let connecting: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(dialer.connect(node));
        let stream = connecting
            .await
            .map(|connection| connection.stream)
            .map_err(|error| ScrapeError::Connect(host.clone(), port, error))?;
        let (sender, driver) = http1::Builder::new()
            .max_buf_size(READ_BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| ScrapeError::Http(host.clone(), error))?;
        Ok(Self {
            sender,
            driver: Box::pin(driver),
            host,
            open: true,
        })
    }

    /// Whether the connection can be reused.
    pub(crate) fn is_open(&self) -> bool {
        self.open
    }

    /// Sends one request: a `POST` if `request_body` is not empty, otherwise a `GET`.
    ///
    /// `permits` limits how many nodes' responses are read and processed at once. A permit is
    /// acquired only when the response begins, so no permit is held while waiting for a slow node.
    /// The permit is returned to the caller, who holds it while processing the response.
    pub(crate) async fn send<'a>(
        &mut self,
        path: &str,
        request_body: Bytes,
        max_bytes: usize,
        permits: &'a Semaphore,
    ) -> Result<(Answer, SemaphorePermit<'a>), ScrapeError> {
        let Self {
            sender,
            driver,
            host,
            open,
        } = self;
        let exchange = async move {
            let method = match request_body.is_empty() {
                true => Method::GET,
                false => Method::POST,
            };
            let operation = || format!("{method} {path}");
            let failed = |error| ScrapeError::Http(operation(), error);
            sender.ready().await.map_err(failed)?;
            let request = Request::builder()
                .method(&method)
                .uri(path)
                .header(header::HOST, host.as_str())
                .header(header::USER_AGENT, "caravel-gather")
                .body(Full::new(request_body))
                .map_err(|error| ScrapeError::Body(operation(), error.into()))?;
            // The node samples its metrics between `sent_at` and `received_at`.
            let sent_at = Instant::now();
            let response = sender.send_request(request).await.map_err(failed)?;
            let received_at = Instant::now();
            let status = response.status();
            let permit = permits.acquire().await;
            let permit = permit.map_err(|closed| ScrapeError::Body(operation(), closed.into()))?;
            let body = Limited::new(response.into_body(), max_bytes)
                .collect()
                .await;
            let body = body.map_err(|error| {
                if error.is::<LengthLimitError>() {
                    ScrapeError::TooLong(operation(), max_bytes)
                } else {
                    ScrapeError::Body(operation(), error)
                }
            })?;
            if status != StatusCode::OK {
                return Err(ScrapeError::Status(operation(), status));
            }
            let body = body.to_bytes();
            Ok((
                Answer {
                    body,
                    sent_at,
                    received_at,
                },
                permit,
            ))
        };
        let mut exchange = pin!(exchange);
        loop {
            tokio::select! {
                answer = &mut exchange => {
                    // A response that was not read completely would block the next response, so the
                    // connection is reused only if the whole body was read.
                    let was_body_read = matches!(answer, Ok(_) | Err(ScrapeError::Status(..)));
                    if !was_body_read {
                        *open = false;
                    }
                    return answer;
                }
                // The connection has closed, but the data that has arrived can still be read.
                _ = driver.as_mut(), if *open => *open = false,
            }
        }
    }
}
