//! Fetches from loopback servers that send valid and invalid responses.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

/// Fetches from a server that sends these bytes, repeatedly if `endless`, and then closes.
async fn fetch_from(response: &str, endless: bool) -> Result<Fetched, FetchError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let target = Target {
        scheme: Scheme::Http,
        ip: address.ip(),
        port: address.port(),
        path: "/metrics".into(),
    };
    let serve = async {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let length = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            let response = response.replace("<path>", request.split(' ').nth(1).unwrap());
            while stream.write_all(response.as_bytes()).await.is_ok() && endless {}
        }
    };
    tokio::select! {
        result = fetch(&target) => result,
        () = serve => unreachable!(),
    }
}

#[tokio::test]
async fn responses_are_read_or_rejected() {
    let fetched = fetch_from(
        "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 4\r\n\r\na 1\n",
        false,
    )
    .await
    .unwrap();
    assert_eq!(
        (
            fetched.content_type.as_deref(),
            &fetched.body[..],
            fetched.is_complete
        ),
        (Some("text/plain"), &b"a 1\n"[..], true)
    );
    let fetched = fetch_from("HTTP/1.0 200 OK\r\n\r\na 1", false)
        .await
        .unwrap();
    assert!(!fetched.is_complete);
    for (response, endless, expected) in [
        (
            "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
            false,
            "server returned HTTP status 404 Not Found",
        ),
        (
            "HTTP/1.1 302 Found\r\nlocation: http://192.0.2.1/metrics\r\n\r\n",
            false,
            "a redirect to \"http://192.0.2.1/metrics\" is not followed",
        ),
        (
            "HTTP/1.1 302 Found\r\nlocation: //192.0.2.1/\r\n\r\n",
            false,
            "a redirect to \"//192.0.2.1/\" is not followed",
        ),
        (
            "HTTP/1.1 302 Found\r\nlocation: <path>/\r\n\r\n",
            false,
            "more than 3 redirects",
        ),
        (
            "HTTP/1.1 200 OK\r\ncontent-encoding: gzip\r\ncontent-length: 1\r\n\r\nx",
            false,
            "the response has the Content-Encoding gzip, which was not requested",
        ),
        (
            "HTTP/1.1 200 OK\r\n\r\n aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
            true,
            "more than 4 MiB",
        ),
    ] {
        let error = fetch_from(response, endless).await.map(|_| ()).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn one_byte_a_second_times_out() {
    let (client, mut server) = tokio::io::duplex(4096);
    let target = Target {
        scheme: Scheme::Http,
        ip: "127.0.0.1".parse().unwrap(),
        port: 1,
        path: "/".into(),
    };
    let slow = async {
        server.read_exact(&mut [0; 16]).await.unwrap();
        server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        while server.write_all(b"a").await.is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let request = tokio::time::timeout(TIMEOUT, exchange(client, &target, "/"));
    tokio::select! {
        outcome = request => assert!(outcome.is_err()),
        () = slow => unreachable!(),
    }
}
