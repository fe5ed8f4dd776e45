//! `grpc` probes: one call of grpc.health.v1.Health/Check over HTTP/2, in plain text or with TLS.
//!
//! Upstream: pkg/probe/grpc.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use caravel_http::probe::{self as client, Protocol};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Container, GRPCAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use prost::Message as _;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::handler::{self, ActionError};

/// The length of the prefix of a gRPC message: a compression flag, and the message's length in four bytes.
const PREFIX_BYTES: usize = 5;
/// Values of `grpc-status`.
const STATUS_OK: &str = "0";
const STATUS_UNIMPLEMENTED: &str = "12";

pub(crate) async fn check(
    container: &Container,
    ip: Option<IpAddr>,
    action: &GRPCAction,
    timeout: Duration,
) -> Result<(), ActionError> {
    let exchange = async {
        let stream =
            handler::connect(container, None, ip, &IntOrString::Int(action.port), timeout).await?;
        let peer = stream.peer_addr()?;
        let service = action.service.as_deref().unwrap_or_default();
        let is_tls = action.mode.as_deref() == Some("TLS");
        let scheme = if is_tls { "https" } else { "http" };
        let request = http::Request::post(format!("{scheme}://{peer}/grpc.health.v1.Health/Check"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "kube-probe/1.37")
            .body(Full::new(message(service)))?;
        let server_name = is_tls.then(|| peer.ip().into());
        client::exchange(stream, server_name, Protocol::Http2, request, read).await
    };
    tokio::time::timeout(timeout, exchange)
        .await
        .unwrap_or_else(|_| Err(ActionError::GrpcTimeout(timeout.as_secs())))
}

async fn read(response: http::Response<Incoming>) -> Result<(), ActionError> {
    // The status is in the headers if the response has no message, and otherwise in the trailers.
    let header_status = response.headers().get("grpc-status").cloned();
    let body = Limited::new(response.into_body(), handler::MAX_OUTPUT_BYTES)
        .collect()
        .await
        .map_err(ActionError::Body)?;
    let status = header_status.or_else(|| body.trailers()?.get("grpc-status").cloned());
    match status.as_ref().and_then(|status| status.to_str().ok()) {
        Some(STATUS_OK) => check_serving(&body.to_bytes()),
        Some(STATUS_UNIMPLEMENTED) => Err(ActionError::GrpcUnimplemented),
        other => Err(ActionError::GrpcStatus(
            other.unwrap_or("absent").to_owned(),
        )),
    }
}

fn message(service: &str) -> Bytes {
    let service = service.to_owned();
    let body = HealthCheckRequest { service }.encode_to_vec();
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &body].concat().into()
}

/// Anything but SERVING is unhealthy.
fn check_serving(frame: &[u8]) -> Result<(), ActionError> {
    let response = HealthCheckResponse::decode(frame.get(PREFIX_BYTES..).unwrap_or_default());
    match response.unwrap_or_default().status() {
        ServingStatus::Serving => Ok(()),
        status => Err(ActionError::NotServing(status.as_str_name())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_carry_the_whole_service_name() {
        assert_eq!(message(""), b"\0\0\0\0\0"[..]);
        assert_eq!(message("db"), b"\0\0\0\0\x04\x0a\x02db"[..]);
        assert_eq!(message(&"x".repeat(300)).len(), PREFIX_BYTES + 3 + 300);
    }

    #[test]
    fn only_serving_is_healthy() {
        // After the prefix, `\x08` is the tag of the status field, and the next byte is its value.
        assert!(check_serving(b"\0\0\0\0\x02\x08\x01").is_ok());
        for (frame, name) in [
            (&b"\0\0\0\0\x02\x08\x02"[..], "NOT_SERVING"),
            (b"\0\0\0\0\x02\x08\x03", "SERVICE_UNKNOWN"),
            (b"\0\0\0\0\x02\x08\x09", "UNKNOWN"),
            (b"\0\0\0\0\x01\x08", "UNKNOWN"),
            (b"", "UNKNOWN"),
        ] {
            let expected = format!("service unhealthy (responded with \"{name}\")");
            assert_eq!(check_serving(frame).unwrap_err().to_string(), expected);
        }
    }
}
