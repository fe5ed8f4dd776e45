//! Tests scrape requests against loopback servers that send valid and invalid responses.
//!
//! `Monitored` holds the settings of a ServiceMonitor's or PodMonitor's endpoint.

use std::cell::RefCell;

use caravel_scrape::wire::{Credentials, TokenRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const OK_RESPONSE: &str =
    "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 4\r\n\r\na 1\n";

struct Server {
    listener: TcpListener,
    target: Target,
}

impl Server {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let target = Target {
            scheme: Scheme::Http,
            ip: address.ip(),
            port: address.port(),
            path: "/metrics".into(),
        };
        Self { listener, target }
    }

    /// Scrapes this server, which answers each request with the text that `respond` returns. A
    /// response that ends in `...` is continued with endless data.
    async fn fetch(
        &self,
        monitored: &Monitored,
        token: &TokenCache,
        respond: impl Fn(&str) -> String,
    ) -> Result<Response, FetchError> {
        let serve = async {
            loop {
                let (mut stream, _) = self.listener.accept().await.unwrap();
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap();
                let response = respond(&String::from_utf8_lossy(&request[..length]));
                _ = stream.write_all(response.as_bytes()).await;
                let more = vec![b'a'; 1 << 16];
                while response.ends_with("...") && stream.write_all(&more).await.is_ok() {}
            }
        };
        tokio::select! {
            result = fetch(&self.target, monitored, token) => result,
            () = serve => unreachable!(),
        }
    }
}

async fn fetch_from(monitored: &Monitored, response: &str) -> Result<Response, FetchError> {
    let (server, token) = (Server::new().await, TokenCache::default());
    server.fetch(monitored, &token, |_| response.into()).await
}

#[tokio::test]
async fn responses_are_read_or_rejected() {
    let mut monitored = Monitored::default();
    let fetched = fetch_from(&monitored, OK_RESPONSE).await.unwrap();
    assert_eq!(fetched.content_type.as_deref(), Some("text/plain"));
    assert_eq!(&fetched.body[..], b"a 1\n");
    assert!(fetched.is_complete && !fetched.is_gzip);
    // Without a length or chunks, a client cannot tell whether the body is complete.
    let unframed = "HTTP/1.0 200 OK\r\ncontent-encoding: gzip\r\n\r\nx";
    let fetched = fetch_from(&monitored, unframed).await.unwrap();
    assert!(!fetched.is_complete && fetched.is_gzip);
    let moved = "HTTP/1.1 302 Found\r\nlocation: again\r\n\r\n";
    for (response, refuses_redirects, expected) in [
        (moved, false, "stopped after 10 redirects"),
        (moved, true, "server returned HTTP status 302 Found"),
        (
            "HTTP/1.1 302 Found\r\nlocation: //127.0.0.2/\r\n\r\n",
            false,
            "a redirect to \"//127.0.0.2/\" is not followed",
        ),
        ("HTTP/1.1 200 OK\r\n\r\n...", false, "more than 16 MiB"),
    ] {
        monitored.refuses_redirects = refuses_redirects;
        let error = fetch_from(&monitored, response).await.err().unwrap();
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn redirects_stay_at_the_pods_address() {
    let from = Target {
        scheme: Scheme::Http,
        ip: "10.0.0.9".parse().unwrap(),
        port: 8080,
        path: "/a/b?c".into(),
    };
    for (location, expected) in [
        ("d?e#f", Some("http://10.0.0.9:8080/a/d?e")),
        ("../d", Some("http://10.0.0.9:8080/d")),
        ("https://10.0.0.9/d", Some("https://10.0.0.9:443/d")),
        ("http://10.0.0.9@10.0.0.8/", None),
        ("//10.0.0.8:8080/", None),
        ("http://example.com/", None),
        ("ftp://10.0.0.9/", None),
    ] {
        let found = redirect(&from, location).map(|target| target.url());
        assert_eq!(found.as_deref(), expected, "{location}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_pod_times_out() {
    let server = Server::new().await;
    for (timeout_ms, expected) in [(0, "10s"), (20_000, "20s"), (u32::MAX, "30s")] {
        let monitored = Monitored {
            timeout_ms,
            ..Monitored::default()
        };
        let error = fetch(&server.target, &monitored, &TokenCache::default())
            .await
            .err();
        let expected = format!("no complete response within {expected}");
        assert_eq!(error.unwrap().to_string(), expected);
    }
}

#[tokio::test]
async fn a_token_is_cached_until_the_pod_rejects_it() {
    let (server, token) = (Server::new().await, TokenCache::default());
    let token_request = Some(TokenRequest {
        address: server.target.authority(),
        url: "http://login.shop.svc/token".into(),
        ..TokenRequest::default()
    });
    let monitored = Monitored {
        credentials: Some(Credentials {
            token_request,
            ..Credentials::default()
        }),
        ..Monitored::default()
    };
    let issued = RefCell::new(String::new());
    // Each row is one scrape. `valid_token` is the token that the server now issues and accepts.
    // `issued_so_far` concatenates the tokens that it has issued.
    for (valid_token, succeeds, issued_so_far) in [
        ("a", true, "a"),
        ("a", true, "a"),
        ("b", false, "a"),
        ("b", true, "ab"),
    ] {
        let respond = |request: &str| {
            if request.starts_with("POST /token ") {
                *issued.borrow_mut() += valid_token;
                format!(
                    "HTTP/1.0 200 OK\r\n\r\n{{\"access_token\": \"{valid_token}\", \"expires_in\": 600}}"
                )
            } else if request.contains(&format!("Authorization: Bearer {valid_token}\r\n")) {
                OK_RESPONSE.into()
            } else {
                "HTTP/1.0 401 Unauthorized\r\n\r\n".into()
            }
        };
        let fetched = server.fetch(&monitored, &token, respond).await;
        assert_eq!(
            (fetched.is_ok(), issued.borrow().as_str()),
            (succeeds, issued_so_far)
        );
    }
}
