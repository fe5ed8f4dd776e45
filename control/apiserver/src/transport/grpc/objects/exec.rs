//! Runs a command in a container. The gRPC call is authorized and admitted as an HTTP request for
//! `pods/exec`. This module then acts as the WebSocket client of the node. Each WebSocket message
//! starts with the number of its channel. Upstream: KEP-4006.

use crate::connection::body::Body;
use crate::connection::spawn::HANDSHAKE_TIMEOUT;
use crate::outbound::kubelet::OwnWebSocket;
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::status::{self, Failure, invalid};
use crate::transport::grpc::url::{Url, flag, resource};
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_rpc::cluster::v1::exec_request::Input;
use caravel_rpc::cluster::v1::exec_response::Output;
use caravel_rpc::cluster::v1::{ExecRequest, ExecResponse, ExecStart};
use futures::future::{BoxFuture, Fuse};
use futures::stream::{self, BoxStream, SplitSink, SplitStream};
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use http::{HeaderValue, Method, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use std::time::Duration;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tonic::{Status, Streaming};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
/// The channel of the final `meta::Status`, which has the exit code.
const OUTCOME: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// Only this version of the protocol can close standard input. The container runtime behind an
/// upstream kubelet may support only version 4.
const V5: &str = "v5.channel.k8s.io";
const V5_OR_V4: &str = "v5.channel.k8s.io, v4.channel.k8s.io";
/// The time within which the first request must arrive.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// Standard input is sent to the node in pieces of this size.
const PIECE_BYTES: usize = 32 << 10;
/// The limit for a message from the node, which sends its output in pieces too.
const MAX_MESSAGE: usize = 1 << 20;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

pub(super) async fn exec(
    call: &Call,
    mut requests: Streaming<ExecRequest>,
) -> Result<BoxStream<'static, Result<ExecResponse, Status>>, Status> {
    let first = timeout(START_DEADLINE, requests.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("start: not received in time"))?;
    let first = first?;
    let Some(Input::Start(start)) = first.and_then(|request| request.input) else {
        return Err(invalid("start", "required in the first request"));
    };
    let request = upgrade_request(call, &start)?;
    let mut response = call.send(request).await?;
    let protocol = response.headers().get(header::SEC_WEBSOCKET_PROTOCOL);
    let can_close = protocol.is_some_and(|protocol| protocol == V5);
    let upgraded = timeout(HANDSHAKE_TIMEOUT, hyper::upgrade::on(&mut response)).await;
    let upgraded = upgraded
        .map_err(connection_lost)?
        .map_err(connection_lost)?;
    let config = WebSocketConfig::default()
        .read_buffer_size(PIECE_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE));
    let socket = Socket::from_raw_socket(TokioIo::new(upgraded), Role::Client, Some(config)).await;
    let (sink, output) = socket.split();
    let input = InputRelay {
        sink,
        has_stdin: start.stdin,
        has_tty: start.tty,
        can_close,
    };
    let session = Session {
        input: input.run(requests).boxed().fuse(),
        output,
        has_exited: false,
        _response: response.into_body(),
    };
    let responses = stream::try_unfold(session, |mut session| async move {
        let output = session.next().await?;
        let has_more = output.is_some();
        Ok::<_, Status>(has_more.then_some((ExecResponse { output }, session)))
    });
    Ok(responses.boxed())
}

fn upgrade_request(call: &Call, start: &ExecStart) -> Result<http::Request<Body>, Status> {
    let pods = resource("", "v1", "pods");
    let mut url = Url::object(Some(&pods), &start.namespace, &start.name, "")?
        .segment("subresource", "exec")?
        .query(&[
            ("container", &start.container),
            ("stdin", flag(start.stdin)),
            ("stdout", "true"),
            ("stderr", flag(!start.tty)),
            ("tty", flag(start.tty)),
        ])?;
    for word in &start.command {
        url = url.parameter("command", word)?;
    }
    // Version 4 cannot close standard input, so a command that reads it without a terminal would
    // never see end-of-file. Such a command requires version 5.
    let protocols = if start.stdin && !start.tty {
        V5
    } else {
        V5_OR_V4
    };
    let mut request = call.request(Method::POST, url, None)?;
    for (name, value) in [
        (header::CONNECTION, "Upgrade"),
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_VERSION, "13"),
        // The WebSocket key is normally random, to defeat caching proxies. There is no such proxy
        // inside the TLS connection to a node, so a fixed key is enough.
        (header::SEC_WEBSOCKET_KEY, "Y2FyYXZlbC1ncnBjLWtleQ=="),
        (header::SEC_WEBSOCKET_PROTOCOL, protocols),
    ] {
        let value = HeaderValue::from_static(value);
        request.headers_mut().insert(name, value);
    }
    // This hands the upgraded connection to this process, instead of tunnelling it to a client.
    request.extensions_mut().insert(OwnWebSocket);
    Ok(request)
}

fn connection_lost(cause: impl std::fmt::Display) -> Status {
    let message = format!("the session with the node was cut off: {cause}");
    // The error suggests no retry delay to the client, because the command may already have run.
    status::of(&ApiError::new(503, "ServiceUnavailable", message))
}

/// Sends the client's requests to the node, only as fast as the node reads them.
struct InputRelay {
    sink: SplitSink<Socket, Message>,
    has_stdin: bool,
    has_tty: bool,
    /// Whether the negotiated protocol version can close standard input.
    can_close: bool,
}

impl InputRelay {
    async fn run(mut self, mut requests: Streaming<ExecRequest>) -> Result<(), Status> {
        while let Some(request) = requests.message().await? {
            match request.input {
                Some(Input::Start(_)) => {
                    return Err(invalid("start", "allowed only in the first request"));
                }
                Some(Input::Stdin(_)) if !self.has_stdin => {
                    return Err(invalid("stdin", "standard input is not open"));
                }
                Some(Input::Stdin(data)) => {
                    for piece in data.chunks(PIECE_BYTES) {
                        self.send(STDIN, piece).await;
                    }
                }
                Some(Input::Resize(_)) if !self.has_tty => {
                    return Err(invalid("resize", "the command has no terminal"));
                }
                Some(Input::Resize(size)) if size.width.max(size.height) > u32::from(u16::MAX) => {
                    return Err(invalid("resize", "each side must be at most 65535"));
                }
                Some(Input::Resize(size)) => {
                    let json = format!(r#"{{"Width":{},"Height":{}}}"#, size.width, size.height);
                    self.send(RESIZE, json.as_bytes()).await;
                }
                Some(Input::CloseStdin(true)) => self.close_stdin().await,
                Some(Input::CloseStdin(false)) | None => {}
            }
        }
        self.close_stdin().await;
        Ok(())
    }

    async fn close_stdin(&mut self) {
        let was_open = self.has_stdin;
        self.has_stdin = false;
        if was_open && self.can_close {
            self.send(CLOSE, &[STDIN]).await;
        }
    }

    async fn send(&mut self, channel: u8, data: &[u8]) {
        let message = Bytes::from([&[channel][..], data].concat());
        // The error is ignored, because a command may exit before it has read its input. The output
        // stream reports the exit, or a broken connection.
        let _ = self.sink.send(Message::Binary(message)).await;
    }
}

struct Session {
    input: Fuse<BoxFuture<'static, Result<(), Status>>>,
    output: SplitStream<Socket>,
    has_exited: bool,
    /// The body of the upgrade response. While it exists, the session counts against the limit on
    /// long-running requests. Dropping it writes the last audit record.
    _response: Body,
}

impl Session {
    async fn next(&mut self) -> Result<Option<Output>, Status> {
        while !self.has_exited {
            let message = tokio::select! {
                relayed = &mut self.input => {
                    relayed?;
                    continue;
                }
                message = self.output.next() => message,
            };
            let message = message.ok_or_else(|| connection_lost("the exit code is not known"))?;
            let Message::Binary(message) = message.map_err(connection_lost)? else {
                continue;
            };
            let output = match message.split_first() {
                Some((_, [])) => continue,
                Some((&STDOUT, data)) => Output::Stdout(data.to_vec()),
                Some((&STDERR, data)) => Output::Stderr(data.to_vec()),
                Some((&OUTCOME, json)) => {
                    self.has_exited = true;
                    Output::ExitCode(exit_code(decode(json)?)?)
                }
                _ => continue,
            };
            return Ok(Some(output));
        }
        Ok(None)
    }
}

/// Reads the exit code from the Status that ends a session. It fails if the command could not be
/// run.
fn exit_code(outcome: meta::Status) -> Result<i32, Status> {
    if outcome.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let details = outcome.details.iter();
    let code = details
        .flat_map(|details| details.causes.iter().flatten())
        .find(|cause| cause.reason.as_deref() == Some("ExitCode"))
        .and_then(|cause| cause.message.as_ref()?.parse::<i32>().ok());
    code.ok_or_else(|| Failure::of_event(outcome).into_status())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_outcome_is_an_exit_code_or_a_failure() {
        let cause = json!({"reason": "ExitCode", "message": "42"});
        for (outcome, expected) in [
            (json!({"status": "Success"}), Ok(0)),
            (json!({"details": {"causes": [cause]}}), Ok(42)),
            (json!({"message": "no such file"}), Err("no such file")),
        ] {
            let code = exit_code(serde_json::from_value(outcome).unwrap());
            assert_eq!(code.as_ref().copied().map_err(Status::message), expected);
        }
    }
}
