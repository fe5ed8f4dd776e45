//! The requests of one connection, and when that is closed: if it stays silent, is idle, stops reading, or the process drains.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, header};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::connection::{Activity, Connection};
use crate::forwarded;
use crate::shares::size_of_headers;
use crate::state::Current;
use crate::{gateway, proxy};

/// Between requests. Longer than the 60 s of common load balancers, so that they close first.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(75);
/// The first request's head has to arrive before the first check.
const CHECK: Duration = Duration::from_secs(10);
/// While draining, a busy client learns from its next response that the connection closes. This is how long it gets for that.
const DRAIN_CHECK: Duration = Duration::from_secs(2);
/// For the end of the last response to leave the buffers.
const LINGER: Duration = Duration::from_secs(60);

pub(super) async fn serve(
    http: &auto::Builder<TokioExecutor>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    connection: Arc<Connection>,
    current: &Current,
    draining: &CancellationToken,
) {
    let service = hyper::service::service_fn(|mut request: http::Request<_>| {
        let (connection, state) = (connection.clone(), current.borrow().clone());
        let is_http2 = request.version() == http::Version::HTTP_2;
        let closes = draining.is_cancelled() && !is_http2;
        connection.note_request();
        async move {
            let state = state.ok_or("nothing is served")?;
            let trusted = &state.settings.trusted_proxies;
            if let Some(origin) = forwarded::read(request.headers(), connection.client, trusted) {
                request.extensions_mut().insert(origin);
            }
            let mut response = if connection.gateway.is_some() {
                Box::pin(gateway::handle(&connection, &state.gateways, request)).await
            } else if state.has_ingresses {
                proxy::handle(&connection, &state, request).await
            } else {
                return Err("no Ingress is served");
            };
            if closes {
                let connection = response.headers_mut().entry(header::CONNECTION);
                connection.or_insert(HeaderValue::from_static("close"));
            }
            connection
                .account
                .sent_head(size_of_headers(response.headers()), is_http2);
            Ok::<_, &str>(response)
        }
    });
    let mut served =
        std::pin::pin!(http.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let mut is_closing = false;
    loop {
        let check = async {
            if draining.run_until_cancelled(sleep(CHECK)).await.is_none() {
                sleep(DRAIN_CHECK).await;
            }
        };
        tokio::select! {
            _ = &mut served => return,
            () = check => {}
        }
        let idle = match connection.activity(Instant::now()) {
            Activity::Silent | Activity::Stalled => return,
            Activity::Busy => Duration::ZERO,
            Activity::Idle(time) => time,
        };
        if idle > KEEP_ALIVE + LINGER {
            return;
        }
        if !is_closing && (idle > KEEP_ALIVE || draining.is_cancelled()) {
            served.as_mut().graceful_shutdown();
            is_closing = true;
        }
    }
}
