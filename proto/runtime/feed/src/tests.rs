//! Tests the node feed, which streams Services, EndpointSlices and Nodes from servers to nodes.
//!
//! The tests play the datastore, the server and the node. The datastore and the node each have a
//! `Table` of all those objects. The server's `Publisher` is given the datastore's table, and
//! encodes the batches of changes that bring the node's table up to date.

use std::convert::Infallible;
use std::sync::mpsc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::publisher::{MAX_LAG_BYTES, MAX_VERSIONS};
use crate::{Batch, Cursor, FeedError, Follower, Kind, OutgoingBatch, Publisher, Table, frame};

/// Opening a stream since this revision yields the whole table.
const WHOLE_TABLE: u64 = 0;

/// Writes the object `a/{key}` at the table's next revision.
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

fn frames(delivery: &mut OutgoingBatch) -> Vec<Bytes> {
    std::iter::from_fn(|| delivery.next_bytes()).collect()
}

/// Applies the encoded batch in `delivery` to `table`, as a node does.
async fn receive(table: &Table, delivery: &mut OutgoingBatch) -> Result<Table, FeedError> {
    table.apply(&Batch::read(&mut &frames(delivery).concat()[..]).await?)
}

fn is_same(a: &Table, b: &Table) -> bool {
    let has_same = |kind| a.section(kind).iter().eq(b.section(kind).iter());
    a.revision == b.revision && Kind::ALL.into_iter().all(has_same)
}

#[derive(Default)]
struct SimulatedNode {
    table: Table,
    server_index: usize,
    /// The node's position in its stream, or `None` if it has no stream.
    cursor: Option<Cursor>,
}

impl SimulatedNode {
    /// Applies the next batch of the node's stream, or else the first batch of a new stream.
    async fn catch_up(&mut self, server: &mut Publisher) {
        let next = self
            .cursor
            .as_ref()
            .and_then(|cursor| server.advance(cursor));
        let mut delivery = next.unwrap_or_else(|| server.open(self.table.revision));
        server.trim();
        self.table = receive(&self.table, &mut delivery).await.unwrap();
        self.cursor = Some(delivery.cursor);
    }
}

#[tokio::test]
async fn nodes_that_lag_and_change_servers_get_the_current_table() {
    for seed in 0..10 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut store = table_with_services(100);
        let mut servers = [publisher_of(&store), publisher_of(&store)];
        let mut nodes: [SimulatedNode; 4] = Default::default();
        for step in 0..400 {
            let kind = Kind::ALL[random.random_range(0..3)];
            let key = random.random_range(0..6);
            let node = &mut nodes[random.random_range(0..4)];
            match random.random_range(0..30) {
                // The node's server restarts.
                0 => servers[node.server_index] = Publisher::default(),
                // The node reconnects to a random server.
                1..5 => {
                    node.server_index = random.random_range(0..2);
                    node.cursor = None;
                }
                // An object is deleted.
                5..10 => {
                    store.revision += 1;
                    store.section_mut(kind).remove(&format!("a/{key}"));
                }
                // An object is written.
                10..22 => {
                    let value = "ab".repeat(random.random_range(0..3));
                    put(&mut store, kind, key, &value);
                }
                // The node receives a batch.
                _ => {
                    let server = &mut servers[node.server_index];
                    server.publish(store.clone());
                    node.catch_up(server).await;
                    assert!(is_same(&node.table, &store), "seed {seed}, step {step}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_restarted_server_sends_only_changes_and_encodes_its_snapshot_once() {
    let mut store = table_with_services(2000);
    // A node receives the whole table, and then misses one deletion and one update.
    let whole_size = publisher_of(&store).open(WHOLE_TABLE).size;
    let node = receive(
        &Table::default(),
        &mut publisher_of(&store).open(WHOLE_TABLE),
    )
    .await
    .unwrap();
    store.section_mut(Kind::Service).remove("a/7");
    put(&mut store, Kind::Service, 8, "changed");

    // A new publisher has no history, but still sends less than 5% of the whole table's size.
    let mut restarted = publisher_of(&store);
    let mut resumed = restarted.open(node.revision);
    assert!(
        resumed.size * 20 < whole_size,
        "{} of {whole_size}",
        resumed.size
    );
    assert!(is_same(
        &receive(&node, &mut resumed).await.unwrap(),
        &store
    ));

    // Equal pointers show that two streams share the same encoded bytes.
    let first = frames(&mut restarted.open(WHOLE_TABLE));
    put(&mut store, Kind::Service, 9, "changed");
    restarted.publish(store);
    assert_eq!(
        frames(&mut restarted.open(WHOLE_TABLE))[0].as_ptr(),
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
    let streams = [server.open(WHOLE_TABLE), server.open(WHOLE_TABLE)];
    // Insert `middle` into the object. Writing the same content a second time is not a change.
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
    // Both streams share one chunk, which is too small to contain `start` or `end`.
    assert_eq!(a[0].as_ptr(), b[0].as_ptr());
    assert!(a[0].len() < middle.len());
}

#[tokio::test]
async fn a_node_notices_a_restored_datastore() {
    let mut restored = table_with_services(100);
    let mut node_table = restored.clone();
    // The node has seen a write that the restored datastore lacks.
    put(&mut node_table, Kind::Service, 0, "lost");
    // A server that is behind the node sends a full snapshot.
    let behind = receive(
        &node_table,
        &mut publisher_of(&restored).open(node_table.revision),
    )
    .await;
    assert!(is_same(&behind.unwrap(), &restored));
    // Once the restored datastore has passed the node's revision, the server sends only changes.
    // The node keeps the lost write, and so its table does not match the batch's checksum.
    restored.revision += 1000;
    let ahead = receive(
        &node_table,
        &mut publisher_of(&restored).open(node_table.revision),
    )
    .await;
    assert!(matches!(ahead, Err(FeedError::Diverged)));
}

/// The server frees the data that it keeps for a stream once that stream lags too far behind.
#[test]
fn buffered_data_is_freed_when_a_stream_lags_too_far_behind() {
    let mut large = vec![0; 1 << 20];
    StdRng::seed_from_u64(0).fill(&mut large[..]);
    for (object_size, max_changes, can_finish_batch) in [
        // Small objects exceed the limit on the number of versions. Their encoded bytes take little
        // memory and are kept, so stream 0 can still finish the batch that it has begun.
        (8, MAX_VERSIONS as u64, true),
        // Objects of 1 MiB exceed the limit on bytes, so the bytes of that batch are freed too.
        (large.len(), MAX_LAG_BYTES >> 20, false),
    ] {
        let mut store = Table::default();
        let mut server = Publisher::default();
        let mut stalled = Vec::new();
        // Open a stream after each write, and read none of them. In the end, stream 1 lags by
        // exactly `max_changes`, and stream 0 lags by one change too many.
        for revision in 1..=max_changes + 2 {
            large[..8].copy_from_slice(&revision.to_be_bytes());
            store
                .section_mut(Kind::Service)
                .put("a/0", revision, &large[..object_size]);
            server.publish(store.clone());
            stalled.push(server.open(WHOLE_TABLE));
            server.trim();
        }
        assert!(server.advance(&stalled[0].cursor).is_none());
        assert!(server.advance(&stalled[1].cursor).is_some());
        assert_eq!(stalled[0].next_bytes().is_some(), can_finish_batch);
    }
}

#[tokio::test]
async fn the_format_is_fixed_and_damage_is_an_error() {
    // Two operations. A string is preceded by its length, and lengths take four bytes.
    let operations = [
        &b"\x02\0\0\0\x01k"[..],  // The Service `k`:
        b"S\0\0\0\x01\0\0\0\x01", // keep its first and its last byte,
        b"\0\0\0\x01b",           // and put "b" between them.
        b"\x00\0\0\0\x01n",       // The Node `n`:
        b"R",                     // remove it.
    ]
    .concat();
    // The checksum is the first half of the SHA-256 of "abc", which is the new content of `k`.
    let commit = [
        &b"\x02\0\0\0\x18"[..], // A commit frame of 24 bytes:
        b"\0\0\0\0\0\0\0\x07",  // the revision 7, and the checksum.
        b"\xba\x78\x16\xbf\x8f\x01\xcf\xea\x41\x41\x40\xde\x5d\xae\x22\x23",
    ]
    .concat();
    let mut node = Table::default();
    node.section_mut(Kind::Service).put("k", 0, b"axxc");
    node.section_mut(Kind::Node).put("n", 0, b"{}");
    let apply = async |operations: &[u8]| {
        let stream = [&frame::chunk(operations)[..], &commit[..]].concat();
        node.apply(&Batch::read(&mut &stream[..]).await?)
    };
    assert_eq!(apply(&operations).await.unwrap().revision, 7);
    // Damage to any byte, and truncation at any byte, must be detected.
    for at in 0..operations.len() {
        let mut damaged = operations.clone();
        damaged[at] ^= 0x40;
        assert!(apply(&damaged).await.is_err(), "{at}");
        assert!(apply(&operations[..at]).await.is_err(), "{at}");
    }
    // A chunk frame that announces 4 GiB is refused from its header alone.
    let huge = Batch::read(&mut &b"\x01\xff\xff\xff\xff"[..]).await;
    assert!(matches!(huge, Err(FeedError::Malformed)));
}

#[tokio::test(start_paused = true)]
async fn a_follower_backs_off_and_resumes_after_its_last_whole_batch() {
    let stream_bytes =
        frames(&mut publisher_of(&table_with_services(3)).open(WHOLE_TABLE)).concat();
    let truncated = stream_bytes[..stream_bytes.len() - 1].to_vec();
    let mut responses = [
        (200, truncated),
        (200, stream_bytes),
        (429, vec![]),
        (403, vec![]),
    ]
    .into_iter();
    let (sender, requests) = mpsc::channel();
    let mut last_request_at = Instant::now();
    // The fake server sends `responses` in order. It reports each request's query, and the time
    // since the previous request.
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let waited = last_request_at.elapsed();
        last_request_at = Instant::now();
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
    #[derive(Debug, PartialEq)]
    enum Received {
        Revision(u64),
        Refusal,
        OtherError,
    }
    for (case, expected) in [
        ("the truncated batch", Received::OtherError),
        ("the whole batch", Received::Revision(3)),
        (
            "the end of that stream, without a new request",
            Received::OtherError,
        ),
        ("the 429", Received::OtherError),
        ("the 403", Received::Refusal),
    ] {
        let received = match follower.next(&client).await {
            Ok(batch) => Received::Revision(batch.revision),
            Err(error) if error.is_refusal() => Received::Refusal,
            Err(_) => Received::OtherError,
        };
        assert_eq!(received, expected, "{case}");
    }
    // Each request's query, and the longest back-off before that request. Jitter may halve it.
    // `since` becomes 3 only after the second response, because the first batch was truncated.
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
    let stream_bytes =
        frames(&mut publisher_of(&table_with_services(3)).open(WHOLE_TABLE)).concat();
    // Each response has one batch and then ends. The follower notices the end only at its next
    // read, so the sleep below sets how long the stream seems to have lasted.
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
