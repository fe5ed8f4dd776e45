//! Lists the nginx directives that cannot restrict access. If an Ingress's snippet annotation
//! contains such a directive, the Ingress proxy can safely accept the directive without
//! implementing it. This module also parses nginx's sizes and durations.

use std::time::Duration;

use super::Parsed;

/// Directives that tune nginx itself, or request what the proxy does anyway.
#[rustfmt::skip] // a list
const NO_ACTION_NEEDED: &[&str] = &[
    "access_log", "chunked_transfer_encoding", "client_body_buffer_size", "client_header_buffer_size", "client_header_timeout", "error_log",
    "grpc_buffer_size", "grpc_connect_timeout", "grpc_socket_keepalive", "keepalive_requests", "keepalive_timeout",
    "large_client_header_buffers", "log_not_found", "port_in_redirect", "proxy_buffer_size", "proxy_buffering", "proxy_buffers",
    "proxy_busy_buffers_size", "proxy_cache_bypass", "proxy_connect_timeout", "proxy_headers_hash_bucket_size", "proxy_headers_hash_max_size",
    "proxy_http_version", "proxy_max_temp_file_size", "proxy_no_cache", "proxy_pass_header", "proxy_socket_keepalive", "rewrite_log",
    "sendfile", "server_tokens", "tcp_nodelay", "tcp_nopush",
];
/// The name prefixes of directives that the proxy does not implement, but without which an
/// application still works.
#[rustfmt::skip] // a list
const OPTIONAL: &[&str] = &[
    "absolute_redirect", "brotli", "charset", "etag", "expires", "gzip", "http2_", "proxy_cache", "proxy_cookie_", "proxy_ignore_",
    "proxy_next_upstream", "proxy_redirect", "proxy_request_buffering", "proxy_ssl_name", "proxy_ssl_server_name", "sub_filter",
];
/// The directives that set a timeout. The proxy applies the longest timeout of a snippet.
#[rustfmt::skip] // a list
pub(super) const TIMEOUTS: &[&str] = &[
    "client_body_timeout", "grpc_read_timeout", "grpc_send_timeout", "proxy_read_timeout", "proxy_send_timeout", "send_timeout",
];

/// Whether the proxy already satisfies the directive. `words` are the directive's name and
/// arguments.
pub(super) fn needs_no_action(words: &[&str]) -> bool {
    match words {
        [
            "proxy_ssl_verify" | "ignore_invalid_headers" | "proxy_intercept_errors",
            "off",
        ]
        | ["underscores_in_headers", "on"] => true,
        [name, "off"] if is_optional(name) => true,
        [name, ..] => NO_ACTION_NEEDED.contains(name),
        [] => false,
    }
}

pub(super) fn is_optional(name: &str) -> bool {
    OPTIONAL.iter().any(|start| name.starts_with(start))
}

/// Parses a number that is followed by one of `units`, and multiplies it by that unit's factor.
fn with_unit(value: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digits = value.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let (_, factor) = units
        .iter()
        .find(|(unit, _)| value[digits.len()..].eq_ignore_ascii_case(unit))?;
    Some(factor.saturating_mul(digits.parse().ok()?))
}

/// Parses a size such as `10m` into bytes. Zero means no limit, and becomes `u64::MAX`.
pub(crate) fn size(value: &str) -> Parsed<u64> {
    let bytes = with_unit(
        value,
        &[("", 1), ("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30)],
    );
    bytes
        .map(|bytes| if bytes == 0 { u64::MAX } else { bytes })
        .ok_or("is not a size such as 10m")
}

pub(super) fn duration(value: &str) -> Option<Duration> {
    with_unit(
        value,
        &[("", 1), ("s", 1), ("m", 60), ("h", 3600), ("d", 86_400)],
    )
    .map(Duration::from_secs)
}
