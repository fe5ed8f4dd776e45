//! The outbox's limits, on paused time.

use super::*;
use crate::encoding::respond;
use http::StatusCode;

const MB: usize = 1 << 20;

struct Sent {
    body: Body,
    client: Client,
    stream: CancellationToken,
}

fn send(outbox: &Arc<Outbox>, client: &Client, size: usize, pace: Option<Pace>) -> Sent {
    let mut response = respond::plain(StatusCode::OK, "text/plain", vec![b'x'; size].into());
    if let Some(pace) = pace {
        response.extensions_mut().insert(pace);
    }
    let stream = CancellationToken::new();
    let response = outbox.send(response, client, stream.clone());
    let response = response.unwrap_or_else(|error| respond::error(&error, Default::default()));
    Sent {
        body: response.into_body(),
        client: client.clone(),
        stream,
    }
}

async fn piece(sent: &mut Sent) -> Bytes {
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
    let client = Client::new(CancellationToken::new());
    let mut stuck = send(&outbox, &client, MB, None);
    let mut slow = send(&outbox, &client, MB, None);
    let mut follows = send(&outbox, &client, MB, Some(Pace::PassedOn));
    let idle = send(&outbox, &client, MB, Some(Pace::Lasting));
    let (held, mut taken) = (piece(&mut stuck).await, piece(&mut slow).await);
    assert_eq!(
        (held.len(), outbox.bytes.load(Relaxed)),
        (PIECE, 2 * MB as u64)
    );
    let passed = piece(&mut follows).await;
    for ended in [0, 1, 1] {
        tokio::time::advance(Duration::from_secs(31)).await;
        taken = piece(&mut slow).await;
        assert_eq!(outbox.sweep(0), ended);
        assert_eq!(stuck.stream.is_cancelled(), ended > 0);
    }
    assert!(stuck.client.end.is_cancelled());
    assert!(!slow.stream.is_cancelled() && !idle.stream.is_cancelled());
    drop((held, taken, passed, stuck, slow, idle, follows));
    assert_eq!(outbox.bytes.load(Relaxed), 0);
    assert_eq!(outbox.sweep(0), 0);
}

#[tokio::test(start_paused = true)]
async fn a_list_holds_its_seat_until_it_is_sent_or_its_client_is_slow() {
    let (outbox, client, seats) = (
        Outbox::new(),
        Client::new(CancellationToken::new()),
        Arc::new(()),
    );
    let taken = || Arc::strong_count(&seats) - 1;
    let [mut slow, fast, mut paced] = [(); 3].map(|()| {
        let mut response = respond::plain(StatusCode::OK, "text/plain", vec![0; MB].into());
        response.extensions_mut().insert(Seat(seats.clone()));
        let response = outbox.send(response, &client, CancellationToken::new());
        response.unwrap().into_body()
    });
    let _unread = slow.frame().await;
    outbox.sweep(0);
    assert_eq!(taken(), 3);
    drop(fast.collect().await);
    assert_eq!(taken(), 2);
    tokio::time::advance(SEAT_TIMEOUT).await;
    outbox.sweep(0);
    assert_eq!(
        taken(),
        1,
        "it is not the client that the last one waits for"
    );
    while paced.frame().await.is_some() {}
    drop(paced);
    assert_eq!(taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_connection_and_the_total_are_limited() {
    let outbox = Outbox::new();
    let greedy = Client::new(CancellationToken::new());
    let mut sent = Vec::new();
    // One client gets no more than its share, whatever it requests.
    let refused = loop {
        let mut answer = send(&outbox, &greedy, 20 * MB, None);
        if answer.body.size_hint().exact() != Some(20 * MB as u64) {
            break piece(&mut answer).await;
        }
        let first = piece(&mut answer).await;
        sent.push((answer, first));
    };
    assert!(String::from_utf8_lossy(&refused).contains("TooManyRequests"));
    assert_eq!(sent.len(), 4);
    assert!(outbox.sweep(0) == 0 && outbox.admit(&Holder::Server).is_ok());
    // Superseded objects that lists pin count too. A response that makes progress is not aborted.
    tokio::time::advance(STALL_TIMEOUT_WHEN_FULL).await;
    sent[0].1 = piece(&mut sent[0].0).await;
    assert_eq!(outbox.sweep(MAX_TOTAL_BYTES), 3);
    assert_eq!(outbox.admit(&Holder::Server).unwrap_err().code, 429);
    assert!(!sent[0].0.stream.is_cancelled());
    sent.truncate(1);
    assert_eq!(outbox.sweep(0), 0);
    assert!(outbox.admit(&Holder::Server).is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_full_outbox_refuses_and_ends_only_its_largest_holder() {
    let retained = Footprint {
        retained: 20 * MB,
        ..Footprint::default()
    };
    let pinned = Footprint {
        pinned: 20 * MB,
        ..Footprint::default()
    };
    for (size, footprint, superseded, pace) in [
        (20 * MB, Footprint::default(), 0, Pace::Lasting),
        (20 * MB, Footprint::default(), 0, Pace::PassedOn),
        (MB, retained, 0, Pace::Lasting),
        (1, pinned, 2 * MAX_TOTAL_BYTES, Pace::Lasting),
    ] {
        let outbox = Outbox::new();
        let [greedy, other] = ["greedy", "other"].map(|name| Holder::Namespace(name.into()));
        let unread = async |holder: &Holder, size, footprint: Footprint| {
            let mut response = respond::plain(StatusCode::OK, "text/plain", vec![0; size].into());
            response.extensions_mut().insert(holder.clone());
            response.extensions_mut().insert(footprint);
            response.extensions_mut().insert(pace);
            let client = Client::new(CancellationToken::new());
            let stream = CancellationToken::new();
            let mut body = outbox
                .send(response, &client, stream.clone())
                .unwrap()
                .into_body();
            (stream, body.frame().await, body)
        };
        let slow = unread(&other, 2 * MB, Footprint::default()).await;
        let mut flood = Vec::new();
        for _ in 0..14 {
            flood.push(unread(&greedy, size, footprint).await);
        }
        tokio::time::advance(STALL_TIMEOUT_WHEN_FULL).await;
        assert_eq!(outbox.sweep(superseded), flood.len());
        assert_eq!(outbox.admit(&greedy).unwrap_err().code, 429);
        assert!(outbox.admit(&other).is_ok() && !slow.0.is_cancelled());
    }
}

#[test]
fn a_sweep_never_sees_a_waiting_response_without_the_start_of_its_wait() {
    let mut outbox = Outbox::new();
    Arc::get_mut(&mut outbox).unwrap().begun -= 2 * STALL_TIMEOUT;
    let client = Client::new(CancellationToken::new());
    let _sent = Vec::from_iter((0..50_000).map(|_| send(&outbox, &client, 1, None)));
    let listed = outbox
        .responses
        .iter()
        .flat_map(|shard| shard.lock().clone());
    let states = Vec::from_iter(listed.filter_map(|state| state.upgrade()));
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
