//! Tests with clients that are slow, disconnect, or send too much. The server must refuse each of
//! them within a limit of time or memory, and keep serving others.
//!
//! The clock is paused, and jumps ahead whenever all tasks are idle. So the server's timeouts
//! expire at once. If the server lacks a timeout, the test's own timeout of an hour expires, and
//! the test fails instead of hanging.

use bytes::Bytes;
use caravel_apiserver::{ApiServer, Body, BoxError, full_body};
use caravel_auth::UserInfo;
use futures::{StreamExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::server as test_server;
use crate::support::served::{ListeningServer, served};

/// The test's own timeout, which is longer than any of the server's.
const TEST_TIMEOUT: Duration = Duration::from_secs(3600);

impl ListeningServer {
    /// Sends `bytes`, and reads until the server closes the connection. Returns the first line of
    /// the response, which is empty if there was none.
    async fn status_line(&self, bytes: &[u8]) -> String {
        let mut stream = self.connect().await;
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(bytes).await;
        let _ = stream.flush().await;
        let mut read = Vec::new();
        tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut read))
            .await
            .expect("the server closes the connection")
            .ok();
        let text = String::from_utf8_lossy(&read);
        text.lines().next().unwrap_or_default().to_owned()
    }

    async fn assert_still_serving(&self) {
        let bytes = b"GET /readyz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let line = self.status_line(bytes).await;
        // This server lacks the default RBAC roles, so an anonymous request gets 403.
        assert!(line.starts_with("HTTP/1.1 403"), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_clients_are_disconnected() {
    let served = served().await;
    // This client does not even start the TLS handshake.
    let mut silent = caravel_host::net::connect(served.address).await.unwrap();
    let mut read = Vec::new();
    let closed = tokio::time::timeout(TEST_TIMEOUT, silent.read_to_end(&mut read)).await;
    assert!(closed.is_ok(), "a handshake has a deadline");
    for (what, bytes) in [
        ("nothing after the handshake", ""),
        ("incomplete headers", "GET /version HTTP/1.1\r\nHost:"),
        ("half a preface of HTTP/2", "PRI * HTTP/2.0\r\n"),
        (
            "the preface of HTTP/2 only",
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        ),
        (
            "nothing after a response",
            "GET /version HTTP/1.1\r\nHost: x\r\n\r\n",
        ),
    ] {
        let line = served.status_line(bytes.as_bytes()).await;
        assert!(!line.contains(" 200 "), "{what}: {line}");
    }
    served.assert_still_serving().await;
}

#[tokio::test(start_paused = true)]
async fn oversized_or_malformed_headers_are_refused() {
    let served = served().await;
    let head = |headers: String| format!("GET /version HTTP/1.1\r\nHost: x\r\n{headers}\r\n");
    let many: String = (0..2_000).map(|at| format!("x-{at}: v\r\n")).collect();
    let large = format!("x: {}\r\n", "v".repeat(2 << 20));
    for (what, bytes, want) in [
        ("many headers", head(many), " 431 "),
        ("a large header", head(large), " 431 "),
        (
            "a long path",
            format!("GET /{} HTTP/1.1\r\nHost: x\r\n\r\n", "x".repeat(100_000)),
            " 414 ",
        ),
        ("no HTTP", "\0\0\0\0 nonsense\r\n\r\n".repeat(10), " 400 "),
    ] {
        let line = served.status_line(bytes.as_bytes()).await;
        // The client may still be sending when the server closes the connection, and can then miss
        // the response. So an empty line is accepted too.
        assert!(line.is_empty() || line.contains(want), "{what}: {line:?}");
    }
    served.assert_still_serving().await;
}

fn post(body: Body) -> Request<Body> {
    Request::post("/api/v1/namespaces")
        .header("content-type", "application/json")
        .extension(UserInfo::new("admin", &["system:masters"]))
        .body(body)
        .unwrap()
}

/// The behaviour of a body after its last piece.
#[derive(Clone, Copy)]
enum Then {
    Stalls,
    Ends,
}

/// A body of these pieces, where `Err` is a read error.
fn body_of(pieces: Vec<Result<&'static str, &'static str>>, then: Then) -> Body {
    let pieces = stream::iter(pieces).map(|piece| match piece {
        Ok(text) => Ok(Frame::data(Bytes::from_static(text.as_bytes()))),
        Err(why) => Err(BoxError::from(why)),
    });
    match then {
        Then::Stalls => StreamBody::new(pieces.chain(stream::pending())).boxed_unsync(),
        Then::Ends => StreamBody::new(pieces).boxed_unsync(),
    }
}

async fn status(api: &Arc<ApiServer>, request: Request<Body>) -> (u16, String) {
    let response = tokio::time::timeout(TEST_TIMEOUT, api.handle(request))
        .await
        .expect("the server responds");
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8_lossy(&body).into_owned())
}

const NAMESPACE: &str = r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"half"}}"#;

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_are_refused_and_create_nothing() {
    let api = test_server::server(test_server::authority(), None).await;
    for (what, body, want) in [
        ("never arrives", body_of(vec![], Then::Stalls), 408),
        (
            "stops halfway",
            body_of(vec![Ok(&NAMESPACE[..20])], Then::Stalls),
            408,
        ),
        (
            "has a complete object, but does not end",
            body_of(vec![Ok(NAMESPACE)], Then::Stalls),
            408,
        ),
        (
            "is cut off",
            body_of(vec![Ok(NAMESPACE), Err("reset")], Then::Ends),
            400,
        ),
    ] {
        let (got, text) = status(&api, post(body)).await;
        assert_eq!(got, want, "a body that {what}: {text}");
    }
    let get = Request::get("/api/v1/namespaces/half")
        .extension(UserInfo::new("admin", &["system:masters"]))
        .body(full_body(""))
        .unwrap();
    assert_eq!(status(&api, get).await.0, 404);
}

#[tokio::test(start_paused = true)]
async fn an_infinite_body_is_refused_without_being_read_to_the_end() {
    let api = test_server::server(test_server::authority(), None).await;
    // The body is an infinite stream of 64 KiB chunks, without a Content-Length. The server may
    // read and discard some data beyond its limit, but must then stop.
    let piece = Bytes::from(vec![b' '; 64 * 1024]);
    let chunks_read = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counter = chunks_read.clone();
    let flood = stream::repeat_with(move || {
        counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok::<_, BoxError>(Frame::data(piece.clone()))
    });
    let (got, text) = status(&api, post(StreamBody::new(flood).boxed_unsync())).await;
    assert_eq!(got, 413, "{text}");
    let read = chunks_read.load(std::sync::atomic::Ordering::Relaxed) * 64 * 1024;
    assert!(read < 40 << 20, "{read} bytes were read");
}

/// The clock is not paused in this test, so that no timeout of the server closes the connection
/// first.
#[tokio::test]
async fn a_connection_that_closes_during_a_body_creates_nothing() {
    let served = served().await;
    let key = caravel_api::Key::from("/registry/core/namespaces/half");
    // Both requests send a complete object, but the first announces one more byte. The second
    // request is complete, which shows that only the missing byte prevents the creation.
    for missing in [1, 0] {
        let admin = served.authority.issue_admin().unwrap();
        let mut stream = served.connect_as(Some(admin), b"http/1.1").await;
        let length = NAMESPACE.len() + missing;
        let head = "POST /api/v1/namespaces HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
        let request = format!(
            "{head}Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{NAMESPACE}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        if missing > 0 {
            stream.shutdown().await.unwrap();
        }
        let mut response = Vec::new();
        let closed = tokio::time::timeout(SOCKET_TIMEOUT, stream.read_to_end(&mut response)).await;
        assert!(closed.is_ok(), "the server closes the connection");
        let response = String::from_utf8_lossy(&response);
        let exists = served.api.store().snapshot().entry(&key).is_some();
        assert_eq!(exists, missing == 0, "{response}");
        assert_eq!(response.starts_with("HTTP/1.1 201"), exists, "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn deep_nesting_and_yaml_bombs_are_refused() {
    let api = test_server::server(test_server::authority(), None).await;
    let object = |member: &str| {
        format!(
            r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"name":"half"}},"x":{member}}}"#
        )
    };
    // For example, `deep("[", "]", 3)` is `[[[]]]`.
    let deep = |open: &str, close: &str, depth: usize| {
        format!("{}{}", open.repeat(depth), close.repeat(depth))
    };
    // Each line refers ten times to the previous line, so the last line expands to 10^9 items.
    let bomb: String = (1..=9).fold("a0: &a0 [x]\n".to_owned(), |text, at| {
        let before = format!("*a{}, ", at - 1).repeat(10);
        format!("{text}a{at}: &a{at} [{}]\n", before.trim_end_matches(", "))
    });
    let (json, yaml) = ("application/json", "application/yaml");
    let (patch, merge, strategic, apply) = (
        "application/json-patch+json",
        "application/merge-patch+json",
        "application/strategic-merge-patch+json",
        "application/apply-patch+yaml",
    );
    let created = status(&api, post(full_body(NAMESPACE))).await;
    assert_eq!(created.0, 201, "{}", created.1);
    let patched = "/api/v1/namespaces/half?fieldManager=me";
    // The bodies go to every parser that a request can reach. Each must refuse its body, instead of
    // overflowing the stack or exhausting the memory.
    for (method, kind, uri, body) in [
        (
            "POST",
            json,
            "/api/v1/namespaces",
            object(&deep("[", "]", 10_000)),
        ),
        (
            "POST",
            json,
            "/api/v1/namespaces",
            deep("{\"a\":", "}", 10_000),
        ),
        ("POST", json, "/api/v1/namespaces", "[".repeat(1 << 20)),
        (
            "POST",
            yaml,
            "/api/v1/namespaces",
            object(&deep("[", "]", 10_000)),
        ),
        ("POST", yaml, "/api/v1/namespaces", "- ".repeat(10_000)),
        ("POST", yaml, "/api/v1/namespaces", bomb.clone()),
        ("PATCH", json, patched, String::new()),
        (
            "PATCH",
            patch,
            patched,
            format!(
                r#"[{{"op":"add","path":"/x","value":{}}}]"#,
                deep("[", "]", 10_000)
            ),
        ),
        (
            "PATCH",
            merge,
            patched,
            deep("{\"a\":", "}", 10_000).replace(":}", ":1}"),
        ),
        (
            "PATCH",
            strategic,
            patched,
            deep("{\"a\":", "}", 10_000).replace(":}", ":1}"),
        ),
        ("PATCH", apply, patched, deep("{a: ", "}", 10_000)),
        ("PATCH", apply, patched, bomb),
        (
            "DELETE",
            json,
            "/api/v1/namespaces/half",
            deep("[", "]", 10_000),
        ),
        (
            "POST",
            json,
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            deep("[", "]", 10_000),
        ),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("content-type", kind)
            .extension(UserInfo::new("admin", &["system:masters"]))
            .body(full_body(body.clone()))
            .unwrap();
        let (got, text) = status(&api, request).await;
        let shown = body.chars().take(40).collect::<String>();
        assert!(
            got == 400 || got == 415,
            "{method} {kind} {shown}: {got} {}",
            text.chars().take(200).collect::<String>()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_size_of_labels_and_annotations_is_limited() {
    let api = test_server::server(test_server::authority(), None).await;
    let with = |count: usize, field: &str| {
        let all: serde_json::Map<_, _> = (0..count)
            .map(|at| (format!("k{at}"), serde_json::Value::from("v".repeat(60))))
            .collect();
        let mut object: serde_json::Value = serde_json::from_str(NAMESPACE).unwrap();
        object["metadata"][field] = all.into();
        object.to_string()
    };
    // Labels count only towards the limits of the whole object. Annotations may have 256 KiB.
    for (count, field, want) in [
        (20_000, "labels", 413),
        (20_000, "annotations", 422),
        (5_000, "annotations", 422),
        (3_000, "labels", 201),
    ] {
        let (got, text) = status(&api, post(full_body(with(count, field)))).await;
        let shown = text.chars().take(300).collect::<String>();
        assert_eq!(got, want, "{count} {field}: {shown}");
    }
}

const CONFIG_MAPS: &str = "/api/v1/namespaces/half/configmaps";
/// The timeout for reading data that is still in the kernel's socket buffers. That takes real time,
/// so the tests resume the clock first.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates (in round 0) or replaces a ConfigMap of half a megabyte, with different data in each
/// round.
async fn write_large_map(api: &Arc<ApiServer>, name: &str, round: usize) {
    let text = format!("{round:04}").repeat(125_000);
    let object = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}},"data":{{"k":"{text}"}}}}"#
    );
    let (method, path) = match round {
        0 => ("POST", CONFIG_MAPS.to_owned()),
        _ => ("PUT", format!("{CONFIG_MAPS}/{name}")),
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .extension(UserInfo::new("admin", &["system:masters"]))
        .body(full_body(object))
        .unwrap();
    let (got, text) = status(api, request).await;
    assert!(
        got < 300,
        "{got} {}",
        text.chars().take(200).collect::<String>()
    );
}

#[tokio::test(start_paused = true)]
async fn clients_that_stop_reading_hold_little_memory_and_are_disconnected() {
    let served = served().await;
    status(&served.api, post(full_body(NAMESPACE))).await;
    write_large_map(&served.api, "a", 0).await;
    write_large_map(&served.api, "b", 0).await;
    let mut stuck = Vec::new();
    // Keep replacing the two ConfigMaps. In every eighth round, another client starts a watch or a
    // list, and never reads the response.
    for round in 1..80 {
        if round % 8 == 0 {
            let query = ["?watch=1", "", "?watch=1&resourceVersion=0"][round / 8 % 3];
            let admin = served.authority.issue_admin().unwrap();
            let mut stream = served.connect_as(Some(admin), b"http/1.1").await;
            let request = format!("GET {CONFIG_MAPS}{query} HTTP/1.1\r\nHost: x\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            stuck.push(stream);
        }
        write_large_map(&served.api, ["a", "b"][round % 2], round).await;
    }
    // 40 MB of objects have been replaced by now. A stalled client may keep in memory only the few
    // old versions that were about to be sent to it.
    let superseded_mb = served.api.store().superseded() >> 20;
    assert!(
        superseded_mb < 20,
        "{superseded_mb} MB of old objects are kept for {} clients",
        stuck.len()
    );
    // After 90 seconds, the server must have closed every stalled connection.
    tokio::time::sleep(Duration::from_secs(90)).await;
    tokio::time::resume();
    for mut stream in stuck {
        let mut rest = Vec::new();
        let rest = stream.read_to_end(&mut rest);
        let ended = tokio::time::timeout(SOCKET_TIMEOUT, rest).await;
        assert!(ended.is_ok(), "the connection is closed");
    }
    served.assert_still_serving().await;
}

#[tokio::test(start_paused = true)]
async fn an_unread_http2_stream_is_reset_without_closing_its_connection() {
    let served = served().await;
    status(&served.api, post(full_body(NAMESPACE))).await;
    write_large_map(&served.api, "a", 0).await;
    let admin = served.authority.issue_admin().unwrap();
    let stream = served.connect_as(Some(admin), b"h2").await;
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(64 * 1024)
        .handshake(TokioIo::new(stream))
        .await
        .unwrap();
    caravel_host::spawn(connection);
    let mut get = async |path: &str| {
        let uri = format!("https://localhost{path}");
        let request = Request::get(uri).body(http_body_util::Empty::<Bytes>::new());
        sender.send_request(request.unwrap()).await.unwrap()
    };
    // The watch's first event is larger than the stream's window of 64 KiB, and is never read.
    // Other requests on the same connection must keep working while the server resets the watch.
    let stuck = get(&format!("{CONFIG_MAPS}?watch=1")).await;
    for _ in 0..90 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let response = get("/version").await;
        assert_eq!(response.status(), 200);
        response.into_body().collect().await.unwrap();
    }
    tokio::time::resume();
    let rest = tokio::time::timeout(SOCKET_TIMEOUT, stuck.into_body().collect());
    let rest = rest.await.expect("the stream was reset");
    assert!(rest.is_err(), "the stream must end with an error");
    assert_eq!(get("/version").await.status(), 200);
}
