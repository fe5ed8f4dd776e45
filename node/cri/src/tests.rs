//! Tests of the CRI's lookups, filters, statuses and events, and of its limits on unread responses.
//!
//! A `Snapshot` is the node's sandboxes and containers at one moment.

use std::sync::Arc;

use bytes::Bytes;
use caravel_images::{Credential, Image, Reference};
use caravel_kubelet::cri;
use caravel_runtime::state::Started;
use caravel_runtime::{ContainerSpec, ContainerState, Exit};
use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::Code;

use crate::budget::{self, Budget};
use crate::events::{self, Feed, Tracker, Transition};
use crate::{Container, Sandbox, Snapshot, image, info, sandbox_id};

const RUNNING: ContainerState = ContainerState::Running(Started {
    pid: 7,
    start_time: 0,
    started_at: Timestamp::UNIX_EPOCH,
});

const MIB: usize = 1 << 20;

fn exit(code: i32) -> Exit {
    Exit {
        code,
        signal: None,
        oom: false,
        started_at: Timestamp::UNIX_EPOCH,
        finished_at: Timestamp::UNIX_EPOCH,
    }
}

fn container(id: &str, pod: &str, state: ContainerState) -> Container {
    let labels = json!({"app": pod, "io.kubernetes.pod.namespace": "kube-system"});
    let object = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
    Container {
        sandbox: Arc::new(Sandbox {
            id: pod.into(),
            uid: pod.into(),
            name: pod.into(),
            namespace: "tenant".into(),
            pod: Some(Arc::new(object)),
            ..Sandbox::default()
        }),
        name: "main".into(),
        attempt: 2,
        spec: ContainerSpec {
            id: id.into(),
            ..ContainerSpec::default()
        },
        state,
        declared: None,
        log: "/log".into(),
        image_asked: "a".into(),
        image_name: "docker.io/library/a:latest".into(),
        image_ref: "docker.io/library/a@sha256:2".into(),
        image_id: "sha256:1".into(),
    }
}

/// Pod `p1` has the running container `aa1` and the exited `aa2`. Pod `p2` has the running `b`.
fn snapshot() -> Snapshot {
    let containers = vec![
        container("aa1", "p1", RUNNING),
        container("b", "p2", RUNNING),
        container("aa2", "p1", ContainerState::Exited(exit(1))),
    ];
    let sandboxes = containers[..2]
        .iter()
        .map(|container| container.sandbox.clone())
        .collect();
    Snapshot {
        sandboxes,
        containers,
    }
}

#[test]
fn an_id_may_be_any_unambiguous_prefix() {
    let snapshot = snapshot();
    for (prefix, expected) in [
        ("aa1", Ok("aa1")),
        ("b", Ok("b")),
        ("aa", Err(Code::InvalidArgument)),
        ("", Err(Code::InvalidArgument)),
        ("a1", Err(Code::NotFound)),
        ("aa2", Err(Code::FailedPrecondition)),
    ] {
        let found = snapshot.running_container(prefix);
        let found = found.map(Container::id).map_err(|status| status.code());
        assert_eq!(found, expected, "{prefix}");
    }
}

#[test]
fn filters_of_containers_are_combined() {
    let snapshot = snapshot();
    let running = Some(cri::ContainerState::Running);
    // An empty or `None` filter matches everything. An ambiguous prefix matches nothing.
    for (id, sandbox, state, pod_label, expected) in [
        ("", "", None, None, "aa1 b aa2"),
        ("", "", running, None, "aa1 b"),
        ("", "p1", None, None, "aa1 aa2"),
        ("", "p", None, None, ""),
        ("aa", "", None, None, ""),
        ("aa2", "", running, None, ""),
        ("", "", running, Some("p1"), "aa1"),
        ("b", "p1", None, None, ""),
    ] {
        let label = pod_label.map(|name| ("io.kubernetes.pod.name".to_owned(), name.to_owned()));
        let filter = cri::ContainerFilter {
            id: id.into(),
            sandbox_id: sandbox.into(),
            state: state.map(|state| cri::container_filter::State {
                state: state.into(),
            }),
            labels: label.into_iter().collect(),
        };
        let found = snapshot.select_containers(&filter);
        let found = Vec::from_iter(found.into_iter().map(Container::id));
        assert_eq!(found.join(" "), expected, "{filter:?}");
    }
}

#[test]
fn a_pod_cannot_override_the_cri_namespace_label() {
    // Both pods are in `tenant`, and have a label that claims `kube-system`. `expected` is the
    // number of sandboxes that match.
    let snapshot = snapshot();
    for (key, value, expected) in [
        ("app", "p1", 1),
        ("io.kubernetes.pod.namespace", "tenant", 2),
        ("io.kubernetes.pod.namespace", "kube-system", 0),
    ] {
        let filter = cri::SandboxFilter {
            labels: [(key.to_owned(), value.to_owned())].into(),
            ..Default::default()
        };
        assert_eq!(snapshot.select_sandboxes(&filter).len(), expected);
    }
}

#[test]
fn a_status_has_an_exit_code_a_reason_and_a_creation_time() {
    let oom_kill = Exit {
        oom: true,
        ..exit(137)
    };
    // `Interrupted` means that the machine went down, and `Lost` that the container's shim died.
    for (state, code, reason) in [
        (RUNNING, 0, ""),
        (ContainerState::Creating, 0, ""),
        (ContainerState::Exited(exit(0)), 0, "Completed"),
        (ContainerState::Exited(exit(3)), 3, "Error"),
        (ContainerState::Exited(oom_kill), 137, "OOMKilled"),
        (ContainerState::Interrupted(exit(255)), 255, "Unknown"),
        (ContainerState::Lost, 137, "Error"),
    ] {
        let status = container("a", "p", state).status(None);
        assert_eq!((status.exit_code, status.reason.as_str()), (code, reason));
        assert_ne!(status.created_at, 0);
    }
}

#[test]
fn verbose_info_has_the_keys_that_tools_read() {
    let mut container = container("a", "p", RUNNING);
    container.spec.security.privileged = true;
    container.spec.env.push(("KEY".into(), "value".into()));
    let info = info::of_container(&container, Some(br#"{"root": {"path": "/r"}}"#), None);
    let info: Value = serde_json::from_str(&info["info"]).unwrap();
    for (pointer, expected) in [
        ("/pid", json!(7)),
        ("/sandboxID", json!("p")),
        ("/config/image/image", json!("sha256:1")),
        ("/config/envs/0", json!({"key": "KEY", "value": "value"})),
        ("/config/linux/security_context/privileged", json!(true)),
        ("/runtimeSpec/root/path", json!("/r")),
        (
            "/runtimeSpec/annotations/io.kubernetes.cri.image-name",
            json!("docker.io/library/a:latest"),
        ),
    ] {
        assert_eq!(info.pointer(pointer), Some(&expected), "{pointer}");
    }
}

#[test]
fn an_image_name_takes_precedence_over_an_id_prefix() {
    let digest = format!("sha256:{}", "0".repeat(64));
    let image = |id: &str, name: String| Image {
        id: format!("sha256:{id}"),
        references: vec![name],
        size: 0,
        config: Default::default(),
        layers: Vec::new(),
    };
    let images = [
        image("cafe1", format!("example.com/a@{digest}")),
        image("cafe2", "docker.io/library/cafe1:latest".into()),
    ];
    for (name, expected) in [
        // `cafe1` is both the first image's ID and the second image's name.
        ("cafe1", Ok(Some("sha256:cafe2"))),
        ("sha256:cafe1", Ok(Some("sha256:cafe1"))),
        ("cafe2", Ok(Some("sha256:cafe2"))),
        (
            &format!("example.com/a:1@{digest}"),
            Ok(Some("sha256:cafe1")),
        ),
        ("absent", Ok(None)),
        ("NOT A NAME", Ok(None)),
        ("cafe", Err(Code::InvalidArgument)),
        ("sha256:", Err(Code::InvalidArgument)),
    ] {
        let found = image::find(&images, name).map_err(|status| status.code());
        let found = found.map(|found| found.map(|image| image.id.as_str()));
        assert_eq!(found, expected, "{name}");
    }

    let tags = ["1", "2"].map(|tag| {
        image(
            &format!("beef{tag}"),
            format!("docker.io/library/web:{tag}"),
        )
    });
    for (filter, count) in [
        ("web", 2),
        ("docker.io/library/web", 2),
        ("web:2", 1),
        ("beef1", 1),
        ("we", 0),
    ] {
        assert_eq!(
            image::matching(&tags, filter).unwrap().len(),
            count,
            "{filter}"
        );
    }
}

#[test]
fn a_login_is_sent_only_to_its_registry() {
    // `YTpi` is the base64 of `a:b`.
    let login = Some(Credential::from_cri_request("a", "b"));
    for (server, auth, expected) in [
        ("", "YTpi", Ok(login.clone())),
        ("https://index.docker.io/v1/", "YTpi", Ok(login)),
        ("example.com", "YTpi", Ok(None)),
        ("", "", Ok(None)),
        ("", "?", Err(Code::InvalidArgument)),
    ] {
        let auth = cri::Auth {
            server_address: server.into(),
            auth: auth.into(),
            ..Default::default()
        };
        let found = image::credential(&auth, &Reference::parse("busybox").unwrap());
        assert_eq!(found.map_err(|status| status.code()), expected, "{server}");
    }
}

#[test]
fn each_stage_is_reported_once_and_in_order() {
    let pod = || "pod".to_owned();
    let id = || "new".to_owned();
    // The tracker turns the runtime's transitions into CRI events, written here as `id:stage`. It
    // fills in skipped stages, and reports nothing for a repeated stage or an unknown container.
    let mut tracker = Tracker::new(&snapshot());
    for (transition, expected) in [
        (Transition::SandboxCreated { pod: pod() }, "sandbox:Created"),
        (Transition::SandboxCreated { pod: pod() }, ""),
        (Transition::Exited { id: id() }, ""),
        (
            Transition::Started {
                pod: pod(),
                id: id(),
            },
            "sandbox:Started new:Created new:Started",
        ),
        (Transition::SandboxCreated { pod: pod() }, ""),
        (Transition::Removed { id: id() }, "new:Stopped new:Deleted"),
        (Transition::Exited { id: id() }, ""),
        (Transition::Removed { id: id() }, ""),
        (
            Transition::SandboxRemoved { pod: pod() },
            "sandbox:Stopped sandbox:Deleted",
        ),
        // In the initial snapshot, `aa1` is running and `aa2` has already exited.
        (Transition::Exited { id: "aa1".into() }, "aa1:Stopped"),
        (Transition::Exited { id: "aa2".into() }, ""),
    ] {
        let events = tracker.apply(transition.clone());
        let events = Vec::from_iter(
            events
                .iter()
                .map(|event| format!("{}:{:?}", event.id, event.stage)),
        );
        let events = events.join(" ").replace(&sandbox_id("pod"), "sandbox");
        assert_eq!(events, expected, "{transition:?}");
    }
    assert!(tracker.containers_of("pod").is_empty());
}

#[test]
fn an_event_names_its_pod_even_after_the_sandbox_is_deleted() {
    for (pod, containers) in [("p1", 2), ("deleted", 0)] {
        let event = events::Event {
            pod: pod.into(),
            id: "a".into(),
            stage: events::Stage::Deleted,
        };
        let message = event.message(&snapshot(), Timestamp::UNIX_EPOCH);
        assert_eq!(message.sandbox.unwrap().metadata.unwrap().uid, pod);
        assert_eq!(message.containers.len(), containers);
    }
}

#[test]
fn a_cri_subscriber_that_never_reads_is_dropped_and_others_are_not() {
    let feed = Feed::default();
    let stalled = feed.subscribe().unwrap();
    let mut reading = feed.subscribe().unwrap();
    for _ in 0..2 * events::MAX_QUEUED_TRANSITIONS {
        feed.publish(|| Transition::Removed { id: "a".into() });
        assert!(reading.try_recv().is_ok());
    }
    assert!(stalled.is_closed());
    assert_eq!(stalled.len(), events::MAX_QUEUED_TRANSITIONS);
    let others = Vec::from_iter(std::iter::from_fn(|| feed.subscribe()));
    assert_eq!(others.len() + 1, events::MAX_SUBSCRIBERS);
}

#[test]
fn unread_cri_responses_are_limited_per_connection_and_in_total() {
    let response = Bytes::from(vec![0; MIB]);
    let fill =
        |budget: &Budget| Vec::from_iter(std::iter::from_fn(|| budget.hold(response.clone())));
    // A budget belongs to one connection. `hold` counts a response against it until the response
    // is dropped, and returns `None` if it does not fit.
    let first = Budget::default();
    let unread = fill(&first);
    assert_eq!(unread.len() * MIB, budget::CONNECTION_LIMIT);
    let others = Vec::from_iter((0..10).flat_map(|_| fill(&first.for_another_connection())));
    assert_eq!((unread.len() + others.len()) * MIB, budget::TOTAL_LIMIT);
    // A small response is not counted, so it is sent even when the budget is used up.
    assert!(
        first
            .hold(response.slice(..budget::MAX_UNCOUNTED_BYTES))
            .is_some()
    );
    drop(unread);
    assert!(first.hold(response).is_some());
}
