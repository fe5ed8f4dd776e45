//! The pool of connections from one worker thread of the Ingress proxy to pods. A failed request is
//! retried on another pod if it was not sent, or if it is safe to repeat and got no response.
//!
//! The memory of each connection is charged to the route's namespace, in an [`Account`]. So a
//! backend that hangs cannot use up the connections of other namespaces.

pub mod backend_tls;
pub mod balancer;
mod dial;
mod failure;
mod http1;
mod http2;
#[cfg(test)]
pub(crate) mod in_memory;
mod response;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::{Request, Response};
use http_body::Body as _;

use crate::limits::shares::{Account, BackendLimits};
use crate::proxy::body::{self, Body};
use crate::server::socket::Io;
use crate::telemetry::busy::{OpenRequest, OpenRequests};
use backend_tls::BackendTls;
use balancer::Pods;
use dial::Peer;
use response::{Link, PodBody};

pub(crate) use failure::Failure;

const MAX_ATTEMPTS: usize = 4;

/// The pods that may serve a request, and how to connect to them.
pub(crate) struct Target<'a> {
    /// The namespace that the connection is charged to.
    pub namespace: &'a str,
    pub pods: Pods<'a>,
    pub tls: Option<&'a BackendTls>,
    pub is_http2: bool,
    /// Whether to omit the packet mark by which NetworkPolicies recognize the proxy's connections.
    /// This is supported only for HTTP/1.1.
    pub hides_proxy_identity: bool,
    /// The request's timeout, so that the connection's own timeouts can be extended to match. Zero
    /// keeps their defaults.
    pub timeout: Duration,
}

pub(crate) struct Pool {
    /// Counts the open requests to each pod.
    requests: OpenRequests,
    /// Admits a new connection if its namespace is within its limit, and returns the connection's
    /// `Account`.
    backends: BackendLimits,
    idle: Arc<http1::Idle>,
    /// The HTTP/2 connections, which requests share.
    shared: http2::Connections,
    /// Counts the requests, so that load balancing starts at a different pod for each.
    sequence: AtomicU64,
}

impl<'a> Target<'a> {
    pub fn new(namespace: &'a str, pods: Pods<'a>, tls: Option<&'a BackendTls>) -> Self {
        Self {
            namespace,
            pods,
            tls,
            is_http2: false,
            hides_proxy_identity: false,
            timeout: Duration::ZERO,
        }
    }

    fn peer(&self, index: usize) -> Peer<'a> {
        Peer {
            address: self.pods.addresses[index],
            tls: self.tls,
            hides_proxy_identity: self.hides_proxy_identity,
            timeout: self.timeout,
        }
    }

    /// Completes when the pod's node becomes unreachable.
    async fn until_unreachable(&self, pod: Peer<'_>) -> Failure {
        match self.pods.failures {
            Some(failures) => failures.until_unreachable(pod.address).await,
            None => std::future::pending().await,
        }
        Failure::Unreachable(pod.address)
    }

    /// Updates the list of pods that load balancing avoids. A success removes the pod from the
    /// list, and a failure that is the pod's fault adds it for some time.
    fn record_outcome(&self, pod: Peer<'_>, failure: Option<&Failure>) {
        let Some(avoided) = self.pods.failures else {
            return;
        };
        let Some(failure) = failure else {
            avoided.remove(pod.address);
            return;
        };
        if let Some(time) = failure.avoid_for() {
            avoided.add(pod.address, time);
        }
    }
}

impl Pool {
    pub fn new(backends: BackendLimits, requests: OpenRequests) -> Self {
        Self {
            requests,
            backends,
            idle: Arc::default(),
            shared: http2::Connections::default(),
            sequence: caravel_host::random::value::<u64>().into(),
        }
    }

    /// Sends the request to one of the target's pods, with retries. `request` must be in HTTP/1.1
    /// form.
    pub async fn send(
        &self,
        target: &Target<'_>,
        mut request: Request<Body>,
    ) -> Result<Response<PodBody>, Failure> {
        if target.is_http2 {
            http2::convert(&mut request, target.tls.is_some()).ok_or(Failure::InvalidHost)?;
        } else {
            http1::set_framing(&mut request);
        }
        let (sequence, mut tried) = (self.sequence.fetch_add(1, Relaxed), Vec::new());
        // Each attempt takes the request, and puts it back if it may be sent again.
        let mut request = Some(request);
        loop {
            let index = target
                .pods
                .choose(sequence, &tried)
                .ok_or(Failure::NoEndpoints)?;
            let pod = target.peer(index);
            let open = self.requests.begin(pod.address.ip());
            // `admit` is called only if the attempt needs a new connection.
            let admit = || self.backends.admit(target.namespace);
            let can_repeat = request.as_ref().is_some_and(is_repeatable);
            let sent = {
                let attempt = pin!(async {
                    if target.is_http2 {
                        let sent = Box::pin(self.shared.send(pod, admit, &mut request)).await;
                        sent.map(|(response, stream)| {
                            (
                                response,
                                stream.account.clone(),
                                Link::Http2 { _stream: stream },
                            )
                        })
                    } else {
                        let sent = self.idle.send(pod, admit, &mut request).await;
                        sent.map(|(response, account, lease)| {
                            (response, account, Link::Http1(lease))
                        })
                    }
                });
                // Stop waiting for a pod whose node becomes unreachable, but only if the request
                // can be repeated on another pod.
                tokio::select! {
                    biased;
                    sent = attempt => sent,
                    failure = target.until_unreachable(pod), if can_repeat => Err(failure),
                }
            };
            target.record_outcome(pod, sent.as_ref().err());
            match sent {
                Ok((response, account, link)) => {
                    // The response's head was parsed, so its bytes no longer count as buffered.
                    account.note_parsed();
                    return Ok(response.map(|incoming| PodBody {
                        incoming,
                        link,
                        pod: pod.address,
                        account,
                        _open: open,
                    }));
                }
                // Give up if the request cannot be sent again, or must not be retried.
                Err(failure)
                    if request.is_none()
                        || failure.is_invalid_response()
                        || tried.len() + 1 == MAX_ATTEMPTS =>
                {
                    return Err(failure);
                }
                Err(_) => tried.push(index),
            }
        }
    }

    /// Opens a plain connection to one of the pods, outside the pool.
    pub async fn open(
        &self,
        target: &Target<'_>,
    ) -> Result<(Box<dyn Io>, Arc<Account>, OpenRequest), Failure> {
        let account = self.backends.admit(target.namespace)?;
        let (sequence, mut tried) = (self.sequence.fetch_add(1, Relaxed), Vec::new());
        loop {
            let index = target
                .pods
                .choose(sequence, &tried)
                .ok_or(Failure::NoEndpoints)?;
            let pod = target.peer(index);
            let opened = pod.connect(None, &account).await;
            target.record_outcome(pod, opened.as_ref().err());
            match opened {
                Ok(stream) => return Ok((stream, account, self.requests.begin(pod.address.ip()))),
                Err(failure) if tried.len() + 1 == MAX_ATTEMPTS => return Err(failure),
                Err(_) => tried.push(index),
            }
        }
    }

    /// Closes the idle connections that are old, or that their pods have closed.
    pub fn sweep(&self) {
        self.idle.sweep();
        self.shared.sweep();
    }
}

fn is_repeatable(request: &Request<Body>) -> bool {
    request.method().is_safe() && request.body().is_end_stream()
}

/// Takes the request for an attempt, and leaves a copy if it is safe to repeat.
fn take_request(slot: &mut Option<Request<Body>>) -> Result<Request<Body>, Failure> {
    let request = slot.take().ok_or(Failure::NoEndpoints)?;
    if is_repeatable(&request) {
        *slot = Some(body::head_of(&request));
    }
    Ok(request)
}
