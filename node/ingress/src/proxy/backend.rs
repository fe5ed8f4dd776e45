//! The last step of handling a request: forwards it to a pod, and returns the pod's response.
//!
//! An `Upstream` is the pods behind a Service's port.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::access::Granted;
use super::affinity;
use super::exchange::RequestContext;
use super::guards::Admission;
use super::upgrade::Upgrade;
use crate::limits::backlog::Backlog;
use crate::pool::balancer::Pods;
use crate::pool::{Failure, Target};
use crate::proxy::body::{self, AbortReason, Body, Limits, Progress};
use crate::proxy::page::{ErrorPage, NAMESPACE_IS_FULL, TIMED_OUT};
use crate::proxy::{buffering, headers};
use crate::routing::destination::Destination;
use crate::routing::route::Change;
use crate::routing::upstreams::Upstream;
use crate::telemetry::traffic::Tally;

/// The route's timeout, attached to a response's extensions for the HTTP/2 server.
#[derive(Clone, Copy)]
pub(crate) struct Timeout(pub Duration);

/// One request on its way to a backend.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    /// The request's connection, client and route.
    pub context: &'a RequestContext<'a>,
    pub destination: &'a Destination<'a>,
    /// This worker's request metrics for the route and Service.
    pub tally: &'a Arc<Tally>,
    /// The result of authentication, if the route requires it.
    pub granted: Option<&'a Granted<'a>>,
}

impl Call<'_> {
    /// Sends the request, and returns the response or opens a tunnel. `admission` holds the
    /// request's rate limit slot and reserved memory, and the `account` that is charged for the
    /// memory.
    pub async fn send(
        self,
        admission: Admission,
        mut head: Parts,
        mut body: Body,
    ) -> Result<Response<Body>, ErrorPage> {
        let (context, destination) = (self.context, self.destination);
        let (connection, route) = (context.connection, context.route);
        if body.size_hint().lower() > route.options.max_body {
            return Err(AbortReason::TooLarge.into());
        }

        // 1. Find the pods.
        let upstream = destination.upstream.read().clone();
        if !upstream.is_available() {
            self.tally.refused();
            return Err(ErrorPage::unavailable("no endpoints available\n"));
        }
        // Until these three values are dropped, the request counts as open for limits, autoscaling
        // and metrics. They are kept until the response's body or the WebSocket is finished.
        let guards = (
            admission.reservations,
            connection.shared.hold_queue.loads.open(&upstream.load),
            self.tally.begin(),
        );
        // Wait for a Service that is scaling up from zero, or resolve an ExternalName Service.
        let awaited_addresses = if upstream.must_wait_for_pod() || upstream.external.is_some() {
            Some(Box::pin(self.await_pods(&upstream)).await?)
        } else {
            None
        };
        let addresses = awaited_addresses.as_deref();
        let mut pods = addresses.map_or_else(|| upstream.pods(), Pods::at);
        pods.preference = affinity::preference(context, &head, &pods);

        // 2. Choose the protocol, and wrap the request's body in its limits.
        let is_http2_client = head.version == Version::HTTP_2;
        let speaks_http2 = upstream.h2c || destination.is_grpc || headers::is_grpc(&head);
        let upgrade = Upgrade::take(&mut head, speaks_http2);
        // `informational` relays the backend's 1xx responses to the client.
        context.informational.begin(&head);
        // `progress` records the last activity of both bodies, for the idle timeout.
        let progress = connection.track(route.timeout);
        let limits = |remaining_bytes, memory| Limits {
            remaining_bytes,
            timeout: route.timeout,
            progress: progress.clone(),
            memory,
            is_request: false,
        };
        if !body.is_end_stream() {
            let upload = Limits {
                is_request: true,
                ..limits(route.options.max_body, admission.backlog)
            };
            body = body::limited(body, upload, ());
            // Buffer a chunked upload, for backends that need a `Content-Length`.
            if route.options.buffers_requests && !speaks_http2 && body.size_hint().exact().is_none()
            {
                let buffered = Box::pin(buffering::collect(
                    body,
                    &admission.account,
                    &mut head.headers,
                ))
                .await;
                body = buffered
                    .map_err(|_| progress.lock().abort_reason.unwrap_or(AbortReason::Broken))?;
            }
        }

        // 3. Send the request. An upgrade always uses HTTP/1.1.
        let target = Target {
            namespace: context.namespace(),
            pods,
            tls: destination.tls.as_ref(),
            is_http2: speaks_http2 && upgrade.is_none(),
            // NetworkPolicies must be able to recognize the proxy.
            hides_proxy_identity: false,
            timeout: route.timeout,
        };
        let pending_response = pin!({
            let mut request = self.prepare(head, body, upgrade.as_ref())?;
            context.informational.collect(&mut request, &progress);
            connection.worker.pool.send(&target, request)
        });
        let mut response = self.await_response(pending_response, &progress).await?;

        // 4. Return the response.
        progress.lock().note_response();
        // The pod's connection has a memory account of its own.
        let (pod, backend_account) = (response.body().pod, response.body().account.clone());
        // With cookie affinity, set the cookie unless the preferred pod has served the request.
        if upstream.external.is_none()
            && pods.preference.is_none_or(|preferred| preferred.pod != pod)
            && let Some(cookie) = affinity::cookie(context, destination.affinity_key, pod)
        {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        // If the backend answers with HTTP/1.0, passing that version on would end the client's
        // keep-alive. So the response is always marked as HTTP/1.1.
        let backend_version = std::mem::replace(response.version_mut(), Version::HTTP_11);
        // After a 101, a tunnel takes over both connections and the guards.
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upgrade = upgrade.ok_or(ErrorPage::new(
                StatusCode::BAD_GATEWAY,
                "the backend switched protocols without an upgrade request\n",
            ))?;
            let upgraded = hyper::upgrade::on(&mut response);
            let (head, backend_body) = response.into_parts();
            upgrade.open(
                connection.clone(),
                upgraded,
                backend_account,
                (backend_body, guards),
            );
            return Ok(Response::from_parts(head, body::empty()));
        }
        headers::forward_response(response.headers_mut())
            .map_err(|why| ErrorPage::new(StatusCode::BAD_GATEWAY, why))?;
        if is_http2_client {
            response.extensions_mut().insert(Timeout(route.timeout));
        }
        // A `Backlog` charges a body's buffered data to a connection's memory account.
        let backlog = Backlog::new(&admission.account, &backend_account, backend_version);
        Ok(response.map(|body| body::limited(body, limits(u64::MAX, backlog), guards)))
    }

    /// Waits for the head of the backend's response, within the route's timeout.
    async fn await_response<T>(
        &self,
        mut pending_response: impl Future<Output = Result<T, Failure>> + Unpin,
        progress: &Mutex<Progress>,
    ) -> Result<T, ErrorPage> {
        // Each frame of the request's body extends the deadline, so that a long upload does not
        // count as a silent backend.
        let deadline = || progress.lock().last_frame + self.context.route.timeout;
        loop {
            match timeout_at(deadline(), &mut pending_response).await {
                Ok(Ok(response)) => return Ok(response),
                // If the request's body was aborted, that is the cause, and not the backend.
                Ok(Err(failure)) => {
                    return Err(match progress.lock().abort_reason {
                        Some(reason) => ErrorPage::from(reason),
                        None => self.failed(&failure),
                    });
                }
                // The deadline has moved during the wait, so keep waiting.
                Err(_) if Instant::now() < deadline() => {}
                // The client, and not the backend, has stopped sending.
                Err(_) if progress.lock().awaits_sender => return Err(AbortReason::Stalled.into()),
                Err(_) => return Err(TIMED_OUT),
            }
        }
    }

    /// Resolves an ExternalName, or waits until a Service that was scaled to zero has a pod.
    async fn await_pods(&self, upstream: &Upstream) -> Result<Arc<[SocketAddr]>, ErrorPage> {
        let (connection, limit) = (self.context.connection, self.context.route.timeout);
        let _busy = connection.track(limit);
        if let Some(external) = &upstream.external {
            let resolved = timeout(limit, external.addresses(&connection.shared.egress)).await;
            return resolved
                .map_err(|_| TIMED_OUT)?
                .map_err(ErrorPage::unavailable);
        }
        let accepts_connections = |pods: Arc<[SocketAddr]>| async move {
            let target = Target::new(self.context.namespace(), Pods::at(&pods), None);
            connection.worker.pool.open(&target).await.is_ok()
        };
        // `hold_queue` has the requests that wait for a Service to scale up from zero.
        let woken = connection
            .shared
            .hold_queue
            .hold(&upstream.load, limit, accepts_connections)
            .await;
        woken.map_err(|refusal| {
            let (status, text) = refusal.page();
            ErrorPage::new(status, text).temporary()
        })
    }

    /// Builds the request to the backend, with the changes that the route and authentication make.
    fn prepare(
        &self,
        mut head: Parts,
        body: Body,
        upgrade: Option<&Upgrade>,
    ) -> Result<Request<Body>, ErrorPage> {
        let context = self.context;
        context.forward(&mut head)?;
        if let Some(granted) = self.granted {
            granted.remove_password(&mut head.headers);
        }
        let mut request = Request::from_parts(head, body);
        for change in &context.route.changes {
            match change {
                Change::Target(uri) => *request.uri_mut() = uri.clone(),
                Change::SetHeader(name, value) => {
                    request.headers_mut().insert(name, value.clone());
                }
                Change::RequestHeaders(modifier) => modifier.apply(request.headers_mut()),
                Change::Edits(edits) => edits.request(request.headers_mut()),
                Change::Mirror(mirror) if upgrade.is_none() => {
                    let connection = context.connection;
                    connection.shared.mirrors.send(
                        &connection.worker.pool,
                        context.namespace(),
                        mirror,
                        &mut request,
                    );
                }
                Change::Mirror(_) | Change::ResponseHeaders(_) => {}
            }
        }
        if let Some(granted) = self.granted {
            granted.change_request(request.headers_mut());
        }
        if let Some(upgrade) = upgrade {
            upgrade.offer(request.headers_mut());
        }
        Ok(request)
    }

    /// Returns the error page for a failed request, and logs the failure if it is the backend's.
    fn failed(&self, failure: &Failure) -> ErrorPage {
        if matches!(failure, Failure::Full(_)) {
            return NAMESPACE_IS_FULL;
        }
        let RequestContext {
            connection,
            host,
            route,
            ..
        } = self.context;
        connection.shared.failures.log(format_args!(
            "a backend of {host} in {} failed: {failure}",
            route.owner
        ));
        ErrorPage::new(StatusCode::BAD_GATEWAY, failure.text())
    }
}
