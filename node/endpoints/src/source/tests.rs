//! Tests how a client, such as the DNS server, switches between its two sources of Services. The
//! preferred source is the *feed*, a stream that the node agent relays over a Unix socket. The
//! fallback is the client's own watch of the API server, which is a mock here.

use std::convert::Infallible;

use caravel_feed::Table;
use kube::client::Body;
use serde_json::json;
use tokio::sync::watch;

use super::*;
use crate::{FeedState, Relay, SOCKET};

/// Returns a client of a mock API server. Its lists contain one Service, named `listed`, at
/// revision 50. Its watches send no events.
fn api_server() -> kube::Client {
    let service = tower::service_fn(|request: http::Request<Body>| async move {
        if request.uri().to_string().contains("watch=") {
            std::future::pending::<()>().await;
        }
        let item = json!({"metadata": {"name": "listed", "resourceVersion": "50"}});
        let list = json!({"metadata": {"resourceVersion": "50"}, "items": [item]});
        Ok::<_, Infallible>(http::Response::new(Body::from(
            list.to_string().into_bytes(),
        )))
    });
    kube::Client::new(service, "default")
}

/// Returns the state of a feed at `revision` that has one object called `name` of each kind.
fn synced(revision: u64, name: &str) -> FeedState {
    let mut table = Table::default();
    table.revision = revision;
    let json = json!({"metadata": {"name": name}}).to_string();
    let object_revision = 0;
    for kind in Kind::ALL {
        table
            .section_mut(kind)
            .put(name, object_revision, json.as_bytes());
    }
    FeedState::Synced(table)
}

/// Reads updates for `seconds`, and returns them as text: a full list as `[name]`, an added object
/// as `+name`, and a deleted object as `-name`. The function waits in short steps, because Tokio's
/// paused clock would otherwise jump ahead while data is still in the socket.
async fn read_for(seconds: u64, updates: &mut BoxStream<'static, Update>) -> String {
    const STEP_MS: u64 = 20;
    let mut text = String::new();
    for _ in 0..seconds * 1000 / STEP_MS {
        while let Ok(update) = timeout(Duration::from_millis(STEP_MS), updates.next()).await {
            let Some(Update::Service(event)) = update else {
                panic!("only Services are expected");
            };
            text += &match *event {
                Event::Init => "[".into(),
                Event::InitApply(service) => service.metadata.name.unwrap(),
                Event::InitDone => "]".into(),
                Event::Apply(service) => format!("+{}", service.metadata.name.unwrap()),
                Event::Delete(service) => format!("-{}", service.metadata.name.unwrap()),
            };
        }
    }
    text
}

#[tokio::test(start_paused = true)]
async fn a_client_watches_only_while_the_agent_has_no_feed() {
    let directory = tempfile::tempdir().unwrap();
    let state = watch::Sender::default();
    let relay = Relay {
        directory: directory.path().to_owned(),
        kinds: &[Kind::Service],
        state: state.subscribe(),
    };
    caravel_host::spawn(relay.run());
    let source = Source {
        socket: directory.path().join(SOCKET),
        client: api_server(),
    };
    let mut updates = source.updates(&[Kind::Service]);
    // Columns: the case, the agent's new state, the seconds to read for, and the expected updates.
    for (case, next, seconds, expected) in [
        (
            "the agent waits for a server",
            FeedState::Connecting,
            30,
            "",
        ),
        (
            "the first snapshot, and then no changes",
            synced(1, "b"),
            30,
            "[b]",
        ),
        ("a change", synced(2, "a"), 1, "-b+a"),
        ("the agent restarts", FeedState::Stopped, 3, ""),
        ("the agent is back", synced(3, "c"), 1, "[c]"),
        // The watch starts once the agent has been silent for 5 to 10 seconds.
        ("the agent stays down", FeedState::Stopped, 11, "[listed]"),
        // The watch is at revision 50.
        ("the feed is behind the watch", synced(49, "old"), 2, ""),
        ("the feed catches up", synced(50, "d"), 1, "[d]"),
        (
            "the API server offers no feed",
            FeedState::Unavailable,
            1,
            "[listed]",
        ),
        (
            "a feed that stays behind the watch is used after a delay",
            synced(49, "e"),
            5,
            "[e]",
        ),
    ] {
        state.send_replace(next);
        assert_eq!(read_for(seconds, &mut updates).await, expected, "{case}");
    }
    // A client that requests all kinds still gets only those that the relay allows.
    let mut of_all_kinds = source.updates(&Kind::ALL);
    assert_eq!(read_for(1, &mut of_all_kinds).await, "[e]");
}
