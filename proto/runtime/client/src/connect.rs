//! Builds `kube` clients for a cluster with several servers.
//!
//! A client stays with the first server that accepted a connection. To fail over, the caller
//! connects again when its requests fail.

pub use crate::error::ConnectError;
use crate::error::{parse_url, setup_failed};
use crate::kubeconfig::Kubeconfig;
use crate::multiplex::Multiplexer;
use crate::session::{CONNECT_TIMEOUT, Session};
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioExecutor;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder};
use std::sync::Arc;
use std::time::Duration;
use tower::buffer::BufferLayer;
use tower::retry::{Policy, RetryLayer};
use tower::{BoxError, Service};

/// The connect timeout for each server. Servers are tried in order.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most retries after a 429 or 503.
const MAX_RETRIES: u32 = 3;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Requests of one client that may wait to be sent.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// The client's credentials. Certificates and keys are PEM text, not paths.
#[derive(Clone, Debug)]
pub enum Credential {
    Certificate {
        cert: String,
        key: String,
    },
    Token(String),
    Anonymous,
    /// A context from a user's kubeconfig. It also decides how servers' certificates are verified.
    Session(Arc<Session>),
}

impl Credential {
    /// The client certificate as PEM, unless an exec plugin supplies it.
    pub fn certificate(&self) -> Option<&str> {
        match self {
            Self::Certificate { cert, .. } => Some(cert),
            Self::Session(session) => session.certificate.as_deref(),
            Self::Token(_) | Self::Anonymous => None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Config {
    /// `https://ADDRESS:PORT`, in order of preference.
    pub servers: Vec<String>,
    /// The cluster CA, PEM.
    pub ca: String,
    pub credential: Credential,
    /// The namespace for requests that do not name one.
    pub namespace: Option<String>,
}

/// Installs `ring` as the process's crypto provider for rustls. Repeated calls have no effect.
pub fn install_crypto() {
    let _ = caravel_tls::provider().install_default();
}

/// A client of the first server that accepts a connection.
pub async fn connect(config: &Config) -> Result<kube::Client, ConnectError> {
    let server = first_reachable(&config.servers).await?;
    client(config, &server)
}

/// As [`connect`], for a process with many watches: see [`multiplexed_client`].
pub async fn connect_multiplexed(config: &Config) -> Result<kube::Client, ConnectError> {
    let server = first_reachable(&config.servers).await?;
    multiplexed_client(config, &server)
}

/// Builds an HTTP/1.1 client for `server`, without connecting yet. Every open request has its own
/// connection.
pub fn client(config: &Config, server: &str) -> Result<kube::Client, ConnectError> {
    if let Credential::Session(session) = &config.credential {
        // The deadline includes the TLS handshake, which a frozen server never completes.
        let connector =
            tower::timeout::Timeout::new(session.connector(server, "http/1.1")?, CONNECT_TIMEOUT);
        let connector = tower::util::BoxCloneSyncService::new(connector);
        let transport = hyper_util::client::legacy::Builder::new(TokioExecutor::new())
            .build::<_, Body>(connector);
        let service = session.authenticate(server, transport)?;
        return with_retries(ClientBuilder::new(service, namespace(config)));
    }
    let stack = ClientBuilder::try_from(kube_config(config, server)?).map_err(setup_failed)?;
    with_retries(stack)
}

/// As [`client`], but requests and watches share an HTTP/2 connection. This client cannot upgrade a
/// connection, as `exec` needs to.
pub fn multiplexed_client(config: &Config, server: &str) -> Result<kube::Client, ConnectError> {
    let session = session(config, server)?;
    let transport = Multiplexer::new(
        authority(server)?,
        session.server_name(server)?,
        session.tls.clone(),
    );
    let service = session.authenticate(server, transport)?;
    with_retries(ClientBuilder::new(service, namespace(config)))
}

/// Opens a TLS connection to `server`, with the client's certificate and a short TCP keepalive
/// interval. The caller must apply its own timeout.
pub async fn tls(config: &Config, server: &str) -> Result<caravel_tls::Stream, ConnectError> {
    let failed = |error| ConnectError::NoServerResponded(format!("{server}: {error}"));
    let stream = caravel_host::net::connect(authority(server)?).await;
    let stream = stream.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    crate::keepalive::enable_fast(&stream).map_err(failed)?;
    let session = session(config, server)?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(session.tls.clone()));
    let handshake = connector.connect(session.server_name(server)?, stream);
    handshake.await.map_err(failed)
}

pub(crate) fn session(config: &Config, server: &str) -> Result<Arc<Session>, ConnectError> {
    match &config.credential {
        Credential::Session(session) => Ok(session.clone()),
        _ => Session::new(kube_config(config, server)?).map(Arc::new),
    }
}

fn namespace(config: &Config) -> &str {
    config.namespace.as_deref().unwrap_or("default")
}

/// The header that names this program in managedFields and the audit log.
pub(crate) fn user_agent() -> (http::HeaderName, http::HeaderValue) {
    let name = http::HeaderValue::from_static(concat!("caravel/", env!("CARGO_PKG_VERSION")));
    (http::header::USER_AGENT, name)
}

fn kube_config(config: &Config, server: &str) -> Result<kube::Config, ConnectError> {
    install_crypto();
    let mut kube = kube::Config::new(parse_url(server)?);
    let cas = rustls_cas(&config.ca);
    if cas.is_empty() {
        return Err(ConnectError::Client(
            "the cluster CA holds no certificate in PEM form".into(),
        ));
    }
    kube.root_cert = Some(cas);
    kube.connect_timeout = Some(CONNECT_TIMEOUT);
    // kube's own retries would go on for minutes against a server that has lost its quorum.
    kube.default_retry = false;
    kube.headers.push(user_agent());
    namespace(config).clone_into(&mut kube.default_namespace);
    match &config.credential {
        Credential::Certificate { cert, key } => {
            kube.auth_info.client_certificate_data = Some(base64(cert));
            kube.auth_info.client_key_data = Some(base64(key).into());
        }
        Credential::Token(token) => kube.auth_info.token = Some(token.clone().into()),
        Credential::Anonymous | Credential::Session(_) => {}
    }
    Ok(kube)
}

/// Builds a client that retries after 429 and 503, and honours `Retry-After`.
pub fn with_retries<S, B>(stack: ClientBuilder<S>) -> Result<kube::Client, ConnectError>
where
    S: Service<Request<Body>, Response = Response<B>, Error = BoxError> + Send + 'static,
    S::Future: Send,
    B: hyper::body::Body<Data = hyper::body::Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let policy = RetryPolicy::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY, MAX_RETRIES, true)
        .map_err(setup_failed)?;
    Ok(stack
        .with_layer(&BufferLayer::new(MAX_QUEUED_REQUESTS))
        .with_layer(&RetryLayer::new(RetryExceptTimeout(policy)))
        .build())
}

/// kube's retry policy, except that 504 is not retried: the request's outcome is unknown, so the
/// caller must decide.
#[derive(Clone)]
struct RetryExceptTimeout(RetryPolicy);

impl<B> Policy<Request<Body>, Response<B>, BoxError> for RetryExceptTimeout {
    type Future = tokio::time::Sleep;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Response<B>, BoxError>,
    ) -> Option<Self::Future> {
        let status = result.as_ref().ok().map(Response::status);
        match status {
            Some(StatusCode::GATEWAY_TIMEOUT) => None,
            _ => self.0.retry(request, result),
        }
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        Policy::<_, Response<B>, _>::clone_request(&mut self.0, request)
    }
}

/// A client for the current context of a kubeconfig file's text.
pub async fn from_kubeconfig(text: &str) -> Result<kube::Client, ConnectError> {
    let kubeconfig = Kubeconfig::parse(text).map_err(|e| ConnectError::Client(e.to_string()))?;
    connect(&kubeconfig.config()).await
}

async fn first_reachable(servers: &[String]) -> Result<String, ConnectError> {
    let mut failures = Vec::new();
    for server in servers {
        let address = authority(server)?;
        match tokio::time::timeout(PROBE_TIMEOUT, caravel_host::net::connect(&address)).await {
            Ok(Ok(_)) => return Ok(server.clone()),
            Ok(Err(error)) => failures.push(format!("{server}: {error}")),
            Err(_) => failures.push(format!(
                "{server}: no response within {} s",
                PROBE_TIMEOUT.as_secs()
            )),
        }
    }
    Err(if failures.is_empty() {
        // No server is configured.
        ConnectError::NoServers
    } else {
        ConnectError::NoServerResponded(failures.join("; "))
    })
}

/// `host:port` of a server's URL.
pub fn authority(server: &str) -> Result<String, ConnectError> {
    let bad = |why: &str| ConnectError::Address(server.to_owned(), why.to_owned());
    let uri: http::Uri = server.parse().map_err(|_| bad("not a URL"))?;
    if uri.scheme_str() != Some("https") {
        return Err(bad("it must begin with https://"));
    }
    let host = uri.host().ok_or_else(|| bad("it names no host"))?;
    Ok(format!("{host}:{}", uri.port_u16().unwrap_or(6443)))
}

fn rustls_cas(pem: &str) -> Vec<Vec<u8>> {
    use rustls::pki_types::{CertificateDer, pem::PemObject as _};
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .filter_map(Result::ok)
        .map(|c| c.as_ref().to_vec())
        .collect()
}

fn base64(text: &str) -> String {
    crate::kubeconfig::encode_base64(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_requests_that_had_no_effect_are_retried() {
        for (status, is_retried) in [
            (429_u16, true),
            (503, true),
            (504, false),
            (500, false),
            (200, false),
        ] {
            let mut policy = RetryExceptTimeout(
                RetryPolicy::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY, MAX_RETRIES, true).unwrap(),
            );
            let response = Response::builder().status(status).body(()).unwrap();
            let delay = policy.retry(&mut Request::new(Body::empty()), &mut Ok(response));
            assert_eq!(delay.is_some(), is_retried, "{status}");
        }
    }

    #[test]
    fn addresses_of_servers() {
        for (url, expected) in [
            ("https://10.0.0.1:6443", Some("10.0.0.1:6443")),
            ("https://a", Some("a:6443")),
            ("https://[fd00::1]:1", Some("[fd00::1]:1")),
            ("http://a", None),
            ("a:1", None),
        ] {
            assert_eq!(authority(url).ok().as_deref(), expected, "{url}");
        }
    }
}
