//! Tests the gatherer, which periodically scrapes every node's metrics, with healthy and faulty
//! nodes over real TLS on loopback. A *round* is one scrape of all nodes.
//!
//! `Progress::is_known` becomes true once every node has been scraped twice or has failed.
#![allow(clippy::disallowed_methods)]

use caravel_auth::{Authority, authority::DEFAULT_ISSUER, certificate, tls};
use caravel_gather::{Answer, EndpointHandler, Gatherer, Node, Progress, Unreadable};
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

const MAX_BYTES: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Respond,
    /// Closes the connection after each response, without a `Connection: close` header.
    CloseAfterResponse,
    /// Accepts connections and never responds.
    Hang,
    /// Sends more than the size limit.
    SendTooMuch,
    NotFound,
}

/// A handler that records the calls that it receives, by node name.
#[derive(Default)]
struct Recorder(Mutex<BTreeMap<String, Vec<&'static str>>>);

impl Recorder {
    fn record(&self, node: &str, what: &'static str) {
        self.0.lock().entry(node.into()).or_default().push(what);
    }
}

impl EndpointHandler for Recorder {
    fn path(&self) -> &str {
        "/page"
    }

    fn max_response_bytes(&self) -> usize {
        MAX_BYTES
    }

    fn consume_response(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        assert_eq!(answer.body, "hello", "{node}");
        assert!(answer.sent_at <= answer.received_at);
        self.record(node, "received");
        Ok(())
    }

    fn missed(&self, node: &str) {
        self.record(node, "missed");
    }

    fn forget(&self, node: &str) {
        self.record(node, "forgotten");
    }
}

/// Starts a fake node. Returns it, with a counter of the connections that it has accepted.
async fn start_node(
    name: &str,
    behaviour: Behaviour,
    authority: &Authority,
) -> (Node, Arc<AtomicUsize>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = authority.issue_server(&[], &[address.ip()]).unwrap();
    let serving = tls::server_config(&serving.cert_pem, &serving.key_pem).unwrap();
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = connections.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(serve(stream, TlsAcceptor::from(serving.clone()), behaviour));
        }
    });
    let node = Node {
        name: name.into(),
        host: address.ip().to_string(),
        port: address.port(),
    };
    (node, connections)
}

async fn serve(stream: TcpStream, acceptor: TlsAcceptor, behaviour: Behaviour) {
    if behaviour == Behaviour::Hang {
        return std::future::pending().await;
    }
    let mut stream = acceptor.accept(stream).await.unwrap();
    let mut request = Vec::new();
    while let Ok(read) = stream.read_buf(&mut request).await {
        if read == 0 {
            return;
        }
        if !request.ends_with(b"\r\n\r\n") {
            continue;
        }
        assert!(request.starts_with(b"GET /page HTTP/1.1\r\n"));
        request.clear();
        let (code, body) = match behaviour {
            Behaviour::NotFound => (404, "no".to_owned()),
            Behaviour::SendTooMuch => (200, "x".repeat(MAX_BYTES + 1)),
            _ => (200, "hello".to_owned()),
        };
        let text = format!(
            "HTTP/1.1 {code} x\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        if stream.write_all(text.as_bytes()).await.is_err()
            || behaviour == Behaviour::CloseAfterResponse
        {
            return;
        }
    }
}

fn client(authority: &Authority) -> Arc<rustls::ClientConfig> {
    let issued = authority.issue_kubelet_client().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(authority.cluster_ca().der().clone()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificate::parse_pem(&issued.cert_pem),
            PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
        );
    Arc::new(config.unwrap())
}

/// This test takes as long as the interval between two rounds.
#[tokio::test]
async fn a_faulty_node_does_not_delay_the_others() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let mut nodes = Vec::new();
    let mut connections = BTreeMap::new();
    for (name, behaviour) in [
        ("good", Behaviour::Respond),
        ("closing", Behaviour::CloseAfterResponse),
        ("dead", Behaviour::Hang),
        ("long", Behaviour::SendTooMuch),
        ("old", Behaviour::NotFound),
    ] {
        let (node, count) = start_node(name, behaviour, &authority).await;
        nodes.push(node);
        connections.insert(name, count);
    }
    let (recorder, progress) = (Arc::new(Recorder::default()), Arc::new(Progress::default()));
    let gatherer = Gatherer {
        handlers: vec![recorder.clone()],
        dialer: caravel_gather::Dialer::new(client(&authority)),
        progress: progress.clone(),
        extra_round: Arc::default(),
        listener: None,
    };
    assert!(!progress.is_known());
    let running = tokio::spawn(gatherer.run(move || nodes.clone()));
    let known = async {
        while !progress.is_known() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), known).await.unwrap();
    running.abort();
    assert!(running.await.unwrap_err().is_cancelled());
    let tasks_ended = async {
        while Arc::strong_count(&recorder) > 1 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(60), tasks_ended).await.unwrap();
    assert!(!progress.is_known());
    let recorder = recorder.0.lock();
    // `keeps_open` is whether all rounds must use the same connection.
    for (name, expected_call, keeps_open) in [
        ("good", "received", true),
        ("closing", "received", false),
        ("dead", "missed", false),
        ("long", "missed", false),
        ("old", "missed", true),
    ] {
        let (last, rounds) = recorder[name].split_last().unwrap();
        assert_eq!(*last, "forgotten", "{name}");
        assert!(
            rounds.iter().all(|what| *what == expected_call),
            "{name} {rounds:?}"
        );
        assert!(
            expected_call == "missed" || rounds.len() >= 2,
            "{name} {rounds:?}"
        );
        let opened = connections[name].load(Ordering::Relaxed);
        assert!(opened == 1 || !keeps_open, "{name}: {opened} connections");
    }
}

/// A handler that panics before any connection is opened.
struct Panics;

impl EndpointHandler for Panics {
    fn path(&self) -> &'static str {
        "/"
    }

    fn request_body(&self, _: &str) -> bytes::Bytes {
        panic!("injected")
    }

    fn max_response_bytes(&self) -> usize {
        0
    }

    fn consume_response(&self, _: &str, _: Answer) -> Result<(), Unreadable> {
        Ok(())
    }

    fn missed(&self, _: &str) {}

    fn forget(&self, _: &str) {}
}

#[tokio::test(start_paused = true)]
async fn progress_becomes_known_although_a_node_is_deleted_or_its_scrape_panics() {
    let authority = Authority::create("https://issuer.test").unwrap();
    // The node is either deleted after the first listing, or listed for ever.
    for times_listed in [1, usize::MAX] {
        let progress = Arc::<Progress>::default();
        let gatherer = Gatherer {
            handlers: vec![Arc::new(Panics)],
            dialer: caravel_gather::Dialer::new(client(&authority)),
            progress: progress.clone(),
            extra_round: Arc::default(),
            listener: None,
        };
        let node = Node {
            name: "n".to_owned(),
            host: String::new(),
            port: 0,
        };
        let mut lists = std::iter::repeat_n(vec![node], times_listed);
        let running = tokio::spawn(gatherer.run(move || lists.next().unwrap_or_default()));
        sleep(Duration::from_secs(10)).await;
        assert!(progress.is_known(), "{times_listed}");
        running.abort();
    }
}

#[tokio::test]
async fn nodes_are_forgotten_as_soon_as_the_gatherer_is_dropped() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let (node, _) = start_node("a", Behaviour::Hang, &authority).await;
    let recorder = Arc::new(Recorder::default());
    let gatherer = Gatherer {
        handlers: vec![recorder.clone()],
        dialer: caravel_gather::Dialer::new(client(&authority)),
        progress: Arc::default(),
        extra_round: Arc::default(),
        listener: None,
    };
    let running = gatherer.run(move || vec![node.clone()]);
    // The timeout polls the gatherer, and then drops it.
    timeout(Duration::ZERO, running).await.unwrap_err();
    assert_eq!(recorder.0.lock()["a"].last(), Some(&"forgotten"));
}
