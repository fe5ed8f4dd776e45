//! Sends requests to the ACME CA, and retries them.
//!
//! After a transient failure, the same signed bytes are sent again. If the CA has processed them
//! already, it responds with `badNonce`. The ACME client (`instant_acme`) then signs the request
//! with a new nonce and sends it once more. So any request may take effect twice:
//!
//! ```text
//! POST, nonce 1   the CA processes it, but the response is lost   `Session::send` repeats it
//! POST, nonce 1   badNonce                                        the ACME client signs it again
//! POST, nonce 2   the CA processes it a second time
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::failure::Failure;

/// The time limit for one request and its response.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE: usize = 1 << 20;
/// The most times that the ACME client signs one request, each time with a new nonce.
const MAX_NONCES: u32 = 3;

pub type SendError = Box<dyn std::error::Error + Send + Sync>;

pub trait Transport: Send + Sync {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, SendError>>;
}

/// The real transport: the HTTP client, or the error from building it.
pub struct Network(pub Result<reqwest::Client, String>);

impl Transport for Network {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, SendError>> {
        Box::pin(async move {
            let client = self.0.as_ref().map_err(String::as_str)?;
            let request = reqwest::Request::try_from(request)?;
            let response = client.execute(request).await?;
            let (head, body) = Response::<reqwest::Body>::from(response).into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await?;
            Ok(Response::from_parts(head, body.to_bytes()))
        })
    }
}

fn explain(error: &SendError) -> String {
    let untrusted = rustls::Error::from(rustls::CertificateError::UnknownIssuer);
    let cause = caravel_http::describe(&**error);
    if caravel_tls::tls_cause(&**error) == Some(&untrusted) {
        format!("the CA's own certificate is not trusted; set acme-ca-file: {cause}")
    } else {
        format!("cannot reach the CA: {cause}")
    }
}

/// One attempt to get a certificate. The session sends the attempt's requests one at a time, and
/// retries them.
#[derive(Clone)]
pub struct Session {
    transport: Arc<dyn Transport>,
    state: Arc<Mutex<State>>,
}

/// The progress of the current request. It outlives one call of `Session::send`, because the ACME
/// client calls that function again for each new nonce.
#[derive(Default)]
struct State {
    /// Why the current request is being repeated.
    failure: Option<Failure>,
    /// How many `badNonce` responses the current request has got.
    bad_nonces: u32,
    retry_after: Option<Duration>,
}

impl Session {
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            state: Arc::default(),
        }
    }

    pub fn account(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    /// The `Retry-After` of the last successful response.
    pub fn retry_after(&self) -> Option<Duration> {
        self.state.lock().retry_after
    }

    /// The reason to report when a deadline interrupts the session.
    pub fn timed_out(&self) -> Failure {
        let failure = self.state.lock().failure.take();
        failure.unwrap_or_else(|| Failure::resumable("the CA did not finish the order in time"))
    }

    /// Sends one signed request, and repeats it after transient failures.
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Failure> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, body.to_bytes());
        let mut retry = caravel_http::Retry::new();
        loop {
            let failure = match self.send_once(&request).await {
                Ok(response) => {
                    let (parts, body) = response.into_parts();
                    let body = Box::new(body);
                    return Ok(BytesResponse { parts, body });
                }
                Err(failure) => failure,
            };
            // `send_once` fails with `badNonce` only after `MAX_NONCES` of them.
            if failure.is_bad_nonce {
                // Report the failure that caused the retries, not the `badNonce` that they led to.
                let state = std::mem::take(&mut *self.state.lock());
                return Err(state.failure.unwrap_or(failure));
            }
            self.state.lock().failure = Some(failure.clone());
            // A resumable failure is transient. `wait` returns false when no retries are left.
            if !failure.is_resumable || !retry.wait(failure.retry_after).await {
                *self.state.lock() = State::default();
                return Err(failure);
            }
        }
    }

    /// Returns a successful response, or a `badNonce` that the ACME client will retry.
    async fn send_once(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let response = match timeout(TIMEOUT, self.transport.send(request.clone())).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(explain(&error)),
            Err(_) => Err(format!("the CA did not respond in {TIMEOUT:?}")),
        };
        let response = response.map_err(Failure::resumable)?;
        let mut state = self.state.lock();
        if !response.status().is_success() {
            let failure = Failure::of_response(&response);
            state.bad_nonces += u32::from(failure.is_bad_nonce);
            let client_will_retry = failure.is_bad_nonce && state.bad_nonces < MAX_NONCES;
            if !client_will_retry {
                return Err(failure);
            }
        } else if request.method() != Method::HEAD {
            // The request has succeeded, so reset the state. A HEAD does not count, because it only
            // fetches a nonce for the request that is being retried.
            *state = State {
                retry_after: caravel_http::retry_after(response.headers()),
                ..State::default()
            };
        }
        Ok(response)
    }
}

impl HttpClient for Session {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let response = self.clone().send(request);
        Box::pin(response.map(|result| result.map_err(|why| Error::Other(why.into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::certificate::{Ca, Profile};

    #[tokio::test]
    async fn the_error_for_an_untrusted_certificate_suggests_acme_ca_file() {
        let now = caravel_api::clock::machine();
        let profile = Profile::Server {
            name: "acme".into(),
            group: None,
            dns: Vec::new(),
            ips: vec![[127, 0, 0, 1].into()],
        };
        let issued = Ca::create("unknown", now)
            .unwrap()
            .issue(&profile, now, Duration::from_secs(3600))
            .unwrap();
        let config = caravel_auth::tls::server_config(&issued.cert_pem, &issued.key_pem).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let server = async {
            let (stream, _) = listener.accept().await.unwrap();
            tokio_rustls::TlsAcceptor::from(config).accept(stream).await
        };
        let client = caravel_http::client(&caravel_http::Tls::default()).unwrap();
        let network = Network(Ok(client.no_proxy().build().unwrap()));
        let request = Request::get(url).body(Bytes::new()).unwrap();
        let (response, _) = tokio::join!(network.send(request), server);
        let message = explain(&response.unwrap_err());
        assert!(message.contains("set acme-ca-file"), "{message}");
    }
}
