//! Connects to the gRPC services that a cluster's servers offer on the same port as the Kubernetes
//! API.

use crate::connect::{self, Config, ConnectError};
use crate::error::{parse_url, setup_failed};
use crate::session::Session;
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

/// A channel that sends the client's credentials with every call.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, tonic::Status>;

/// The timeout for connecting and for the TLS handshake. The handshake needs a timeout because a
/// frozen server process accepts TCP connections but never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A channel to the first server that completes a handshake.
///
/// # Errors
/// No server responds, or a certificate cannot be used.
pub async fn channel(config: &Config) -> Result<Channel, ConnectError> {
    let (_url, channel) = connect_to_first(config).await?;
    Ok(channel)
}

/// The URL of the first server that completes a handshake.
///
/// # Errors
/// As [`channel`].
pub async fn answering(config: &Config) -> Result<String, ConnectError> {
    let (url, _channel) = connect_to_first(config).await?;
    Ok(url)
}

async fn connect_to_first(config: &Config) -> Result<(String, Channel), ConnectError> {
    let mut failed = Vec::new();
    for server in &config.servers {
        let session = connect::session(config, server)?;
        match tokio::time::timeout(CONNECT_TIMEOUT, dial(&session, server)?).await {
            Ok(Ok(channel)) => {
                return Ok((server.clone(), authenticate(&session, server, channel)?));
            }
            Ok(Err(error)) => failed.push(format!("{server}: {}", cause(&error))),
            Err(_) => failed.push(format!(
                "{server}: no response within {} s",
                CONNECT_TIMEOUT.as_secs()
            )),
        }
    }
    Err(match failed.is_empty() {
        true => ConnectError::NoServers,
        false => ConnectError::NoServerResponded(failed.join("; ")),
    })
}

type Dialing = BoxFuture<'static, Result<transport::Channel, transport::Error>>;

fn dial(session: &Session, server: &str) -> Result<Dialing, ConnectError> {
    let url = parse_url(server)?;
    // The connector already does TLS. With an `https` endpoint, tonic would add a second layer of
    // TLS.
    let endpoint = Endpoint::from_shared(format!("http://{}", connect::authority(server)?));
    let endpoint = endpoint.map_err(setup_failed)?;
    // The channel reconnects by itself, and this timeout applies to those later connections too.
    let endpoint = endpoint
        .origin(url.clone())
        .connect_timeout(CONNECT_TIMEOUT);
    let connector = session.connector(server, "h2")?;
    let connector = connector.map_request(move |_: http::Uri| url.clone());
    let connector = BoxCloneSyncService::new(connector.map_err(std::io::Error::other));
    Ok(Box::pin(async move {
        endpoint.connect_with_connector(connector).await
    }))
}

fn authenticate(
    session: &Session,
    server: &str,
    channel: transport::Channel,
) -> Result<Channel, ConnectError> {
    let service = session.authenticate(server, channel)?;
    Ok(Channel::new(service.map_err(tonic::Status::from_error)))
}

/// Returns the innermost cause of `error`, because tonic's own message is only "transport error".
fn cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
