//! Reads a registry's responses, with limits on their size and duration, and turns failures into
//! errors.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use caravel_http::{Roots, Tls, TlsError};
use reqwest::header::CONTENT_RANGE;
use reqwest::{Client, Response, StatusCode};
use serde::Deserialize;

use crate::formats::json;
use crate::formats::manifest::MAX_DOCUMENT_BYTES;
use crate::pull::registries::TlsFiles;

/// The longest time that [`Body::read`] holds received bytes before it returns them. The caller can
/// then save them, so that a slow transfer loses little if the process is killed.
const MAX_BUFFER_TIME: Duration = Duration::from_millis(500);
/// The timeout for reading the body of a manifest, a configuration or a token.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of an error response is read, to find the registry's message.
const MAX_ERROR_BYTES: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    #[error("{}", explain(.0))]
    Transport(#[source] reqwest::Error),
    #[error("{status}{message}")]
    Status { status: StatusCode, message: String },
    #[error("fetch a token: {0}")]
    Token(#[source] Box<RegistryError>),
    #[error("the response holds no token")]
    NoToken,
    #[error("the registry requests the password at {0}, which is not HTTPS")]
    PlainRealm(String),
    #[error("the response is longer than {MAX_DOCUMENT_BYTES} bytes")]
    TooLong,
    #[error("the response takes longer than {DOCUMENT_TIMEOUT:?}")]
    TooSlow,
    #[error("the layer is shorter than its manifest says")]
    Truncated,
    #[error("the response has a different range than was requested")]
    Range,
    #[error("{0} is not a valid URL")]
    Url(String),
    #[error("read {path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Describes an error by its innermost cause. The outer errors only say which parts of the HTTP
/// client it passed through.
fn explain(error: &reqwest::Error) -> String {
    if caravel_http::is_plaintext_response(error) {
        return "server gave HTTP response to HTTPS client; to allow plain HTTP, give the registry an endpoint with http:// in registries.yaml".to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    // The host is named because, after a redirect or for a token service, the host may not be the
    // registry.
    match error.url() {
        Some(url) => format!("{}: {cause}", url.authority()),
        None => cause.to_string(),
    }
}

impl From<reqwest::Error> for RegistryError {
    /// Strips the URL's query: a redirect's URL may be signed, and the error appears in Events.
    fn from(mut error: reqwest::Error) -> Self {
        if let Some(url) = error.url_mut() {
            url.set_query(None);
        }
        Self::Transport(error)
    }
}

impl RegistryError {
    /// Whether the same endpoint is worth trying with another login.
    pub fn may_depend_on_login(&self) -> bool {
        matches!(self, Self::Status { .. } | Self::Token(_))
    }
}

/// Builds an HTTP client. Blocks to read the TLS files.
pub(super) fn client(files: &TlsFiles) -> Result<Client, RegistryError> {
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|source| RegistryError::File {
            path: path.clone(),
            source,
        })
    };
    let identity: Vec<_> = files
        .cert_and_key
        .iter()
        .map(read)
        .collect::<Result<_, _>>()?;
    let tls = Tls {
        roots: files
            .ca
            .as_ref()
            .map(read)
            .transpose()?
            .map_or(Roots::System, Roots::SystemAnd),
        identity: (!identity.is_empty()).then(|| identity.join(&b'\n')),
        skip_verify: files.skip_verify,
    };
    Ok(caravel_http::client(&tls)?.build()?)
}

/// Returns the response if its status is a success, and otherwise an error with the registry's
/// message.
pub(super) async fn successful(response: Response) -> Result<Response, RegistryError> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Problem {
        message: String,
        errors: Vec<Problem>,
    }
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let mut body = Vec::new();
    let _ = Body { response, skip: 0 }
        .read(&mut body, MAX_ERROR_BYTES)
        .await;
    body.truncate(MAX_ERROR_BYTES);
    let problem: Problem = json::from_slice(&body).unwrap_or_default();
    let message = problem
        .errors
        .first()
        .map(|first| format!(": {:.300}", first.message));
    Err(RegistryError::Status {
        status,
        message: message.unwrap_or_default(),
    })
}

/// Reads the whole body of a manifest, a configuration or a token.
pub(super) async fn document(response: Response) -> Result<Vec<u8>, RegistryError> {
    let mut body = Body { response, skip: 0 };
    let mut bytes = Vec::new();
    let deadline = tokio::time::Instant::now() + DOCUMENT_TIMEOUT;
    while body
        .read(&mut bytes, MAX_DOCUMENT_BYTES as usize + 1)
        .await?
    {
        if tokio::time::Instant::now() > deadline {
            return Err(RegistryError::TooSlow);
        }
        if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(RegistryError::TooLong);
        }
    }
    Ok(bytes)
}

pub(crate) struct Body {
    response: Response,
    /// Leading bytes to discard. A registry that ignores `Range` sends the blob from the start.
    skip: u64,
}

impl Body {
    /// `offset` is the position in the blob from which the request asked for bytes.
    pub(super) fn new(response: Response, offset: u64) -> Result<Self, RegistryError> {
        let range = response
            .headers()
            .get(CONTENT_RANGE)
            .and_then(|value| value.to_str().ok());
        let range_start = range.and_then(|range| {
            range
                .strip_prefix("bytes ")?
                .split('-')
                .next()?
                .parse()
                .ok()
        });
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let start = range_start.unwrap_or(if is_partial { offset } else { 0 });
        let skip = offset.checked_sub(start).ok_or(RegistryError::Range)?;
        Ok(Self { response, skip })
    }

    /// Appends to `into` until it has `enough` bytes, or until `MAX_BUFFER_TIME` has passed and
    /// some bytes have arrived. Returns false at the end of the body. After an error, `into` keeps
    /// what was read.
    pub async fn read(&mut self, into: &mut Vec<u8>, enough: usize) -> Result<bool, RegistryError> {
        let initial_length = into.len();
        let deadline = tokio::time::Instant::now() + MAX_BUFFER_TIME;
        while into.len() < enough {
            let next = self.response.chunk();
            let has_new_bytes = into.len() > initial_length;
            let chunk = if !has_new_bytes {
                next.await
            } else {
                match tokio::time::timeout_at(deadline, next).await {
                    Ok(chunk) => chunk,
                    Err(_) => break,
                }
            };
            let Some(chunk) = chunk? else {
                return Ok(false);
            };
            let skipped = self.skip.min(chunk.len() as u64);
            self.skip -= skipped;
            into.extend_from_slice(&chunk[skipped as usize..]);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_registry_without_tls_is_explained() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let client = caravel_http::client(&caravel_http::Tls::default()).unwrap();
        let request = client.no_proxy().build().unwrap().get(url).send();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad\r\n\r\n").await.unwrap();
            stream
        };
        let (response, _open) = tokio::join!(request, serve);
        let text = explain(&response.unwrap_err());
        assert!(text.starts_with("server gave HTTP response"), "{text}");
    }
}
