//! Tests the pool of HTTP/2 connections against a server that has the API server's stream limit.

use std::convert::Infallible;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::Body;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::MAX_STREAMS_PER_CONNECTION;
use crate::connect::{Config, Credential, install_crypto, multiplexed_client};

const SERVER_STREAM_LIMIT: u32 = 250;

struct Fixture {
    client: kube::Client,
    connections: Arc<Mutex<JoinSet<()>>>,
    _listener: JoinSet<()>,
}

/// `/flood` sends data forever, `/watch` stays open and sends nothing, and other paths return `ok`.
async fn respond(
    request: Request<Incoming>,
) -> Result<Response<impl hyper::body::Body<Data = Bytes, Error = Infallible>>, Infallible> {
    let chunks = match request.uri().path() {
        "/flood" => stream::repeat(Bytes::from_static(&[0; 1 << 16])).boxed(),
        "/watch" => stream::pending().boxed(),
        _ => stream::iter([Bytes::from("ok")]).boxed(),
    };
    let frames = chunks.map(|chunk| Ok(Frame::data(chunk)));
    Ok(Response::new(StreamBody::new(frames)))
}

impl Fixture {
    async fn start() -> Self {
        install_crypto();
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let tls = caravel_tls::server()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("https://{}", listener.local_addr().unwrap());
        let connections = Arc::new(Mutex::new(JoinSet::new()));
        let accepted = connections.clone();
        let listening = crate::spawn::owned(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let stream = TokioIo::new(acceptor.accept(stream).await.unwrap());
                let serving = Builder::new(TokioExecutor::new())
                    .max_concurrent_streams(SERVER_STREAM_LIMIT)
                    .serve_connection(stream, hyper::service::service_fn(respond));
                let serving = async { drop(serving.await) };
                crate::spawn::spawn(&mut *accepted.lock().await, serving);
            }
        });
        let config = Config {
            servers: Vec::new(),
            ca: identity.cert.pem(),
            credential: Credential::Anonymous,
            namespace: None,
        };
        Self {
            client: multiplexed_client(&config, &server).unwrap(),
            connections,
            _listener: listening,
        }
    }

    /// Sends `count` requests at once, and returns their unread response bodies.
    async fn open(&self, path: &str, count: usize) -> Vec<Body> {
        let requests = (0..count).map(async |_| {
            let request = Request::get(path).body(Body::empty()).unwrap();
            self.client.send(request).await.unwrap().into_body()
        });
        futures::future::join_all(requests).await
    }

    async fn get(&self) -> Bytes {
        let body = self.open("/", 1).await.remove(0);
        body.collect_bytes().await.unwrap()
    }

    async fn connections(&self) -> usize {
        self.connections.lock().await.len()
    }
}

#[tokio::test]
async fn watches_share_a_connection_until_it_is_full() {
    let fixture = Fixture::start().await;
    let watches = fixture.open("/watch", MAX_STREAMS_PER_CONNECTION).await;
    assert_eq!(fixture.connections().await, 1);
    // These watches fill a second connection, so the GET needs a third.
    let more = fixture.open("/watch", MAX_STREAMS_PER_CONNECTION).await;
    assert_eq!(fixture.get().await, "ok");
    assert_eq!(fixture.connections().await, 3);

    drop((watches, more));
    let _again = fixture.open("/watch", 3 * MAX_STREAMS_PER_CONNECTION).await;
    assert_eq!(fixture.connections().await, 3);
}

#[tokio::test]
async fn readers_that_stall_do_not_block_the_connection() {
    let fixture = Fixture::start().await;
    let _stalled = fixture.open("/flood", 8).await;
    let mut reader = fixture.open("/flood", 1).await.remove(0);
    let mut read = 0;
    // Read several times a stream's flow control window, while the stalled bodies stay unread.
    while read < 4 * super::STREAM_WINDOW as usize {
        let frame = reader.frame().await.unwrap().unwrap();
        read += frame.into_data().unwrap().len();
    }
    assert_eq!(fixture.get().await, "ok");
    assert_eq!(fixture.connections().await, 1);
}

#[tokio::test]
async fn a_lost_connection_fails_its_watches_and_is_replaced() {
    let fixture = Fixture::start().await;
    let watch = fixture.open("/watch", 1).await.remove(0);
    fixture.connections.lock().await.shutdown().await;
    assert!(watch.collect_bytes().await.is_err());
    assert_eq!(fixture.get().await, "ok");
}
