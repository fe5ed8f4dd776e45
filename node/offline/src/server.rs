//! Serves a snapshot of a node's offline cache as a read-only API server on a loopback port. The
//! offline cache holds the API objects that the node needs to run without a control plane. The
//! server's clients, the *consumers*, are the node's agent, DNS server and Ingress proxy.
//!
//! The server generates its own certificate and a token for each client at every start, so that
//! neither a wrong clock nor the expiry of the node's certificates matters.

use std::convert::Infallible;
use std::future::ready;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use caravel_client::{Config, Credential};
use caravel_host::blocking;
use caravel_pod::policy_feed::HEARTBEAT;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream, FuturesUnordered};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::Pod;
use rustls::pki_types::PrivateKeyDer;
use sha2::{Digest as _, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::WatchStream;

use crate::endpoints::{Endpoints, local_pods};
use crate::routes::{Consumer, Reply, route};
use crate::snapshot::{Json, Section, Snapshot};
use crate::source::Source;

/// How often the pods' addresses and readiness are read.
const PERIOD: Duration = Duration::from_millis(250);
const MAX_CONNECTIONS: usize = 256;
/// The same stream limit as the API server's, which the clients' connection pools rely on.
const MAX_STREAMS: u32 = 250;
const MAX_BODY: usize = 64 << 10;
/// Any local process can connect. A client that sends no valid token within this time is
/// disconnected.
const AUTHENTICATE_WITHIN: Duration = Duration::from_secs(10);

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

pub struct LocalServer {
    listener: std::net::TcpListener,
    url: String,
    certificate: String,
    tls: TlsAcceptor,
    state: Arc<State>,
}

struct State {
    snapshot: Snapshot,
    /// The cached EndpointSlices, updated with the current addresses and readiness of the node's
    /// pods.
    slices: watch::Sender<Arc<Section>>,
    /// Whether `slices` has been computed. Requests for EndpointSlices wait until then, so that a
    /// restarted daemon does not drop the endpoints of running pods.
    has_slices: watch::Sender<bool>,
    tokens: [(Consumer, String); 3],
}

impl LocalServer {
    pub fn bind(snapshot: Snapshot) -> anyhow::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let listener = listener.context("listen on a loopback port")?;
        listener.set_nonblocking(true)?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = rcgen::CertificateParams::new([Ipv4Addr::LOCALHOST.to_string()])?;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        params.not_after = rcgen::date_time_ymd(9999, 1, 1);
        let certificate = params.self_signed(&key)?;
        let provider = Arc::new(caravel_tls::provider());
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key)?;
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tokens = [Consumer::Agent, Consumer::Dns, Consumer::Ingress].map(|consumer| {
            (
                consumer,
                hex::encode(caravel_host::random::value::<[u8; 32]>()),
            )
        });
        Ok(Self {
            url: format!("https://{}", listener.local_addr()?),
            listener,
            certificate: certificate.pem(),
            tls: Arc::new(tls).into(),
            state: Arc::new(State {
                snapshot,
                slices: watch::Sender::default(),
                has_slices: watch::Sender::default(),
                tokens,
            }),
        })
    }

    /// Returns the client configuration of a consumer. The client must be multiplexed, because the
    /// server speaks only HTTP/2.
    pub fn client(&self, consumer: Consumer) -> Config {
        let entry = self
            .state
            .tokens
            .iter()
            .find(|(owner, _)| *owner == consumer);
        Config {
            servers: vec![self.url.clone()],
            ca: self.certificate.clone(),
            credential: entry.map_or(Credential::Anonymous, |(_, token)| {
                Credential::Token(token.clone())
            }),
            namespace: None,
        }
    }

    /// Serves requests, and returns only on an error. `pods` lists the node's pods with their
    /// current status, and returns `None` until they are known.
    pub async fn run(
        self,
        pods: impl Fn() -> Option<Vec<Arc<Pod>>>,
    ) -> std::io::Result<Infallible> {
        let listener = TcpListener::from_std(self.listener)?;
        let endpoints = blocking(|| Endpoints::new(&self.state.snapshot));
        let mut connections = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut published_pods = None;
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    let Some(pods) = pods() else { continue };
                    let current = local_pods(&pods);
                    if published_pods.as_ref() != Some(&current) {
                        let slices = blocking(|| endpoints.slices_for(&current));
                        self.state.slices.send_replace(slices.into());
                        self.state.has_slices.send_replace(true);
                        published_pods = Some(current);
                    }
                }
                Some(()) = connections.next() => {}
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((socket, _)) => connections.push(serve(socket, self.tls.clone(), self.state.clone())),
                    // Pause, so that a lasting error does not make the loop spin.
                    Err(_) => sleep(PERIOD).await,
                },
            }
        }
    }
}

/// Serves one connection, until it closes or fails to authenticate in time.
async fn serve(socket: TcpStream, tls: TlsAcceptor, state: Arc<State>) {
    let is_authenticated = Arc::new(AtomicBool::new(false));
    let is_authenticated_in_service = is_authenticated.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let state = state.clone();
        let consumer = state.authenticate(request.headers().get(AUTHORIZATION));
        if consumer.is_some() {
            is_authenticated_in_service.store(true, Ordering::Relaxed);
        }
        async move { Ok::<_, Infallible>(state.respond(consumer, request).await) }
    });
    let connection = async {
        socket.set_nodelay(true)?;
        let socket = TokioIo::new(tls.accept(socket).await?);
        let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_streams(MAX_STREAMS);
        anyhow::Ok(builder.serve_connection(socket, service).await?)
    };
    let authentication_timeout = async {
        sleep(AUTHENTICATE_WITHIN).await;
        if is_authenticated.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        _ = Box::pin(connection) => {}
        () = authentication_timeout => {}
    }
}

impl State {
    fn authenticate(&self, header: Option<&HeaderValue>) -> Option<Consumer> {
        // Compare digests, so that the timing reveals nothing about a token.
        let digest = Sha256::digest(header?.as_bytes().strip_prefix(b"Bearer ")?);
        let mut tokens = self.tokens.iter();
        let found = tokens.find(|(_, token)| Sha256::digest(token) == digest);
        found.map(|(consumer, _)| *consumer)
    }

    async fn wait_for_slices(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.has_slices.subscribe().wait_for(|has| *has).await;
    }

    async fn respond(
        &self,
        consumer: Option<Consumer>,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let Some(consumer) = consumer else {
            return failure(StatusCode::UNAUTHORIZED, "Unauthorized");
        };
        let (head, body) = request.into_parts();
        let body = Limited::new(body, MAX_BODY).collect().await;
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        if head.uri.path() == Source::EndpointSlices.path() {
            self.wait_for_slices().await;
        }
        let slices = self.slices.borrow().clone();
        let request = (&head.method, &head.uri, &body[..]);
        let chunks = match blocking(|| route((&self.snapshot, &slices), consumer, request)) {
            Reply::Failure(status, message) => return failure(status, message),
            Reply::Json(json) => stream::iter([json]).boxed(),
            Reply::Watch {
                of_slices,
                duration,
            } => {
                // Only EndpointSlices change, so any other watch has no events.
                let events = if of_slices {
                    slice_events(self.slices.subscribe())
                } else {
                    stream::pending().boxed()
                };
                events.take_until(sleep(duration)).boxed()
            }
            Reply::Feed(updates, synced) => feed(updates, synced),
        };
        response(StatusCode::OK, chunks)
    }
}

/// Streams the `updates` as JSON lines. The line `synced` follows at once, and is then repeated as
/// a heartbeat.
fn feed(updates: Vec<Json>, synced: String) -> BoxStream<'static, String> {
    let updates = stream::iter(updates).map(|json| json.text().to_owned());
    let first_pause = Duration::ZERO;
    let heartbeats = stream::unfold(first_pause, move |pause| {
        let synced = synced.clone();
        async move {
            sleep(pause).await;
            let next_pause = HEARTBEAT;
            Some((synced, next_pause))
        }
    });
    updates.chain(heartbeats).map(|line| line + "\n").boxed()
}

/// Returns the watch events for the slices. The stream starts with an event for every slice,
/// because any slice may have changed since the client's list.
fn slice_events(slices: watch::Receiver<Arc<Section>>) -> BoxStream<'static, String> {
    let mut sent = Arc::<Section>::default();
    let events = WatchStream::new(slices).map(move |current| {
        let mut events = String::new();
        for (key, json) in current.iter() {
            if sent.get(key) != Some(json) {
                events.extend([r#"{"type":"MODIFIED","object":"#, json.text(), "}\n"]);
            }
        }
        sent = current;
        events
    });
    events.filter(|events| ready(!events.is_empty())).boxed()
}

fn failure(status: StatusCode, message: &str) -> Response<Body> {
    let reason = status.canonical_reason().unwrap_or_default();
    let json = serde_json::json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure",
        "code": status.as_u16(), "reason": reason.replace(' ', ""), "message": message,
    });
    response(status, stream::iter([json.to_string()]).boxed())
}

fn response(status: StatusCode, chunks: BoxStream<'static, String>) -> Response<Body> {
    let frames = chunks.map(|chunk| Ok(Frame::data(Bytes::from(chunk))));
    let mut response = Response::new(StreamBody::new(frames.boxed()));
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
