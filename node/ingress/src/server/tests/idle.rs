//! Tests that an idle HTTP/1 connection releases its buffers, and that releasing them loses no
//! data.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::AsyncWriteExt as _;

use super::messages::{proxy_with_scripted_pod, read_until, send};
use super::peers::{Peers, Protocols};
use super::*;
use crate::allocations::ALLOCATED;

#[tokio::test]
async fn an_idle_connection_holds_no_buffers() {
    const COUNT: usize = 200;
    // Start a proxy whose host `b` responds with `ok`.
    let (proxy, _) = proxy_with_scripted_pod(&[]).await;
    let (mut clients, mut before) = (Vec::with_capacity(COUNT + 1), None);
    for _ in 0..=COUNT {
        let mut client = connect(2, proxy).await;
        send(&mut client, "GET / HTTP/1.1\r\nHost: b\r\n\r\n").await;
        read_until(&mut client, "\r\n\r\nok").await;
        clients.push(client.into_std().unwrap());
        // Count the bytes in use from after the first connection, to exclude one-time allocations.
        before.get_or_insert(ALLOCATED.get());
    }
    let each = (ALLOCATED.get() - before.unwrap()).unsigned_abs() / COUNT;
    assert!(each < 3500, "{each} bytes");
}

#[tokio::test(start_paused = true)]
async fn each_request_gets_one_response_no_matter_where_the_client_pauses() {
    // No route has the host `none`, so each request gets a 404. A body would get a 400 if it were
    // mistaken for a request.
    let requests = [
        "GET / HTTP/1.1\r\nHost: none\r\n\r\n",
        "HEAD / HTTP/1.1\r\nHost: none\r\n\r\n",
        "PUT / HTTP/1.1\r\nHost: none\r\nContent-Length: 6\r\n\r\n<>\r\n\r\n",
        "PUT / HTTP/1.1\r\nHost: none\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n<>\r\n0\r\n\r\n",
    ];
    let last = "GET / HTTP/1.1\r\nHost: none\r\nConnection: close\r\n\r\n";
    let protocols = Protocols {
        is_http2_client: false,
        is_http2_pod: false,
    };
    let peers = Peers::new(protocols, &json!({}));
    for seed in 0..50 {
        let random = &mut StdRng::seed_from_u64(seed);
        let count = random.random_range(0..40);
        let text = String::from_iter((0..count).map(|_| *requests.choose(random).unwrap()));
        // `last` closes the connection, so the request after it must not be answered.
        let text = [requests[0], &text, last, requests[0]].concat();
        let (mut client, mut rest) = (peers.connect(), text.as_bytes());
        while !rest.is_empty() {
            let (piece, later) = rest.split_at(random.random_range(30..700).min(rest.len()));
            _ = client.write_all(piece).await;
            sleep(Duration::from_secs(random.random_range(0..4))).await;
            rest = later;
        }
        let mut responses = String::new();
        client.read_to_string(&mut responses).await.unwrap();
        let counts = ["HTTP/1.1 ", "HTTP/1.1 404 "].map(|start| responses.matches(start).count());
        assert_eq!(counts, [count + 2; 2], "seed {seed}");
    }
}
