//! Seeded property tests, on paused time, of the timeouts that `docs/reference/ingress.md`
//! documents. `Peers` is a client and a pod with the Ingress proxy between them. The client and the
//! pod each speak HTTP/1.1 or HTTP/2.
//!
//! Each seed gives one `Case`, with random protocols and a random `timeout` on its Ingress.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;

use super::peers::{Call, Peers, Protocols, Sender, streamed};
use super::*;

const SEEDS: u64 = 24;
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The proxy checks a connection this often, so it may notice a timeout this much later.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

struct Case {
    random: StdRng,
    timeout: Duration,
    peers: Peers,
    name: String,
}

/// A request and its response, whose bodies are both open.
struct TwoWay {
    /// The client writes the request's body to `upload`, and the pod reads it from `uploaded`.
    upload: Sender,
    uploaded: Incoming,
    /// The pod writes the response's body to `download`, and the client reads it from `downloaded`.
    download: Sender,
    downloaded: Incoming,
    /// Freezes the client's connection for the duration that is sent.
    pause: tokio::sync::mpsc::Sender<Duration>,
}

impl Case {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let seconds = *[5, 60, 200, 1000].choose(&mut random).unwrap();
        let protocols = Protocols::choose_randomly(&mut random);
        let annotations = json!({"ingress.caravel.io/timeout-seconds": seconds.to_string()});
        Self {
            random,
            timeout: Duration::from_secs(seconds),
            peers: Peers::new(protocols, &annotations),
            name: format!("seed {seed}, {seconds} s, {protocols:?}"),
        }
    }

    /// Waits for more than half of the timeout, so that two such waits exceed it.
    async fn wait(&mut self) {
        let time = self.timeout.mul_f64(self.random.random_range(0.55..0.99));
        sleep(time).await;
    }

    /// Sends a request to the pod, which sends the response's head after a wait.
    async fn two_way(&mut self) -> TwoWay {
        let call = self.peers.call(Request::builder()).await;
        let (download, body) = streamed();
        self.wait().await;
        assert!(
            call.reply.send(Response::new(body)).is_ok(),
            "{}",
            self.name
        );
        TwoWay {
            upload: call.upload,
            uploaded: call.request.into_body(),
            download,
            downloaded: call.response.await.unwrap().unwrap().into_body(),
            pause: call.pause,
        }
    }

    /// Sends one frame, and asserts that it arrives at the other end.
    async fn pass(&self, sender: &Sender, receiver: &mut Incoming) {
        _ = sender.send(Frame::data("x".into())).await;
        let frame = receiver.frame().await;
        assert!(matches!(frame, Some(Ok(_))), "{}: {frame:?}", self.name);
    }

    #[track_caller]
    fn assert_took(&self, start: Instant, expected: Duration, slack: Duration) {
        let took = start.elapsed();
        let is_right = (expected..=expected + slack).contains(&took);
        assert!(is_right, "{}: {took:?}, not {expected:?}", self.name);
    }
}

/// Each case has a runtime of its own, so that no timer of an earlier one slows it down.
fn each_case(seeds: u64, property: impl AsyncFn(Case)) {
    for seed in 0..seeds {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let case = Case::new(seed);
            let name = case.name.clone();
            timeout(1000 * MINUTE, property(case)).await.expect(&name);
        });
    }
}

#[test]
fn a_stream_is_idle_only_when_both_directions_are() {
    each_case(SEEDS, async |mut case| {
        let mut stream = case.two_way().await;
        // Send frames in one direction at a time, often for longer than the timeout. The silent
        // direction must not make the stream time out.
        for _ in 0..4 {
            let is_upload = case.random.random();
            for _ in 0..case.random.random_range(1..6) {
                case.wait().await;
                if is_upload {
                    case.pass(&stream.upload, &mut stream.uploaded).await;
                } else {
                    case.pass(&stream.download, &mut stream.downloaded).await;
                }
            }
        }
        // Now both directions are silent, so both must end after the timeout.
        let start = Instant::now();
        let end = stream.downloaded.frame().await;
        assert!(matches!(end, Some(Err(_))), "{}: {end:?}", case.name);
        let end = stream.uploaded.frame().await;
        assert!(!matches!(end, Some(Ok(_))), "{}: {end:?}", case.name);
        case.assert_took(start, case.timeout, SECOND);
    });
}

#[test]
fn a_timeout_before_the_response_gives_408_for_a_silent_client_and_504_for_a_silent_pod() {
    each_case(SEEDS, async |mut case| {
        let mut call: Call = case.peers.call(Request::builder()).await;
        for _ in 0..case.random.random_range(0..4) {
            case.wait().await;
            case.pass(&call.upload, call.request.body_mut()).await;
        }
        // Dropping the sender ends the request's body. If the body is unfinished, the timeout is
        // the client's fault, and otherwise the pod's.
        let unfinished = case.random.random::<bool>().then_some(call.upload);
        let start = Instant::now();
        let status = call.response.await.unwrap().unwrap().status();
        let expected = if unfinished.is_some() { 408 } else { 504 };
        assert_eq!(status, expected, "{}", case.name);
        case.assert_took(start, case.timeout, SECOND);
    });
}

#[test]
fn a_client_may_read_nothing_for_a_minute_more_than_the_timeout() {
    each_case(SEEDS, async |mut case| {
        let mut stream = case.two_way().await;
        let (limit, download) = (case.timeout + MINUTE, stream.download.clone());
        // The pod sends as fast as it can, so the buffers fill whenever the client stops reading.
        spawn::connection(async move {
            let data = Bytes::from_static(&[0; 16 << 10]);
            while download.send(Frame::data(data.clone())).await.is_ok() {}
        });
        // The client survives two pauses just below the limit, which shows that they do not add up.
        for _ in 0..2 {
            stream.pause.send(limit - SECOND).await.unwrap();
            sleep(limit - SECOND).await;
            // Read 1.5 MiB, which is more than all buffers and flow-control windows hold.
            let mut left: usize = 1536 * 1024;
            while left > 0 {
                let frame = stream.downloaded.frame().await.expect(&case.name);
                left = left.saturating_sub(frame.expect(&case.name).into_data().unwrap().len());
            }
        }
        // The client now stops reading for good, so the proxy must abort the pod's response.
        let start = Instant::now();
        stream.download.closed().await;
        case.assert_took(start, limit, CHECK_INTERVAL);
    });
}

#[test]
fn a_ping_detects_a_frozen_client_before_its_buffers_are_full() {
    let protocols = Protocols {
        is_http2_client: true,
        is_http2_pod: true,
    };
    each_case(4, async |mut case| {
        let annotations =
            json!({"ingress.caravel.io/timeout-seconds": case.timeout.as_secs().to_string()});
        case.peers = Peers::new(protocols, &annotations);
        let stream = case.two_way().await;
        // The client freezes. The pod sends too little to fill any buffer, so only an unanswered
        // ping can end the stream.
        stream.pause.send(1000 * MINUTE).await.unwrap();
        let start = Instant::now();
        while stream.download.send(Frame::data("x".into())).await.is_ok() {
            sleep(2 * SECOND).await;
        }
        // The slack covers the wait for the next ping, which the proxy sends every 75 s.
        case.assert_took(start, case.timeout.max(MINUTE) + MINUTE, 80 * SECOND);
    });
}

#[test]
fn an_idle_connection_closes_after_75_s_or_after_10_s_if_it_has_sent_no_request() {
    each_case(SEEDS, async |mut case| {
        case.peers = Peers::new(
            Protocols {
                is_http2_client: false,
                is_http2_pod: false,
            },
            &json!({}),
        );
        // `expected` is how long the connection may be idle: 10 s at first, and 75 s after a
        // request.
        let (mut client, mut expected) = (case.peers.connect(), 10 * SECOND);
        // Send up to two requests, each before that time has passed.
        for _ in 0..case.random.random_range(0..3) {
            sleep((expected - SECOND).mul_f64(case.random.random())).await;
            let request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
            client.write_all(request).await.unwrap();
            let mut pod = case.peers.accept().await;
            // Each informational response resets the timeout.
            for status in [
                "102 Processing",
                "102 Processing",
                "204 None\r\nConnection: close",
            ] {
                sleep((MINUTE - SECOND).mul_f64(case.random.random())).await;
                let head = format!("HTTP/1.1 {status}\r\n\r\n");
                pod.write_all(head.as_bytes()).await.unwrap();
                let mut received = [0; 1024];
                assert_ne!(client.read(&mut received).await.unwrap(), 0);
                // Compare the version and the status, such as `HTTP/1.1 102`.
                assert_eq!(received[..12], head.as_bytes()[..12], "{}", case.name);
            }
            expected = 75 * SECOND;
        }
        // An incomplete request head must not extend the time.
        if case.random.random() {
            client.write_all(b"GET / HT").await.unwrap();
        }
        let start = Instant::now();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        case.assert_took(start, expected, CHECK_INTERVAL);
    });
}
