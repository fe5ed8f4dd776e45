//! Sends a pod's log as WebSocket messages to a client that asks for an upgrade. Upstream: streaming/pkg/httpstream/wsstream.

use crate::connection::body::{Body, BoxError, empty};
use crate::connection::tasks;
use crate::proxy::kubelet::wants_upgrade;
use base64::Engine as _;
use bytes::Bytes;
use caravel_api::ApiError;
use futures::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";
/// For the opening and the closing handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The client has nothing to say.
const INCOMING_MAX: usize = 4096;

/// `log` as it is, unless the request is a WebSocket handshake.
pub(crate) fn offer(
    log: Response<Body>,
    mut request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let headers = request.headers();
    let upgrade = headers
        .get(header::UPGRADE)
        .filter(|_| wants_upgrade(headers));
    if !upgrade.is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        return Ok(log);
    }
    let key = headers
        .get(header::SEC_WEBSOCKET_KEY)
        .ok_or_else(|| ApiError::bad_request("the header Sec-WebSocket-Key is missing"))?;
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    let offered = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let offered: Vec<_> = offered
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .map(str::trim)
        .collect();
    let chosen = offered
        .iter()
        .find(|protocol| [BINARY, BASE64].contains(protocol));
    match chosen {
        Some(protocol) => response = response.header(header::SEC_WEBSOCKET_PROTOCOL, *protocol),
        None if offered.is_empty() => {}
        None => {
            return Err(ApiError::bad_request(format!(
                "none of the requested protocols is supported; use {BINARY} or {BASE64}"
            )));
        }
    }
    let base64 = chosen == Some(&BASE64);
    let client = hyper::upgrade::on(&mut request);
    tasks::drive(async move {
        if let Err(error) = send(log.into_body(), client, base64).await {
            tracing::debug!(%error, "a log's WebSocket failed");
        }
    });
    response.body(empty()).map_err(ApiError::internal)
}

/// Until the log ends or the client disconnects.
async fn send(mut log: Body, client: OnUpgrade, base64: bool) -> Result<(), BoxError> {
    let client = TokioIo::new(timeout(HANDSHAKE, client).await??);
    let config = WebSocketConfig::default()
        .read_buffer_size(INCOMING_MAX)
        .max_frame_size(Some(INCOMING_MAX))
        .max_message_size(Some(INCOMING_MAX));
    let mut socket = WebSocketStream::from_raw_socket(client, Role::Server, Some(config)).await;
    let message = |data: Bytes| match base64 {
        true => Message::text(base64::engine::general_purpose::STANDARD.encode(data)),
        false => Message::Binary(data),
    };
    // Upstream begins with an empty message, and clients skip it.
    socket.send(message(Bytes::new())).await?;
    loop {
        tokio::select! {
            frame = log.frame() => match frame.transpose()? {
                Some(frame) => socket.send(message(frame.into_data().unwrap_or_default())).await?,
                None => return Ok(timeout(HANDSHAKE, socket.close(None)).await??),
            },
            received = socket.next() => if received.transpose()?.is_none() {
                return Ok(());
            },
        }
    }
}
