//! Joins a cluster with a token, which contains the hash of the cluster's CA.
//!
//! The server sends its CA at the end of its TLS chain. That certificate is trusted only if its
//! SHA-256 matches the hash. The chain and the server's name are then verified as usual, and only
//! after that is the token's secret sent. Instead of such a token, an administrator may choose a
//! plain secret, which contains no hash. A machine with a plain secret first calls [`ca_hash`] to
//! obtain the hash.

mod secret;
mod survey;

pub use secret::ca_hash;

use crate::connect::authority;
use crate::fence::Fence;
use caravel_rpc::cluster::v1::join_client::JoinClient;
use caravel_rpc::cluster::v1::{
    SignNodeRequest, SignNodeResponse, SignServerRequest, SignServerResponse,
};
use hyper_util::rt::TokioIo;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0} cannot be reached: {1}")]
    Unreachable(String, String),
    #[error(
        "{0} is not the cluster that the token names, or its certificate does not match its address: {1}"
    )]
    WrongCluster(String, Box<rustls::Error>),
    #[error(
        "the certificate of {0} is refused ({1}), so this machine's clock or that server's is wrong"
    )]
    Clock(String, Box<rustls::Error>),
    /// The server is temporarily unavailable, and the request should be retried.
    #[error("{server} responded: {message}")]
    Later { server: String, message: String },
    #[error("{0} belongs to a cluster that was replaced by a restore or reset")]
    Replaced(String),
    #[error("{server} refused: {message}")]
    Refused { server: String, message: String },
    #[error("{0}; write it as https://ADDRESS:6443")]
    Address(String),
    #[error("no server to join is given")]
    NoServers,
}

impl JoinError {
    /// Whether trying again later may help.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            JoinError::Unreachable(..)
                | JoinError::Clock(..)
                | JoinError::Later { .. }
                | JoinError::Replaced(_)
        )
    }

    /// The advice for the user if a temporary error persists.
    pub fn remedy(&self) -> &'static str {
        match self {
            JoinError::Clock(..) => "synchronize both with NTP (systemd-timesyncd or chrony)",
            JoinError::Unreachable(..) => {
                "check the address, that the server runs, and that no firewall blocks its port"
            }
            JoinError::Replaced(_) => "stop that server, and name a running one of the new cluster",
            _ => "`caravel doctor` on a server names what the cluster lacks",
        }
    }

    fn of_status(server: &str, status: &tonic::Status) -> Self {
        let server = server.to_owned();
        let message = status.message().to_owned();
        match status.code() {
            // A status that the server sent has no source, unlike a transport error.
            tonic::Code::Unavailable if std::error::Error::source(status).is_none() => {
                JoinError::Later { server, message }
            }
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded => {
                JoinError::Unreachable(server, message)
            }
            code => JoinError::Refused {
                server,
                message: format!("{message} ({code:?})"),
            },
        }
    }

    fn of_handshake(server: &str, error: &std::io::Error) -> Self {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        let Some(cause) = caravel_tls::tls_cause(error) else {
            return JoinError::Unreachable(server.to_owned(), error.to_string());
        };
        let is_outside_validity = matches!(
            cause,
            rustls::Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
            )
        );
        if is_outside_validity {
            JoinError::Clock(server.to_owned(), Box::new(cause.clone()))
        } else {
            JoinError::WrongCluster(server.to_owned(), Box::new(cause.clone()))
        }
    }
}

/// The servers to join, and the CA hash that authenticates them.
#[derive(Clone, Debug, Default)]
pub struct JoinTarget {
    /// The servers as `https://ADDRESS:PORT`, which are tried in order.
    pub servers: Vec<String>,
    /// SHA-256 of the cluster CA's certificate (DER), hex.
    pub ca_hash: String,
    /// Identifies the cluster that this machine belongs to, if any. It is used to reject the
    /// servers of an older cluster, which a restore or reset has replaced. It is updated when a
    /// server reports a newer cluster.
    pub fence: watch::Sender<Fence>,
}

/// Joins as a node.
///
/// # Errors
/// See [`JoinError`].
pub async fn join(
    target: &JoinTarget,
    request: SignNodeRequest,
) -> Result<SignNodeResponse, JoinError> {
    let request = &request;
    let call = move |mut client: JoinClient<Channel>| async move {
        client.sign_node(request.clone()).await
    };
    call_first_responding(target, None, call).await
}

/// Renews a node's certificates. Like [`join`], but it authenticates with the current client
/// certificate (PEM) instead of a token.
///
/// # Errors
/// See [`JoinError`].
pub async fn renew(
    target: &JoinTarget,
    cert: &str,
    key: &str,
    request: SignNodeRequest,
) -> Result<SignNodeResponse, JoinError> {
    let request = &request;
    let call = move |mut client: JoinClient<Channel>| async move {
        client.sign_node(request.clone()).await
    };
    call_first_responding(target, Some((cert, key)), call).await
}

/// Joins as a server.
///
/// # Errors
/// See [`JoinError`].
pub async fn join_server(
    target: &JoinTarget,
    request: SignServerRequest,
) -> Result<SignServerResponse, JoinError> {
    let request = &request;
    let call = move |mut client: JoinClient<Channel>| async move {
        client.sign_server(request.clone()).await
    };
    call_first_responding(target, None, call).await
}

/// Fails if none of `servers` is a valid URL, which no retry would change.
///
/// # Errors
/// [`JoinError::Address`].
pub fn check_servers(servers: &[String]) -> Result<(), JoinError> {
    if servers.iter().any(|server| authority(server).is_ok()) {
        return Ok(());
    }
    match servers.iter().find_map(|server| authority(server).err()) {
        Some(first_error) => Err(JoinError::Address(first_error.to_string())),
        // The list is empty.
        None => Ok(()),
    }
}

/// A client certificate and its key, in PEM.
type ClientCertificate<'a> = (&'a str, &'a str);

/// Makes the `call` at each server in turn, until one succeeds or fails permanently.
async fn call_first_responding<A, F>(
    target: &JoinTarget,
    certificate: Option<ClientCertificate<'_>>,
    call: impl Fn(JoinClient<Channel>) -> F,
) -> Result<A, JoinError>
where
    F: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
{
    check_servers(&target.servers)?;
    let mut last_error = JoinError::NoServers;
    for candidate in Box::pin(survey::candidates(target)).await {
        // A candidate is an `Err` if the server belongs to a replaced cluster. Such candidates come
        // last, so no usable server is left to try.
        let server = candidate?;
        match within_deadline(server, join_at(server, target, certificate, &call)).await {
            Err(error) if error.is_temporary() => last_error = error,
            result => return result,
        }
    }
    Err(last_error)
}

async fn within_deadline<A>(
    server: &str,
    call: impl Future<Output = Result<A, JoinError>>,
) -> Result<A, JoinError> {
    let result = tokio::time::timeout(CALL_TIMEOUT, Box::pin(call)).await;
    result.unwrap_or_else(|_| {
        let reason = format!("no response within {} s", CALL_TIMEOUT.as_secs());
        Err(JoinError::Unreachable(server.to_owned(), reason))
    })
}

async fn join_at<A, F>(
    server: &str,
    target: &JoinTarget,
    certificate: Option<ClientCertificate<'_>>,
    call: impl Fn(JoinClient<Channel>) -> F,
) -> Result<A, JoinError>
where
    F: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
{
    let connection = channel(server, &target.ca_hash, certificate).await?;
    let answer = call(JoinClient::new(connection)).await;
    let answer = answer.map_err(|status| JoinError::of_status(server, &status))?;
    // Reject the response if the server belongs to a replaced cluster.
    survey::verify(target, server, answer)
}

/// Opens a gRPC channel to a server whose certificate is signed by the CA with the hash `ca_hash`.
async fn channel(
    server: &str,
    ca_hash: &str,
    certificate: Option<ClientCertificate<'_>>,
) -> Result<Channel, JoinError> {
    let connector = pinned_connector(ca_hash, certificate).map_err(|e| JoinError::Refused {
        server: server.to_owned(),
        message: format!("the client certificate cannot be used: {e}"),
    })?;
    let tls = handshake(server, connector).await?;
    grpc_over(server, tls).await
}

fn host_and_port(server: &str) -> Result<String, JoinError> {
    authority(server).map_err(|e| JoinError::Unreachable(server.to_owned(), e.to_string()))
}

async fn handshake(
    server: &str,
    connector: TlsConnector,
) -> Result<caravel_tls::Stream, JoinError> {
    let address = host_and_port(server)?;
    let uri: http::Uri = server
        .parse()
        .map_err(|_| JoinError::Unreachable(server.to_owned(), "not a URL".into()))?;
    let host = uri
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned();
    let tcp = caravel_host::net::connect(&address)
        .await
        .map_err(|e| JoinError::Unreachable(server.to_owned(), e.to_string()))?;
    let name = ServerName::try_from(host)
        .map_err(|e| JoinError::Unreachable(server.to_owned(), e.to_string()))?;
    let tls = connector.connect(name, tcp).await;
    tls.map_err(|error| JoinError::of_handshake(server, &error))
}

async fn grpc_over(server: &str, tls: caravel_tls::Stream) -> Result<Channel, JoinError> {
    let address = host_and_port(server)?;
    // The connector hands out the established connection once. The scheme is http because the
    // stream is already TLS.
    let mut connection = Some(TokioIo::new(tls));
    let connector = tower::service_fn(move |_: http::Uri| {
        let connection = connection
            .take()
            .ok_or_else(|| std::io::Error::other("the connection was closed"));
        async move { connection }
    });
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| JoinError::Address(e.to_string()))?;
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(|e| JoinError::Unreachable(server.to_owned(), e.to_string()))
}

/// Configures TLS to trust only the CA with the hash `ca_hash`.
fn pinned_connector(
    ca_hash: &str,
    certificate: Option<ClientCertificate<'_>>,
) -> Result<TlsConnector, rustls::Error> {
    let provider = Arc::new(caravel_tls::provider());
    let config = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .expect("ring serves TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(pinned_ca(ca_hash.to_ascii_lowercase(), provider));
    let mut config = match certificate {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let unreadable =
                |e: rustls::pki_types::pem::Error| rustls::Error::General(e.to_string());
            let chain = CertificateDer::pem_slice_iter(cert.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .map_err(unreadable)?;
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(unreadable)?;
            config.with_client_auth_cert(chain, key)?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Trusts the certificate of the server's chain whose SHA-256 is `hash`, in lowercase hex.
fn pinned_ca(hash: String, provider: Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier> {
    caravel_tls::verifier(&provider.clone(), move |presented| {
        let ca = presented
            .intermediates
            .iter()
            .find(|cert| hex::encode(Sha256::digest(cert)) == hash)
            .ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let trusted =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))?;
        presented.verify(&*trusted)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_date_is_retried_and_a_wrong_ca_is_not() {
        for (cause, is_temporary, text) in [
            (CertificateError::Expired, true, "clock"),
            (CertificateError::NotValidYet, true, "clock"),
            (CertificateError::UnknownIssuer, false, "not the cluster"),
        ] {
            let error = std::io::Error::other(rustls::Error::from(cause));
            let error = JoinError::of_handshake("https://a", &error);
            assert_eq!(error.is_temporary(), is_temporary, "{error}");
            assert!(error.to_string().contains(text), "{error}");
        }
    }
}
