//! Tests the exact bytes that reach a backend and a client. `tests/proxy` compares the proxy with
//! nginx for many more messages.

use tokio::io::AsyncWriteExt as _;

use super::*;

/// The last byte of the client's address, 127.0.0.2.
const CLIENT: u8 = 2;
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Starts a proxy whose host `a` routes to `others` and to the returned listener, on which the test
/// acts as the pod. The host `b` has an ordinary pod, which responds with `ok`.
pub(super) async fn proxy_with_scripted_pod(others: &[SocketAddr]) -> (SocketAddr, TcpListener) {
    let (proxy, state, _) = start(ClientLimits::default(), BackendLimits::default(), false).await;
    let (listener, address) = listen().await;
    let addresses = [others, &[address]].concat();
    *state.routes.route("a", "/").unwrap().1.upstream.write() = Arc::new(Upstream {
        addresses,
        ..Upstream::default()
    });
    (proxy, listener)
}

pub(super) async fn send(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

/// Reads up to and including `end`, and fails the test if `end` does not arrive.
pub(super) async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        match timeout(Duration::from_secs(60), stream.read_u8()).await {
            Ok(Ok(byte)) => text.push(byte.into()),
            _ => panic!("no {end:?} in {text:?}"),
        }
    }
    text
}

#[tokio::test]
async fn messages_are_forwarded_with_only_the_necessary_changes() {
    // Columns: a request, part of what the backend gets, the backend's response, and part of what
    // the client gets.
    #[rustfmt::skip] // a table
    let cases = [
        // Header names keep their case.
        ("GET / HTTP/1.1\r\nx-aMz: 1", "x-aMz: 1", "200 OK\r\nx-amz-meta: 1", "x-amz-meta: 1"),
        // Dot segments are resolved in the path, but not in the query.
        ("GET /a/./b/../%7Ec?/./ HTTP/1.1", "GET /a/%7Ec?/./ ", "204 None", "204 None"),
        // Upgrades are forwarded, except for one to h2c.
        ("GET / HTTP/1.1\r\nUpgrade: DERP", "Upgrade: DERP", "101 Go\r\nUpgrade: DERP\r\n\r\nraw", "\r\n\r\nraw"),
        ("GET / HTTP/1.1\r\nUpgrade: a, H2C", "GET", "101 Go\r\nUpgrade: h2c", "switched protocols without an upgrade request"),
        // An informational response is forwarded before the final one.
        ("GET / HTTP/1.1", "GET", "103 Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 204 None", "link: </a>\r\n\r\nHTTP/1.1 204"),
        // A repeated length is merged, and an encoding other than `chunked` is refused.
        ("GET / HTTP/1.1", "GET", "200 OK\r\nContent-Length: 2, 2\r\n\r\nok", "Content-Length: 2\r\n"),
        ("GET / HTTP/1.1", "GET", "200 OK\r\nTransfer-Encoding: gzip, chunked", "unknown Transfer-Encoding"),
        // The client gets the part of the body before the malformed chunk `zz`.
        ("GET / HTTP/1.1", "GET", "200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\nzz", "half"),
        ("GET / HTTP/1.1", "GET", "nonsense", "not valid HTTP"),
    ];
    for (request, forwarded, response, returned) in cases {
        let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
        let mut client = connect(CLIENT, proxy).await;
        send(&mut client, &format!("{request}\r\nHost: a\r\n\r\n")).await;
        let mut pod = listener.accept().await.unwrap().0;
        let head = read_until(&mut pod, "\r\n\r\n").await;
        assert!(head.contains(forwarded), "{head}");
        send(&mut pod, &format!("HTTP/1.1 {response}\r\n\r\n")).await;
        read_until(&mut client, returned).await;
    }
}

#[tokio::test]
async fn a_request_that_cannot_be_parsed_gets_a_400_with_the_reason() {
    let (proxy, _) = proxy_with_scripted_pod(&[]).await;
    // Columns: the number of valid requests that are sent first on the connection, and the invalid
    // request's target.
    for (earlier, target) in [(0, &b"/a`b"[..]), (1, b"/?a=\xe9"), (2, b"/?a=<")] {
        let mut client = connect(CLIENT, proxy).await;
        for _ in 0..earlier {
            send(&mut client, "GET / HTTP/1.1\r\nHost: b\r\n\r\n").await;
            read_until(&mut client, "\r\n\r\nok").await;
        }
        let request = [b"GET ", target, b" HTTP/1.1\r\nHost: b\r\n\r\n"].concat();
        client.write_all(&request).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (head, text) = response.split_once("\r\n\r\n").unwrap();
        assert!(
            head.starts_with("HTTP/1.1 400 ") && text.contains("percent-encoded"),
            "{response}"
        );
        assert!(head.contains(&format!("Content-Length: {}", text.len())));
    }
}

#[tokio::test]
async fn a_burst_of_cancelled_requests_closes_the_connection_only_if_it_is_a_flood() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const NO_FLAGS: u8 = 0;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    const CONTROL_STREAM: u32 = 0;
    const CANCEL: [u8; 4] = 8_u32.to_be_bytes();
    // Builds an HTTP/2 frame, which begins with the payload's length in three bytes.
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let start = [0, 0, payload.len() as u8, kind, flags];
        [&start[..], &stream.to_be_bytes(), payload].concat()
    };
    // In HPACK: GET, http, the path / and the authority b.
    let request = |stream| {
        frame(
            HEADERS,
            END_STREAM | END_HEADERS,
            stream,
            b"\x82\x86\x84\x01\x01b",
        )
    };
    let (proxy, _) = proxy_with_scripted_pod(&[]).await;
    // The proxy tolerates a burst of 256 cancelled requests (`MAX_CANCELLED`).
    for (cancelled, expected) in [(200, "ok"), (1000, "too_many_resets")] {
        let mut bytes = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
            &frame(SETTINGS, NO_FLAGS, CONTROL_STREAM, &[]),
        ]
        .concat();
        // The streams of a client have odd IDs.
        for stream in (0..cancelled).map(|number| 2 * number + 1) {
            bytes.extend(
                [
                    request(stream),
                    frame(RST_STREAM, NO_FLAGS, stream, &CANCEL),
                ]
                .concat(),
            );
        }
        bytes.extend(request(2 * cancelled + 1));
        let mut client = connect(CLIENT, proxy).await;
        client.write_all(&bytes).await.unwrap();
        read_until(&mut client, expected).await;
    }
}

#[tokio::test]
async fn a_grpc_call_loses_the_trailers_of_its_request_and_keeps_those_of_its_response() {
    let field = |name: &'static str| {
        let mut fields = http::HeaderMap::new();
        fields.insert(name, http::HeaderValue::from_static("0"));
        fields
    };
    let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
    let (mut sender, connection) = h2::client::handshake(connect(CLIENT, proxy).await)
        .await
        .unwrap();
    spawn::connection(connection.map(drop));
    let request = Request::post("http://a/").header("content-type", "application/grpc");
    let (response, mut upload) = sender
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    upload.send_data("x".into(), false).unwrap();
    upload.send_trailers(field("remote-user")).unwrap();

    let mut pod = h2::server::handshake(listener.accept().await.unwrap().0)
        .await
        .unwrap();
    let (request, mut reply) = pod.accept().await.unwrap().unwrap();
    spawn::connection(async move { _ = pod.accept().await });
    let mut received = request.into_body();
    assert_eq!(received.data().await.unwrap().unwrap(), "x");
    while received.data().await.transpose().unwrap().is_some() {}
    assert_eq!(received.trailers().await.unwrap(), None);

    let mut download = reply.send_response(Response::new(()), false).unwrap();
    download.send_trailers(field("grpc-status")).unwrap();
    let mut body = response.await.unwrap().into_body();
    assert_eq!(body.trailers().await.unwrap(), Some(field("grpc-status")));
}

#[tokio::test]
async fn a_client_that_uploads_before_reading_still_gets_the_error_response() {
    const SIZE: usize = 16 << 20;
    // The proxy itself responds with 404 and 400. The 413 comes from the pod.
    for (target, status) in [("http://none/", " 404 "), ("/..", " 400 "), ("/", " 413 ")] {
        let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
        spawn::connection(async move {
            let mut pod = listener.accept().await.unwrap().0;
            read_until(&mut pod, "\r\n\r\n").await;
            send(&mut pod, "HTTP/1.1 413 No\r\nContent-Length: 0\r\n\r\n").await;
        });
        let mut client = connect(CLIENT, proxy).await;
        send(
            &mut client,
            &format!("PUT {target} HTTP/1.1\r\nHost: a\r\nContent-Length: {SIZE}\r\n\r\n"),
        )
        .await;
        send(&mut client, &"x".repeat(SIZE)).await;
        assert!(
            read_until(&mut client, "\r\n").await.contains(status),
            "{target}"
        );
    }
}

#[tokio::test]
async fn a_failure_is_blamed_on_the_side_that_caused_it() {
    let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
    let mut client = connect(CLIENT, proxy).await;
    send(
        &mut client,
        "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    )
    .await;
    read_until(&mut client, "the request body is malformed").await;
    drop(listener);
    let mut client = connect(CLIENT, proxy).await;
    send(&mut client, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    read_until(&mut client, "connection refused").await;
}

#[tokio::test]
async fn requests_skip_a_pod_that_refuses_connections_and_share_a_connection_to_the_other_pod() {
    // A socket that is bound but does not listen refuses connections.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (proxy, listener) = proxy_with_scripted_pod(&[closed.local_addr().unwrap()]).await;
    spawn::connection(async move {
        let mut pod = listener.accept().await.unwrap().0;
        drop(listener);
        for response in [
            OK,
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        ]
        .repeat(10)
        {
            read_until(&mut pod, "\r\n\r\n").await;
            send(&mut pod, response).await;
        }
    });
    for _ in 0..20 {
        assert_served(CLIENT, proxy, "http://a/").await;
    }
}

#[tokio::test]
async fn a_stalled_download_resets_only_its_own_stream() {
    let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
    let window_bytes = 1 << 16;
    let mut session = session(CLIENT, proxy, window_bytes).await;
    // The client never reads `paused`. It keeps reading `ticks` on the same connection.
    let paused = get(&mut session, "http://b/endless").await.unwrap();
    let (ticks, mut pod) = tokio::join!(get(&mut session, "http://a/"), async {
        let mut pod = listener.accept().await.unwrap().0;
        read_until(&mut pod, "\r\n\r\n").await;
        send(&mut pod, "HTTP/1.1 200 OK\r\n\r\n").await;
        pod
    });
    let mut ticks = ticks.unwrap();
    // 450 s pass in all, which is well beyond the time that a client may leave data unread.
    for _ in 0..30 {
        send(&mut pod, "x").await;
        assert_eq!(
            ticks.frame().await.unwrap().unwrap().into_data().unwrap(),
            "x"
        );
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(15)).await;
        tokio::time::resume();
    }
    // The stalled stream fails with a reset, and not by reaching this size limit.
    let ended = http_body_util::Limited::new(paused.into_body(), 1 << 20)
        .collect()
        .await;
    assert!(ended.unwrap_err().is::<hyper::Error>());
}

#[tokio::test]
async fn a_large_upload_gets_a_wider_flow_control_window() {
    let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
    spawn::connection(async move {
        _ = tokio::io::copy(
            &mut listener.accept().await.unwrap().0,
            &mut tokio::io::sink(),
        )
        .await
    });
    let handshake = h2::client::Builder::new()
        .max_send_buffer_size(PLENTY)
        .handshake(connect(CLIENT, proxy).await);
    let (mut sender, connection) = handshake.await.unwrap();
    spawn::connection(connection.map(drop));
    let (_response, mut upload) = sender
        .send_request(Request::put("http://a/").body(()).unwrap(), false)
        .unwrap();
    upload
        .send_data(Bytes::from(vec![0; 1 << 20]), false)
        .unwrap();
    upload.reserve_capacity(8 << 20);
    // An ordinary stream has a window of only 256 KiB.
    until("a window of 2 MiB", || upload.capacity() >= 2 << 20).await;
}

#[tokio::test]
async fn a_stream_reset_by_the_backend_reaches_the_client_with_its_error_code() {
    let (proxy, listener) = proxy_with_scripted_pod(&[]).await;
    spawn::connection(async move {
        let mut pod = h2::server::handshake(listener.accept().await.unwrap().0)
            .await
            .unwrap();
        let (request, mut reply) = pod.accept().await.unwrap().unwrap();
        spawn::connection(async move { _ = pod.accept().await });
        let (mut stream, mut body) = (
            reply.send_response(Response::new(()), false).unwrap(),
            request.into_body(),
        );
        body.data().await;
        stream.send_reset(h2::Reason::ENHANCE_YOUR_CALM);
    });
    let (mut sender, connection) = h2::client::handshake(connect(CLIENT, proxy).await)
        .await
        .unwrap();
    spawn::connection(connection.map(drop));
    let request = Request::post("http://a/").header("content-type", "application/grpc");
    let (response, mut upload) = sender
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    let mut body = response.await.unwrap().into_body();
    upload.send_data("x".into(), false).unwrap();
    assert_eq!(
        body.data().await.unwrap().unwrap_err().reason(),
        Some(h2::Reason::ENHANCE_YOUR_CALM)
    );
}
