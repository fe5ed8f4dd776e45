//! Tests of the outbox, which limits the memory of responses that clients have not read yet.
//!
//! `Outbox::sweep` aborts stalled responses, and returns how many it aborted.

use super::*;
use crate::encoding::respond;
use http::StatusCode;

const MB: usize = 1 << 20;
/// The argument of `sweep` is the size of the *superseded* objects: old revisions that only
/// responses still keep in memory.
const NONE_SUPERSEDED: u64 = 0;
const NOT_LONG_RUNNING: Option<LongRunning> = None;

struct Sent {
    body: Body,
    connection: Connection,
    /// The outbox cancels this token to abort the response.
    stream: CancellationToken,
}

fn send(
    outbox: &Arc<Outbox>,
    connection: &Connection,
    size: usize,
    long_running: Option<LongRunning>,
) -> Sent {
    let mut response = respond::plain(StatusCode::OK, "text/plain", vec![b'x'; size].into());
    if let Some(long_running) = long_running {
        response.extensions_mut().insert(long_running);
    }
    let stream = CancellationToken::new();
    let response = outbox.send(response, connection, stream.clone());
    let response = response.unwrap_or_else(|error| respond::error(&error, Default::default()));
    Sent {
        body: response.into_body(),
        connection: connection.clone(),
        stream,
    }
}

/// Takes the next piece of a response, as hyper does. The piece counts as unread by the client for
/// as long as the test holds it.
async fn read_piece(sent: &mut Sent) -> Bytes {
    sent.body
        .frame()
        .await
        .unwrap()
        .unwrap()
        .into_data()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_loses_its_stream_and_then_its_connection() {
    let outbox = Outbox::new();
    let connection = Connection::new(CancellationToken::new());
    // Only `stuck` may be aborted. `slow` keeps reading, `proxied` is exempt from the stall
    // timeout, and `idle` is never polled, so it has no data that waits for the client.
    let mut stuck = send(&outbox, &connection, MB, NOT_LONG_RUNNING);
    let mut slow = send(&outbox, &connection, MB, NOT_LONG_RUNNING);
    let mut proxied = send(&outbox, &connection, MB, Some(LongRunning::Proxied));
    let idle = send(&outbox, &connection, MB, Some(LongRunning::Watch));
    let (stuck_piece, mut slow_piece) = (read_piece(&mut stuck).await, read_piece(&mut slow).await);
    // One piece keeps its whole 1 MiB buffer in memory, so both buffers count in full.
    assert_eq!(
        (stuck_piece.len(), outbox.unread_bytes.load(Relaxed)),
        (PIECE_BYTES, 2 * MB as u64)
    );
    let proxied_piece = read_piece(&mut proxied).await;
    // The sweeps come at 31, 62 and 93 s, and the stall timeout is 60 s. So the second sweep aborts
    // the stuck response's stream, and the third closes its connection.
    for aborted in [0, 1, 1] {
        tokio::time::advance(Duration::from_secs(31)).await;
        slow_piece = read_piece(&mut slow).await;
        assert_eq!(outbox.sweep(NONE_SUPERSEDED), aborted);
        assert_eq!(stuck.stream.is_cancelled(), aborted > 0);
    }
    assert!(stuck.connection.close.is_cancelled());
    assert!(!slow.stream.is_cancelled() && !idle.stream.is_cancelled());
    drop((
        stuck_piece,
        slow_piece,
        proxied_piece,
        stuck,
        slow,
        idle,
        proxied,
    ));
    assert_eq!(outbox.unread_bytes.load(Relaxed), 0);
    assert_eq!(outbox.sweep(NONE_SUPERSEDED), 0);
}

#[tokio::test(start_paused = true)]
async fn a_list_holds_its_seat_until_it_is_sent_or_its_client_is_slow() {
    let (outbox, connection, seats) = (
        Outbox::new(),
        Connection::new(CancellationToken::new()),
        Arc::new(()),
    );
    // Each clone of `seats` stands for a seat of API Priority and Fairness.
    let seats_held = || Arc::strong_count(&seats) - 1;
    let [mut slow, fast, mut unpolled] = [(); 3].map(|()| {
        let mut response = respond::plain(StatusCode::OK, "text/plain", vec![0; MB].into());
        let seat: &mut Seat = response.extensions_mut().get_or_insert_default();
        seat.hold(seats.clone());
        let response = outbox.send(response, &connection, CancellationToken::new());
        response.unwrap().into_body()
    });
    let _unread = slow.frame().await;
    outbox.sweep(NONE_SUPERSEDED);
    // No list has timed out yet. `fast` then frees its seat by finishing, and `slow` by timing out.
    assert_eq!(seats_held(), 3);
    drop(fast.collect().await);
    assert_eq!(seats_held(), 2);
    tokio::time::advance(SEAT_TIMEOUT).await;
    outbox.sweep(NONE_SUPERSEDED);
    assert_eq!(
        seats_held(),
        1,
        "the unpolled list is not waiting for its client, so it keeps its seat"
    );
    while unpolled.frame().await.is_some() {}
    drop(unpolled);
    assert_eq!(seats_held(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_connection_and_the_total_are_limited() {
    let outbox = Outbox::new();
    let greedy = Connection::new(CancellationToken::new());
    let mut sent = Vec::new();
    // A connection's next response is refused once it has more than 64 MiB unread. Three responses
    // are only 60 MiB, so a fourth is accepted and the fifth is refused.
    let refused = loop {
        let mut response = send(&outbox, &greedy, 20 * MB, NOT_LONG_RUNNING);
        // A body of another size is the 429 error.
        if response.body.size_hint().exact() != Some(20 * MB as u64) {
            break read_piece(&mut response).await;
        }
        let first = read_piece(&mut response).await;
        sent.push((response, first));
    };
    assert!(String::from_utf8_lossy(&refused).contains("TooManyRequests"));
    assert_eq!(sent.len(), 4);
    // The outbox as a whole is not full yet, so it aborts nothing and admits new requests.
    assert!(outbox.sweep(NONE_SUPERSEDED) == 0 && outbox.admit(&Holder::Server).is_ok());
    // Superseded objects count too, and here they fill the outbox. Only the first response has made
    // progress, so the other three are aborted.
    tokio::time::advance(STALL_TIMEOUT_WHEN_FULL).await;
    let (first_response, first_piece) = &mut sent[0];
    *first_piece = read_piece(first_response).await;
    assert_eq!(outbox.sweep(MAX_TOTAL_BYTES), 3);
    assert_eq!(outbox.admit(&Holder::Server).unwrap_err().code, 429);
    assert!(!first_response.stream.is_cancelled());
    // Without the aborted responses and the superseded objects, requests are admitted again.
    sent.truncate(1);
    assert_eq!(outbox.sweep(NONE_SUPERSEDED), 0);
    assert!(outbox.admit(&Holder::Server).is_ok());
}

/// A `Holder` is the user or namespace that a response is charged to. When the outbox is full, only
/// the holder with the most memory has its responses aborted and its new requests refused.
#[tokio::test(start_paused = true)]
async fn a_full_response_buffer_rejects_and_aborts_only_the_client_using_the_most_memory() {
    // A `Footprint` is the memory behind a body. `retained` bytes belong to the response alone, and
    // `pinned` bytes are stored objects that the response refers to.
    let retained = Footprint {
        retained: 20 * MB,
        ..Footprint::default()
    };
    let pinned = Footprint {
        pinned: 20 * MB,
        ..Footprint::default()
    };
    // The greedy holder fills the outbox in four ways: with the frames of watches, with those of
    // proxied responses, with memory that its bodies retain, and with superseded objects.
    for (size, footprint, superseded, long_running) in [
        (
            20 * MB,
            Footprint::default(),
            NONE_SUPERSEDED,
            LongRunning::Watch,
        ),
        (
            20 * MB,
            Footprint::default(),
            NONE_SUPERSEDED,
            LongRunning::Proxied,
        ),
        (MB, retained, NONE_SUPERSEDED, LongRunning::Watch),
        (1, pinned, 2 * MAX_TOTAL_BYTES, LongRunning::Watch),
    ] {
        let outbox = Outbox::new();
        let [greedy, other] = ["greedy", "other"].map(|name| Holder::Namespace(name.into()));
        // Starts a response on a new connection, and stalls it after its first piece.
        let send_stalled = async |holder: &Holder, size, footprint: Footprint| {
            let mut response = respond::plain(StatusCode::OK, "text/plain", vec![0; size].into());
            response.extensions_mut().insert(holder.clone());
            response.extensions_mut().insert(footprint);
            response.extensions_mut().insert(long_running);
            let connection = Connection::new(CancellationToken::new());
            let stream = CancellationToken::new();
            let mut body = outbox
                .send(response, &connection, stream.clone())
                .unwrap()
                .into_body();
            (stream, body.frame().await, body)
        };
        let (other_stream, _piece, _body) =
            send_stalled(&other, 2 * MB, Footprint::default()).await;
        let mut flood = Vec::new();
        // 14 times 20 MiB exceeds the limit of 256 MiB.
        for _ in 0..14 {
            flood.push(send_stalled(&greedy, size, footprint).await);
        }
        tokio::time::advance(STALL_TIMEOUT_WHEN_FULL).await;
        assert_eq!(outbox.sweep(superseded), flood.len());
        assert_eq!(outbox.admit(&greedy).unwrap_err().code, 429);
        assert!(outbox.admit(&other).is_ok() && !other_stream.is_cancelled());
    }
}

/// `PendingData::new` marks a response as waiting for its client by raising `pending`. It must set
/// `last_progress` first. Otherwise a concurrent sweep could see a waiting response with an old
/// `last_progress`, and abort it as stalled although it has only begun to wait.
#[test]
fn the_time_of_last_progress_is_set_before_data_counts_as_pending() {
    let mut outbox = Outbox::new();
    // Backdate the outbox's clock, so that every time that it records is greater than zero.
    Arc::get_mut(&mut outbox).unwrap().created -= 2 * STALL_TIMEOUT;
    let connection = Connection::new(CancellationToken::new());
    let _sent =
        Vec::from_iter((0..50_000).map(|_| send(&outbox, &connection, 1, NOT_LONG_RUNNING)));
    let listed = outbox
        .responses
        .iter()
        .flat_map(|shard| shard.lock().clone());
    let states = Vec::from_iter(listed.filter_map(|state| state.upgrade()));
    // One thread marks each response as waiting. This thread acts as the sweep: it reads
    // `last_progress` as soon as it sees the mark.
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| Vec::from_iter(states.iter().map(PendingData::new)));
        for state in &states {
            while state.pending.load(Acquire) == 0 {
                std::hint::spin_loop();
            }
            assert!(state.last_progress.load(Relaxed) > 0);
        }
        sender.join().unwrap();
    });
}
