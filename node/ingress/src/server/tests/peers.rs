//! A test fixture with a proxy between two *peers*, a client and a pod, both of which the test
//! controls. All connections are in memory, so that the tests can run on paused time.

use hyper::client::conn::http1;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::pool::in_memory;

/// Sends the frames of a body. The body ends when the sender is dropped.
pub(super) type Sender = mpsc::Sender<Frame<Bytes>>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Protocols {
    pub is_http2_client: bool,
    pub is_http2_pod: bool,
}

pub(super) struct Peers {
    protocols: Protocols,
    server: Arc<Server>,
    /// Receives the pod's end of each connection that the proxy opens to the pod.
    pod: mpsc::Receiver<DuplexStream>,
}

/// A request that has reached the pod.
pub(super) struct Call {
    /// Sends the client's request body.
    pub upload: Sender,
    /// The request as the pod receives it.
    pub request: Request<Incoming>,
    /// Sends the pod's response.
    pub reply: oneshot::Sender<Response<Body>>,
    /// The response as the client receives it.
    pub response: oneshot::Receiver<hyper::Result<Response<Incoming>>>,
    /// Stops the client's connection for some time, like a process that is paused.
    pub pause: mpsc::Sender<Duration>,
}

impl Protocols {
    pub fn choose_randomly(random: &mut StdRng) -> Self {
        Self {
            is_http2_client: random.random(),
            is_http2_pod: random.random(),
        }
    }
}

/// Returns a body, and the sender of its frames.
pub(super) fn streamed() -> (Sender, Body) {
    let (sender, mut frames) = mpsc::channel::<Frame<Bytes>>(1);
    let frames = futures::stream::poll_fn(move |context| frames.poll_recv(context));
    (sender, StreamBody::new(frames.map(Ok)).boxed_unsync())
}

/// The proxy's routing state with one Ingress for the host `a`. Its backend pod is at `address`,
/// and speaks cleartext HTTP/2 if `h2c` is set.
pub(super) fn state(annotations: &Value, address: SocketAddr, h2c: bool) -> Arc<State> {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let spec =
        json!({"ingressClassName": "caravel", "defaultBackend": backend, "rules": [{"host": "a"}]});
    let ingress = json!({"metadata": {"namespace": "a", "annotations": annotations}, "spec": spec});
    let rules = Rules::of(&from_value(ingress).unwrap()).unwrap();
    let mut state = State {
        has_ingresses: true,
        ..State::default()
    };
    let (name, services) = (rules.name.clone(), ServiceIndex::default());
    (state.routes).set(&name, Some(rules), &mut Upstreams::default(), &services);
    // There are no Services or EndpointSlices, so set the route's endpoints directly.
    *state.routes.route("a", "/").unwrap().1.upstream.write() = Arc::new(Upstream {
        addresses: vec![address],
        h2c,
        ..Upstream::default()
    });
    Arc::new(state)
}

pub(super) fn server(state: Arc<State>) -> Arc<Server> {
    _ = caravel_tls::provider().install_default();
    let (current, runtimes) = (Current::new(Some(state)), vec![Handle::current()]);
    Arc::new(
        Server::new(
            current,
            LoadedCertificates::default(),
            runtimes,
            &BackendLimits::default(),
        )
        .unwrap(),
    )
}

impl Peers {
    pub fn new(protocols: Protocols, annotations: &Value) -> Self {
        let state = state(
            annotations,
            in_memory::ADDRESS.into(),
            protocols.is_http2_pod,
        );
        Self {
            protocols,
            server: server(state),
            pod: in_memory::listen(),
        }
    }

    /// Opens a connection to the proxy, and returns the client's end.
    pub fn connect(&self) -> DuplexStream {
        let client = Client {
            ip: [192, 0, 2, 1].into(),
            is_tls: false,
            is_forwarded: false,
            port: HTTP,
        };
        let server = &self.server;
        // The account is this connection's share of the proxy's limits.
        let account = server.clients.admit(client.ip).unwrap();
        let (shared, worker) = (server.shared.clone(), server.workers[0].clone());
        let connection = Connection::new(
            client,
            HTTP,
            shared,
            worker,
            account.clone(),
            server.open.token(),
        );
        let (near, far) = duplex(64 << 10);
        spawn::serving(account, requests::serve(Box::new(far), connection.into()));
        near
    }

    /// The proxy's next connection to the pod.
    pub async fn accept(&mut self) -> DuplexStream {
        self.pod.recv().await.unwrap()
    }

    /// Sends a request with a streamed body on a new connection.
    pub async fn call(&mut self, head: http::request::Builder) -> Call {
        // First act as the client, and send the request head to the proxy.
        let (upload, body) = streamed();
        let (stream, pause) = pausable(self.connect());
        let (head, stream) = (head.method("POST"), TokioIo::new(stream));
        let sent = if self.protocols.is_http2_client {
            let (mut sender, connection) = Builder::new(TokioExecutor::new())
                .initial_stream_window_size(64_u32 << 10)
                .handshake(stream)
                .await
                .unwrap();
            spawn::connection(connection.map(drop));
            sender
                .send_request(head.uri("http://a/").body(body).unwrap())
                .boxed()
        } else {
            let (mut sender, connection) = http1::handshake(stream).await.unwrap();
            spawn::connection(connection.map(drop));
            sender
                .send_request(head.header("host", "a").body(body).unwrap())
                .boxed()
        };
        let (responded, response) = oneshot::channel();
        spawn::connection(sent.map(|response| _ = responded.send(response)));

        // Then act as the pod. Its handler passes the request to the test, and responds with
        // whatever the test sends to `reply`.
        let (arrived, mut arrivals) = mpsc::channel(1);
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (reply, response) = oneshot::channel::<Response<Body>>();
            _ = arrived.try_send((request, reply));
            response
        });
        let stream = TokioIo::new(self.accept().await);
        spawn::connection(async move {
            let http = auto::Builder::new(TokioExecutor::new());
            _ = http.serve_connection(stream, service).await;
        });
        let (request, reply) = arrivals.recv().await.unwrap();
        Call {
            upload,
            request,
            reply,
            response,
            pause,
        }
    }
}

/// Puts a relay in front of `stream`. Returns the new end, and a sender that stops the relay for
/// each duration that it sends.
fn pausable(mut stream: DuplexStream) -> (DuplexStream, mpsc::Sender<Duration>) {
    let (near, mut far) = duplex(16 << 10);
    let (pause, mut pauses) = mpsc::channel::<Duration>(1);
    spawn::connection(async move {
        let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut stream, &mut far));
        loop {
            tokio::select! {
                biased;
                Some(time) = pauses.recv() => sleep(time).await,
                _ = &mut copy => return,
            }
        }
    });
    (near, pause)
}
