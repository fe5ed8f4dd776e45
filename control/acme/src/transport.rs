//! Requests to the CA, through the program's one outgoing HTTP client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::failure::{Failure, RATE_LIMIT_PAUSE};

/// For a whole request and its response.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE: usize = 1 << 20;

pub trait Transport: Send + Sync {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>>;
}

/// The client, or why there is none.
pub struct Network(pub Result<reqwest::Client, String>);

impl Transport for Network {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        let describe = |error| caravel_http::describe(&error);
        Box::pin(async move {
            let client = self.0.as_ref()?;
            let request = reqwest::Request::try_from(request).map_err(describe)?;
            let response = client.execute(request).await.map_err(describe)?;
            let (head, body) = Response::<reqwest::Body>::from(response).into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await;
            let body = body.map_err(|error| caravel_http::describe(&*error))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        })
    }
}

/// The requests of one order. It keeps the `Retry-After` of an error, which the ACME client drops.
#[derive(Clone)]
pub struct Session {
    transport: Arc<dyn Transport>,
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl Session {
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            retry_after: Arc::default(),
        }
    }

    pub fn account(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    pub fn with_retry_after(&self, mut failure: Failure) -> Failure {
        failure.retry_after = self.retry_after.lock().or(failure.retry_after);
        failure
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, String> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, body.to_bytes());
        let response = timeout(TIMEOUT, self.transport.send(request)).await;
        let response = response.map_err(|_| format!("the CA did not respond in {TIMEOUT:?}"))?;
        let response = response.map_err(|why| match why.to_string() {
            why if why.contains("UnknownIssuer") => {
                format!("the CA's own certificate is not trusted; set acme-ca-file: {why}")
            }
            why => format!("cannot reach the CA: {why}"),
        })?;
        let (parts, body) = response.into_parts();
        if !parts.status.is_success() {
            let is_limit = parts.status == StatusCode::TOO_MANY_REQUESTS;
            let default = is_limit.then_some(RATE_LIMIT_PAUSE);
            *self.retry_after.lock() = caravel_http::retry_after(&parts.headers).or(default);
            if !body.trim_ascii_start().starts_with(b"{") {
                return Err(format!("the CA responded with {}", parts.status));
            }
        }
        let body = Box::new(body);
        Ok(BytesResponse { parts, body })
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
