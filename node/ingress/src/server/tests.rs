//! Tests the Ingress proxy with real clients and backends on loopback, mostly with low limits on
//! connections and memory. A client is identified by a number `N`, and connects from 127.0.0.N.
//!
//! `ClientLimits::new` takes the limits on connections and on bytes, for all clients together.
//! `BackendLimits::new` takes the limit on the memory of all connections to pods.

mod idle;
mod messages;
mod passthrough;
mod peers;
mod timers;
mod trailers;

use std::net::SocketAddr;

use bytes::Bytes;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::Rules;
use caravel_ingress_rules::settings::Settings;
use futures::FutureExt as _;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{from_value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;

use super::*;
use crate::limits::shares::{BACKEND_COST, BackendLimits};
use crate::proxy::body::{self, Body, BoxError};
use crate::routing::routes::Routes;
use crate::routing::upstreams::{Upstream, Upstreams};
use crate::telemetry::busy::busy_pods;

const PLENTY: usize = 1 << 30;
/// The client that is a trusted proxy.
const TRUSTED: u8 = 99;
/// The HTTP/2 flow control windows of a client that reads responses, and of one that does not.
const OPEN_WINDOW: u32 = 1 << 16;
const CLOSED_WINDOW: u32 = 0;

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Starts a backend. The body of `/endless` never ends, and that of `/silent` never starts.
async fn pod() -> SocketAddr {
    async fn respond(request: Request<Incoming>) -> Result<Response<Body>, BoxError> {
        let frame = || Ok::<_, BoxError>(Frame::data(Bytes::from_static(&[0; 4096])));
        Ok(Response::new(match request.uri().path() {
            "/endless" => StreamBody::new(futures::stream::repeat_with(frame)).boxed_unsync(),
            "/silent" => StreamBody::new(futures::stream::pending()).boxed_unsync(),
            _ => body::full("ok"),
        }))
    }
    let (listener, address) = listen().await;
    spawn::connection(async move {
        while let Ok((stream, _)) = listener.accept().await {
            spawn::connection(async move {
                let (http, service) = (
                    auto::Builder::new(TokioExecutor::new()),
                    hyper::service::service_fn(respond),
                );
                _ = http.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    address
}

/// Starts a proxy for the namespaces `a` and `b`, each with one pod. The host `a` routes to the
/// namespace `a`, and likewise for `b`. With `h2c`, the pods speak HTTP/2 without TLS.
async fn proxy(clients: ClientLimits, backends: BackendLimits, h2c: bool) -> SocketAddr {
    start(clients, backends, h2c).await.0
}

async fn start(
    clients: ClientLimits,
    backends: BackendLimits,
    h2c: bool,
) -> (SocketAddr, Arc<State>, Arc<Server>) {
    let (mut routes, mut upstreams) = (Routes::default(), Upstreams::default());
    for name in ["a", "b"] {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let spec = json!({"ingressClassName": "caravel", "defaultBackend": backend, "rules": [{"host": name}]});
        let ingress = from_value(json!({"metadata": {"namespace": name}, "spec": spec})).unwrap();
        let rules = Rules::of(&ingress).unwrap();
        routes.set(
            &rules.name.clone(),
            Some(rules),
            &mut upstreams,
            &ServiceIndex::default(),
        );
        let addresses = vec![pod().await];
        // Replace the route's endpoints with the test's backend.
        *routes.route(name, "/").unwrap().1.upstream.write() = Arc::new(Upstream {
            addresses,
            h2c,
            ..Upstream::default()
        });
    }
    let annotations = json!({"ingress.caravel.io/trusted-proxies": format!("127.0.0.{TRUSTED}")});
    let class = json!({"metadata": {"name": "caravel", "annotations": annotations}, "spec": {"controller": "caravel.io/ingress"}});
    let state = Arc::new(State {
        routes,
        gateways: crate::routing::gateway::Gateways::default(),
        shared_ports: Default::default(),
        has_ingresses: true,
        settings: Settings::of(&from_value(class).unwrap()).0,
    });
    let current = Current::new(Some(state.clone()));
    _ = caravel_tls::provider().install_default();
    let mut server = Server::new(
        current,
        LoadedCertificates::default(),
        vec![Handle::current()],
        &backends,
    )
    .unwrap();
    server.clients = clients;
    let (server, (listener, address)) = (Arc::new(server), listen().await);
    let accepting = server.clone();
    spawn::connection(async move {
        accepting
            .accept(&listener, HTTP, std::future::pending())
            .await
    });
    (address, state, server)
}

async fn connect(client: u8, proxy: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, client], 0).into()).unwrap();
    caravel_host::net::connect_socket(socket, proxy)
        .await
        .unwrap()
}

/// Opens an HTTP/2 connection whose streams have this flow control `window`. With a window of 0,
/// the client never reads a response body.
async fn session(client: u8, proxy: SocketAddr, window: u32) -> SendRequest<String> {
    let mut builder = Builder::new(TokioExecutor::new());
    let stream = TokioIo::new(connect(client, proxy).await);
    let (sender, connection) = builder
        .initial_stream_window_size(window)
        .handshake(stream)
        .await
        .unwrap();
    spawn::connection(connection.map(drop));
    sender
}

async fn get(session: &mut SendRequest<String>, url: &str) -> hyper::Result<Response<Incoming>> {
    session
        .send_request(Request::get(url).body(String::new()).unwrap())
        .await
}

async fn assert_served(client: u8, proxy: SocketAddr, url: &str) {
    let mut session = session(client, proxy, OPEN_WINDOW).await;
    let body = get(&mut session, url).await.unwrap().into_body();
    assert_eq!(body.collect().await.unwrap().to_bytes(), "ok");
}

/// A client that holds all connections cannot open another. When a second client connects, the
/// first client's newest connection is closed to make room.
#[tokio::test]
async fn a_client_that_fills_the_connection_pool_is_rejected_and_cannot_lock_out_others() {
    let proxy = proxy(
        ClientLimits::new(3, PLENTY),
        BackendLimits::default(),
        false,
    )
    .await;
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut session = session(2, proxy, OPEN_WINDOW).await;
        get(&mut session, "http://a/").await.unwrap();
        held.push(session);
    }
    assert_eq!(connect(2, proxy).await.read(&mut [0]).await.unwrap(), 0);
    assert_served(3, proxy, "http://a/").await;
    assert!(get(&mut held[0], "http://a/").await.is_ok());
    assert!(get(&mut held[2], "http://a/").await.is_err());
}

/// A client that fills the memory with open streams does not block other clients.
#[tokio::test]
async fn a_client_that_fills_memory_with_open_streams_does_not_block_other_clients() {
    // Columns: the URL, whether the pod speaks HTTP/2, and the expected range for the number of
    // such streams that fit into 1 MiB.
    for (url, h2c, fit) in [
        ("http://a/silent", false, 25..40),
        ("http://a/", false, 20..32),
        ("http://a/endless", false, 3..8),
        ("http://a/endless", true, 2..6),
    ] {
        let proxy = proxy(
            ClientLimits::new(10, 1 << 20),
            BackendLimits::default(),
            h2c,
        )
        .await;
        let (mut greedy, mut unread) = (session(2, proxy, CLOSED_WINDOW).await, Vec::new());
        while unread.len() < fit.end
            && let Ok(response) = get(&mut greedy, url).await
            && response.status() == 200
        {
            unread.push(response);
        }
        assert!(fit.contains(&unread.len()), "{url}: {}", unread.len());
        assert_served(3, proxy, "http://a/").await;
    }
}

#[tokio::test]
async fn behind_a_trusted_proxy_one_namespace_cannot_use_up_the_memory_of_another() {
    let proxy = proxy(
        ClientLimits::new(10, 1 << 20),
        BackendLimits::default(),
        false,
    )
    .await;
    let (mut session, mut open) = (session(TRUSTED, proxy, CLOSED_WINDOW).await, Vec::new());
    let refusal = loop {
        match get(&mut session, "http://a/silent").await.unwrap() {
            response if response.status() == 200 => open.push(response),
            response => break response.status(),
        }
    };
    assert_eq!(refusal, 503);
    assert_served(TRUSTED, proxy, "http://b/").await;
}

/// If a backend hangs, the proxy refuses only the requests to that backend's namespace.
#[tokio::test]
async fn a_hung_backend_causes_rejections_only_for_its_own_namespace() {
    // Columns: whether the pod speaks HTTP/2, and how many requests fit. With HTTP/2, the
    // connection itself costs as much as one request.
    for (h2c, fit) in [(false, 8), (true, 7)] {
        let proxy = proxy(
            ClientLimits::default(),
            BackendLimits::new(8 * BACKEND_COST),
            h2c,
        )
        .await;
        let (mut session, mut open) = (session(2, proxy, OPEN_WINDOW).await, Vec::new());
        for _ in 0..10 {
            open.push(get(&mut session, "http://a/silent").await.unwrap());
        }
        let statuses = Vec::from_iter(open.iter().map(|response| response.status().as_u16()));
        assert_eq!(statuses, [vec![200; fit], vec![503; 10 - fit]].concat());
        assert_served(2, proxy, "http://b/").await;
        // The newest connection was closed to make room. Its response must not look complete.
        assert!(
            open.swap_remove(fit - 1)
                .into_body()
                .collect()
                .await
                .is_err()
        );
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let poll = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll)
        .await
        .expect(what);
}

#[tokio::test]
async fn a_pod_is_busy_until_its_response_ends() {
    let (proxy, _, server) = start(ClientLimits::default(), BackendLimits::default(), false).await;
    let mut session = session(2, proxy, OPEN_WINDOW).await;
    let response = get(&mut session, "http://a/silent").await.unwrap();
    until("busy", || busy_pods(&server.open_requests).len() == 1).await;
    assert_eq!(response.status(), 200);
    drop(response);
    until("idle", || busy_pods(&server.open_requests).is_empty()).await;
}

#[tokio::test]
async fn refused_held_and_abandoned_requests_count_as_load() {
    let (proxy, state, server) =
        start(ClientLimits::default(), BackendLimits::default(), false).await;
    let target = state.routes.route("a", "/").unwrap().1;
    let traffic = || target.counter.read(&caravel_api::ObjectName::default(), "");
    let mut session = session(2, proxy, OPEN_WINDOW).await;
    // A Service without pods. The refused request counts as one second in flight.
    *target.upstream.write() = Arc::default();
    assert_eq!(get(&mut session, "http://a/").await.unwrap().status(), 503);
    assert_eq!(
        (traffic().received, traffic().in_flight_seconds as u32),
        (1, 1)
    );

    // A Service that is scaled to zero. Its requests are held until it has a pod.
    let asleep = Upstream {
        scales_to_zero: true,
        ..Upstream::default()
    };
    // The arguments are whether the Service scales to zero, and the addresses of its pods.
    asleep.load.set_pods(true, &[]);
    *target.upstream.write() = Arc::new(asleep);
    tokio::select! {
        response = get(&mut session, "http://a/") => panic!("not held: {response:?}"),
        () = until("counted while held", || traffic().received == 2) => {}
    }
    // `requests` counts responses by status class, from 1xx to 5xx. The abandoned request is a 4xx.
    until("counted as abandoned", || {
        traffic().requests == [0, 0, 0, 1, 1]
    })
    .await;
    assert_eq!(server.loads().newly_active_ports.lock().len(), 1);
}
