//! Serves a client's HTTP/1 connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use http::{HeaderValue, Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

use super::linger::Unread;
use super::stream::ClientStream;
use crate::body::{self, Body};
use crate::connection::Connection;
use crate::informational::Informational;
use crate::shares::{MAX_BUFFER, size_of_headers};
use crate::{headers, proxy};

/// Serves requests until the connection ends. Returns the stream if its last response was sent, so
/// that the caller can drain what the client is still sending.
pub(super) async fn serve(
    stream: ClientStream,
    connection: &Arc<Connection>,
) -> Option<ClientStream> {
    let informational = stream.informational.clone();
    // The future is boxed, or hyper would reserve its memory even while the connection is idle.
    let service = service_fn(|request| Box::pin(respond(connection, &informational, request)));
    let mut served = Builder::new()
        .preserve_header_case(true)
        .title_case_headers(true)
        .max_buf_size(MAX_BUFFER)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let ended = poll_fn(|context| {
        if connection.is_closing() {
            Pin::new(&mut served).graceful_shutdown();
        }
        Pin::new(&mut served).poll(context)
    });
    if ended.await.is_err_and(|error| !error.is_parse()) {
        return None;
    }
    Some(served.into_parts()?.io.into_inner())
}

async fn respond(
    connection: &Arc<Connection>,
    informational: &Informational,
    request: Request<Incoming>,
) -> Result<Response<Body>, &'static str> {
    let state = connection.state().ok_or("the port is no longer served")?;
    let (version, mut unread) = (request.version(), None);
    let request = request.map(|incoming| {
        if incoming.is_end_stream() {
            return body::empty();
        }
        let (body, rest) = Unread::watch(incoming.map_err(Into::into).boxed_unsync());
        unread = Some(rest);
        body
    });
    let expects_continue = unread.is_some() && headers::expects_continue(request.headers());
    let mut response = proxy::handle(connection, &state, informational, request)
        .await
        .unwrap_or_else(|early| *early);
    if !informational.is_empty() {
        // Yield, so that the stream writes the informational responses first. They are dropped if
        // the client is not reading.
        tokio::task::yield_now().await;
        informational.take();
    }
    // Use the request's version, or hyper would promise keep-alive to an HTTP/1.0 client although
    // the connection is about to close.
    if response.body().size_hint().exact().is_none()
        || response.headers().contains_key(header::CONNECTION)
    {
        *response.version_mut() = version;
    }
    let headers = response.headers_mut();
    // Close after an unread body with `Expect`, because it is unknown whether the client sends the
    // body or its next request.
    if connection.shared.is_draining()
        || expects_continue && unread.as_ref().is_some_and(Unread::exists)
    {
        headers
            .entry(header::CONNECTION)
            .or_insert(HeaderValue::from_static("close"));
    }
    if let Some(unread) = unread.filter(|_| !headers.contains_key(header::CONNECTION)) {
        unread.discard(&connection.account);
    }
    connection
        .account
        .sent_head(size_of_headers(headers), false);
    Ok(response)
}
