//! Tests the node feed, which streams Services, EndpointSlices and Nodes from servers to nodes.
//!
//! A `Table` is all those objects at one revision, and a `Batch` takes a node to a later table. A
//! server's `Publisher` encodes each batch as a `Delivery`: `open` returns the first batch of a
//! stream, and `advance` returns the changes since the stream's `Cursor`. `trim` frees the old
//! tables that no stream needs or that exceed a limit. A `Follower` is the node's HTTP client.

use std::convert::Infallible;
use std::sync::mpsc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::publisher::{MAX_LAG_BYTES, MAX_VERSIONS};
use crate::{Batch, Cursor, Delivery, FeedError, Follower, Kind, Publisher, Table, frame};

fn put(table: &mut Table, kind: Kind, key: usize, value: &str) {
    table.revision += 1;
    let revision = table.revision;
    let json = format!("{kind:?} {key} {value}");
    table
        .section_mut(kind)
        .put(&format!("a/{key}"), revision, json.as_bytes());
}

fn random_text(random: &mut StdRng, words: usize) -> String {
    (0..words)
        .map(|_| random.random::<u64>().to_string())
        .collect()
}

fn table_with_services(count: usize) -> Table {
    let random = &mut StdRng::seed_from_u64(0);
    let mut table = Table::default();
    for key in 0..count {
        put(&mut table, Kind::Service, key, &random_text(random, 20));
    }
    table
}

fn publisher_of(table: &Table) -> Publisher {
    let mut publisher = Publisher::default();
    publisher.publish(table.clone());
    publisher
}

fn frames(delivery: &mut Delivery) -> Vec<Bytes> {
    std::iter::from_fn(|| delivery.next_bytes()).collect()
}

async fn receive(table: &Table, delivery: &mut Delivery) -> Result<Table, FeedError> {
    table.apply(&Batch::read(&mut &frames(delivery).concat()[..]).await?)
}

fn is_same(a: &Table, b: &Table) -> bool {
    let has_same = |kind| a.section(kind).iter().eq(b.section(kind).iter());
    a.revision == b.revision && Kind::ALL.into_iter().all(has_same)
}

#[tokio::test]
async fn nodes_that_lag_and_change_servers_get_the_current_table() {
    for seed in 0..10 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut store = table_with_services(100);
        let mut servers = [publisher_of(&store), publisher_of(&store)];
        // Each node has its table, the index of its server, and its position in the stream.
        let mut nodes: [(Table, usize, Option<Cursor>); 4] = Default::default();
        for step in 0..400 {
            let kind = Kind::ALL[random.random_range(0..3)];
            let key = random.random_range(0..6);
            let (table, server, cursor) = &mut nodes[random.random_range(0..4)];
            // In the order of the arms: the node's server restarts, the node reconnects to a random
            // server, an object is deleted, an object is written, or the node receives a batch.
            match random.random_range(0..30) {
                0 => servers[*server] = Publisher::default(),
                1..5 => (*server, *cursor) = (random.random_range(0..2), None),
                5..10 => {
                    store.revision += 1;
                    store.section_mut(kind).remove(&format!("a/{key}"));
                }
                10..22 => put(
                    &mut store,
                    kind,
                    key,
                    &"ab".repeat(random.random_range(0..3)),
                ),
                _ => {
                    let server = &mut servers[*server];
                    server.publish(store.clone());
                    let advanced = cursor.as_ref().and_then(|cursor| server.advance(cursor));
                    let mut delivery = advanced.unwrap_or_else(|| server.open(table.revision));
                    server.trim();
                    *table = receive(table, &mut delivery).await.unwrap();
                    *cursor = Some(delivery.cursor);
                    assert!(is_same(table, &store), "seed {seed}, step {step}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_restarted_server_sends_only_changes_and_encodes_its_snapshot_once() {
    let mut store = table_with_services(2000);
    let snapshot = publisher_of(&store).open(0).size;
    let node = receive(&Table::default(), &mut publisher_of(&store).open(0))
        .await
        .unwrap();
    store.section_mut(Kind::Service).remove("a/7");
    put(&mut store, Kind::Service, 8, "changed");

    let mut restarted = publisher_of(&store);
    let mut resumed = restarted.open(node.revision);
    assert!(
        resumed.size * 20 < snapshot,
        "{} of {snapshot}",
        resumed.size
    );
    assert!(is_same(
        &receive(&node, &mut resumed).await.unwrap(),
        &store
    ));

    // Equal pointers show that two streams share the same encoded bytes.
    let first = frames(&mut restarted.open(0));
    put(&mut store, Kind::Service, 9, "changed");
    restarted.publish(store);
    assert_eq!(
        frames(&mut restarted.open(0))[0].as_ptr(),
        first[0].as_ptr()
    );
}

#[test]
fn a_change_is_encoded_once_without_the_rest_of_its_object() {
    let random = &mut StdRng::seed_from_u64(0);
    let [start, middle, end] = [10_000, 1000, 10_000].map(|words| random_text(random, words));
    let mut store = Table::default();
    put(&mut store, Kind::EndpointSlice, 0, &format!("{start}{end}"));
    let mut server = publisher_of(&store);
    let streams = [server.open(0), server.open(0)];
    for is_change in [true, false] {
        put(
            &mut store,
            Kind::EndpointSlice,
            0,
            &format!("{start}{middle}{end}"),
        );
        assert_eq!(server.publish(store.clone()), is_change);
    }
    let [a, b] = streams.map(|stream| frames(&mut server.advance(&stream.cursor).unwrap()));
    assert_eq!(a[0].as_ptr(), b[0].as_ptr());
    assert!(a[0].len() < middle.len());
}

#[tokio::test]
async fn a_node_notices_a_restored_datastore() {
    let mut restored = table_with_services(100);
    let mut node = restored.clone();
    put(&mut node, Kind::Service, 0, "lost");
    // A server that is behind the node sends a full snapshot.
    let behind = receive(&node, &mut publisher_of(&restored).open(node.revision)).await;
    assert!(is_same(&behind.unwrap(), &restored));
    // A server that is already ahead again sends only changes, so the checksum does not match.
    restored.revision += 1000;
    let ahead = receive(&node, &mut publisher_of(&restored).open(node.revision)).await;
    assert!(matches!(ahead, Err(FeedError::Diverged)));
}

/// The server frees the data that it keeps for a stream once that stream lags too far behind.
#[test]
fn buffered_data_is_freed_when_a_stream_lags_too_far_behind() {
    let mut large = vec![0; 1 << 20];
    StdRng::seed_from_u64(0).fill(&mut large[..]);
    // The first case exceeds the limit on versions, and the second exceeds the limit on bytes of
    // lag. Each case has the object's size, the number of changes that fit the limit, and whether
    // the oldest stream can still finish its batch.
    for (size, changes, keeps_chunks) in [
        (8, MAX_VERSIONS as u64, true),
        (large.len(), MAX_LAG_BYTES >> 20, false),
    ] {
        let mut store = Table::default();
        let mut server = Publisher::default();
        let mut stalled = Vec::new();
        for revision in 1..=changes + 2 {
            large[..8].copy_from_slice(&revision.to_be_bytes());
            store
                .section_mut(Kind::Service)
                .put("a/0", revision, &large[..size]);
            server.publish(store.clone());
            stalled.push(server.open(0));
            server.trim();
        }
        assert!(server.advance(&stalled[0].cursor).is_none());
        assert!(server.advance(&stalled[1].cursor).is_some());
        assert_eq!(stalled[0].next_bytes().is_some(), keeps_chunks);
    }
}

#[tokio::test]
async fn the_format_is_fixed_and_damage_is_an_error() {
    // Two operations: replace the middle of Service `k` with "b", and remove Node `n`.
    let operations = b"\x02\0\0\0\x01kS\0\0\0\x01\0\0\0\x01\0\0\0\x01b\x00\0\0\0\x01nR";
    // The frame that commits revision 7. Its checksum is the first half of the SHA-256 of "abc",
    // which is the new content of `k`.
    let commit = b"\x02\0\0\0\x18\0\0\0\0\0\0\0\x07\xba\x78\x16\xbf\x8f\x01\xcf\xea\x41\x41\x40\xde\x5d\xae\x22\x23";
    let mut node = Table::default();
    node.section_mut(Kind::Service).put("k", 0, b"axxc");
    node.section_mut(Kind::Node).put("n", 0, b"{}");
    let apply = async |operations: &[u8]| {
        let stream = [&frame::chunk(operations)[..], commit].concat();
        node.apply(&Batch::read(&mut &stream[..]).await?)
    };
    assert_eq!(apply(operations).await.unwrap().revision, 7);
    for at in 0..operations.len() {
        let mut damaged = *operations;
        damaged[at] ^= 0x40;
        assert!(apply(&damaged).await.is_err(), "{at}");
        assert!(apply(&operations[..at]).await.is_err(), "{at}");
    }
    let huge = Batch::read(&mut &b"\x01\xff\xff\xff\xff"[..]).await;
    assert!(matches!(huge, Err(FeedError::Malformed)));
}

#[tokio::test(start_paused = true)]
async fn a_follower_backs_off_and_resumes_after_its_last_whole_batch() {
    let stream_bytes = frames(&mut publisher_of(&table_with_services(3)).open(0)).concat();
    let truncated = stream_bytes[..stream_bytes.len() - 1].to_vec();
    let mut responses = [
        (200, truncated),
        (200, stream_bytes),
        (429, vec![]),
        (403, vec![]),
    ]
    .into_iter();
    let (sender, requests) = mpsc::channel();
    let mut last = Instant::now();
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let waited = std::mem::replace(&mut last, Instant::now()).elapsed();
        sender
            .send((
                request.uri().query().unwrap().to_owned(),
                waited.as_millis(),
            ))
            .unwrap();
        let (status, body): (u16, _) = responses.next().unwrap();
        let response = http::Response::builder()
            .status(status)
            .body(kube::client::Body::from(body));
        std::future::ready(Ok::<_, Infallible>(response.unwrap()))
    });
    let client = kube::Client::new(service, "default");
    let mut follower = Follower::default();
    // `Ok` has the batch's revision. `Err` says whether the server refuses to serve the feed.
    for expected in [Err(false), Ok(3), Err(false), Err(false), Err(true)] {
        let result = follower.next(&client).await.map(|batch| batch.revision);
        assert_eq!(result.map_err(|error| error.is_refusal()), expected);
    }
    // Each request's query, and the longest back-off before that request.
    for (expected, max_millis) in [
        ("since=0", 0),
        ("since=0", 500),
        ("since=3", 1000),
        ("since=3", 2000),
    ] {
        let (query, millis) = requests.try_recv().unwrap();
        assert_eq!(query, expected);
        assert!(
            (max_millis / 2..=max_millis + 1).contains(&millis),
            "{millis}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_reconnects_at_once_only_after_a_long_lived_stream() {
    let stream_bytes = frames(&mut publisher_of(&table_with_services(3)).open(0)).concat();
    let service = tower::service_fn(move |_: http::Request<kube::client::Body>| {
        let body = kube::client::Body::from(stream_bytes.clone());
        std::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
    });
    let client = kube::Client::new(service, "default");
    let mut follower = Follower::default();
    follower.next(&client).await.unwrap();
    for (stream_age, is_immediate) in [(frame::HEARTBEAT, true), (frame::HEARTBEAT / 2, false)] {
        tokio::time::sleep(stream_age).await;
        let closed = Instant::now();
        assert!(follower.next(&client).await.is_err());
        follower.next(&client).await.unwrap();
        assert_eq!(closed.elapsed().is_zero(), is_immediate);
    }
}
