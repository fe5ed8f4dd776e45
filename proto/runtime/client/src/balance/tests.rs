//! Tests the API load balancer with plain TCP listeners as its servers. The tests set each server's
//! health directly, in place of the readiness probes: `Leads` is a ready leader, `Refuses` is a
//! server that refuses connections, and `Gone` is one that has failed its probes.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// A connection limit that the tests do not reach.
const AMPLE_CONNECTIONS: usize = 9;

async fn server() -> (Backend, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let backend = Backend {
        address,
        state: Arc::new(watch::Sender::new(State::Ready)),
        source: watch::Sender::default(),
        fence: watch::Sender::default(),
    };
    (backend, listener)
}

#[tokio::test]
async fn connections_to_a_failed_server_are_closed_and_new_ones_go_to_another() {
    let (first, first_listener) = server().await;
    let (second, second_listener) = server().await;
    second.state.send_replace(State::Leads);
    let balancer_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = balancer_listener.local_addr().unwrap();
    let backends: Backends = Arc::new(watch::Sender::new(vec![first.clone(), second]));
    let mut running = JoinSet::new();
    let shutdown = CancellationToken::new();
    running.spawn(async move {
        accept_and_forward(balancer_listener, AMPLE_CONNECTIONS, backends, &shutdown).await
    });
    let mut client = TcpStream::connect(address).await.unwrap();
    let (mut server_side, _) = first_listener.accept().await.unwrap();
    server_side.write_all(b"1").await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'1');
    first.state.send_replace(State::Gone);
    assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0, "closed");
    let mut client = TcpStream::connect(address).await.unwrap();
    let (mut server_side, _) = second_listener.accept().await.unwrap();
    server_side.write_all(b"2").await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'2');
}

/// When one client, such as a pod, holds all connections, its newest is closed to make room for
/// another client.
#[tokio::test]
async fn a_pool_filled_by_one_pod_closes_its_newest_connection_to_admit_another_client() {
    let (backend, server) = server().await;
    let balancer_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = balancer_listener.local_addr().unwrap();
    let backends: Backends = Arc::new(watch::Sender::new(vec![backend]));
    let mut running = JoinSet::new();
    running.spawn(async move {
        // The limit is two connections.
        accept_and_forward(balancer_listener, 2, backends, &CancellationToken::new()).await
    });
    // Connects from the address 127.0.0.`host`. Each address is a different client.
    let connect = async |host: u8| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        socket.connect(address).await.unwrap()
    };
    let _oldest = (connect(2).await, server.accept().await.unwrap());
    let (mut newest, _upstream) = (connect(2).await, server.accept().await.unwrap());
    assert!(connect(2).await.read_u8().await.is_err(), "over its share");
    let (mut other, (mut server_side, _)) = (connect(3).await, server.accept().await.unwrap());
    server_side.write_all(b"1").await.unwrap();
    assert_eq!(other.read_u8().await.unwrap(), b'1');
    assert!(newest.read_u8().await.is_err());
}

#[tokio::test]
async fn a_stopping_balancer_closes_its_listener_even_when_full() {
    let (backend, server) = server().await;
    let balancer_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = balancer_listener.local_addr().unwrap();
    let backends: Backends = Arc::new(watch::Sender::new(vec![backend]));
    let shutdown = CancellationToken::new();
    // With a limit of one connection, a single client fills the balancer.
    let mut accepting = Box::pin(accept_and_forward(
        balancer_listener,
        1,
        backends,
        &shutdown,
    ));
    let client = async {
        let client = TcpStream::connect(address).await.unwrap();
        (client, server.accept().await.unwrap())
    };
    let (client, server_side) = tokio::select! {
        () = &mut accepting => panic!("the balancer returned before it was stopped"),
        both = client => both,
    };
    shutdown.cancel();
    assert!(
        (&mut accepting).now_or_never().is_none(),
        "the open connection is still served"
    );
    assert!(TcpStream::connect(address).await.is_err());
    drop((client, server_side));
    accepting.await;
}

#[tokio::test]
async fn ready_servers_are_tried_first_and_the_others_as_a_last_resort() {
    use State::{Gone, Leads, Ready, Refuses, Unknown};
    let (first, first_listener) = server().await;
    let (second, second_listener) = server().await;
    let backends = [first, second];
    let chosen_index = async |states: [State; 2]| {
        for (backend, state) in backends.iter().zip(states) {
            backend.state.send_replace(state);
        }
        let (_, backend) = connect_to_best(&backends).await?;
        backends
            .iter()
            .position(|known| known.address == backend.address)
    };
    // The choice among equals is random, so repeat until each has been chosen.
    let mut seen = [false; 2];
    while seen != [true; 2] {
        seen[chosen_index([Ready, Ready]).await.unwrap()] = true;
    }
    assert_eq!(
        chosen_index([Leads, Ready]).await,
        Some(1),
        "a follower is preferred to the leader"
    );
    assert_eq!(chosen_index([Leads, Unknown]).await, Some(0));
    assert_eq!(chosen_index([Unknown, Ready]).await, Some(1));
    assert_eq!(chosen_index([Gone, Unknown]).await, Some(1));
    assert_eq!(chosen_index([Gone, Refuses]).await, Some(1));
    drop(second_listener);
    assert_eq!(
        chosen_index([Gone, Ready]).await,
        Some(0),
        "a gone server is tried if no other accepts"
    );
    drop(first_listener);
    assert_eq!(chosen_index([Ready, Ready]).await, None);
}

#[tokio::test]
async fn a_connection_fails_over_to_a_ready_server() {
    use State::{Gone, Ready, Unknown};
    let (first, _) = server().await;
    let (second, _) = server().await;
    let (list, known) = watch::channel(vec![first.clone(), second.clone()]);
    // A connection to the first server was opened while no server was ready. Each step has the
    // states of both servers, and whether that connection must now fail over.
    for steps in [
        // The first server recovers for a while, and keeps its connection.
        vec![
            ((Gone, Gone), false),
            ((Ready, Gone), false),
            ((Gone, Gone), false),
            ((Gone, Ready), true),
        ],
        // A server that has not been probed yet does not take over.
        vec![
            ((Gone, Gone), false),
            ((Gone, Unknown), false),
            ((Gone, Ready), true),
        ],
        // The first server keeps its connection until it is known to be down.
        vec![
            ((Unknown, Unknown), false),
            ((Unknown, Ready), false),
            ((Gone, Gone), false),
            ((Gone, Ready), true),
        ],
    ] {
        let mut failover = Box::pin(until_failover_is_due(&first, known.clone()));
        for (states, expected) in steps {
            first.state.send_replace(states.0);
            second.state.send_replace(states.1);
            assert_eq!(
                (&mut failover).now_or_never().is_some(),
                expected,
                "{states:?}"
            );
        }
    }
    first.state.send_replace(Gone);
    second.state.send_replace(Ready);
    list.send_replace(vec![first.clone()]);
    let mut failover = Box::pin(until_failover_is_due(&first, known.clone()));
    assert!(
        (&mut failover).now_or_never().is_none(),
        "the second server is not listed yet"
    );
    list.send_replace(vec![first.clone(), second.clone()]);
    assert!((&mut failover).now_or_never().is_some());

    first.state.send_replace(Ready);
    let mut failover = Box::pin(until_failover_is_due(&first, known.clone()));
    assert!((&mut failover).now_or_never().is_none());
    list.send_replace(vec![second]);
    assert!(
        (&mut failover).now_or_never().is_some(),
        "the first server is no longer listed"
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_that_shuts_down_may_finish_its_responses() {
    let (backend, _) = server().await;
    let begun = Instant::now();
    backend.state.send_replace(State::Refuses);
    until_down_and_drained(backend.state.subscribe()).await;
    assert_eq!(begun.elapsed(), SHUTDOWN_GRACE);
    backend.state.send_replace(State::Gone);
    until_down_and_drained(backend.state.subscribe()).await;
    assert_eq!(
        begun.elapsed(),
        SHUTDOWN_GRACE,
        "a gone server gets no grace period"
    );
}

#[tokio::test]
async fn a_server_that_restarts_is_waited_for() {
    let (backend, listener) = server().await;
    let address = backend.address.clone();
    drop(listener);
    let balancer_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(balancer_listener.local_addr().unwrap())
        .await
        .unwrap();
    let backends: Backends = Arc::new(watch::Sender::new(vec![backend]));
    let mut running = JoinSet::new();
    let shutdown = CancellationToken::new();
    running.spawn(async move {
        accept_and_forward(balancer_listener, AMPLE_CONNECTIONS, backends, &shutdown).await
    });
    client.write_all(b"1").await.unwrap();
    sleep(RECONNECT_DELAY).await;
    let restarted = TcpListener::bind(address).await.unwrap();
    let (mut server_side, _) = restarted.accept().await.unwrap();
    assert_eq!(server_side.read_u8().await.unwrap(), b'1');
}
