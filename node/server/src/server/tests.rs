//! Tests the health, metrics and volume endpoints of the kubelet API, with a fake runtime and
//! machine. A *component* is a named, supervised task of the daemon, and has its own health
//! check.

use std::io;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use caravel_auth::Authority;
use caravel_node_state::machine::Machine;
use caravel_supervisor::{Status, supervise};
use caravel_volumes::space::Space;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::auth::access::{Access, AccessError};
use crate::auth::attributes::Attributes;

const API_SERVER: &str = "system:kube-apiserver";

/// A fake of TokenReviews and SubjectAccessReviews, in which each token equals its user's name. The
/// user "scraper" may read metrics and health. Reviewing the token "broken" returns an error.
struct Reviews;

#[async_trait]
impl Access for Reviews {
    async fn authenticate(&self, token: &str) -> Result<Option<Caller>, AccessError> {
        if token == "broken" {
            return Err(AccessError::Token(kube::Error::Service("gone".into())));
        }
        Ok(["scraper", "nobody"].contains(&token).then(|| Caller {
            name: token.to_owned(),
            ..Caller::default()
        }))
    }

    async fn authorize(
        &self,
        caller: &Caller,
        attributes: &Attributes,
        subresource: &str,
    ) -> Result<bool, AccessError> {
        assert_eq!(attributes.node, "n1");
        let is_granted = ["metrics", "healthz"].contains(&subresource);
        Ok(caller.name == "scraper" && attributes.verb == "get" && is_granted)
    }
}

struct FakeMachine;

impl MachineInfo for FakeMachine {
    fn read(&self, _: &Path) -> Machine {
        Machine::default()
    }

    /// The available and the total bytes.
    fn memory(&self) -> Option<(i64, i64)> {
        Some((300, 1000))
    }

    fn pods_working_set(&self, _: &str) -> u64 {
        0
    }

    fn pids(&self) -> Option<(i64, i64)> {
        None
    }

    fn cpu_nanos(&self) -> u64 {
        2_500_000_000
    }

    fn cgroup_cpu_nanos(&self, _: &str) -> u64 {
        0
    }

    fn space(&self, _: &Path) -> io::Result<Space> {
        Ok(Space::default())
    }

    fn system_file(&self, _: &Path) -> Option<String> {
        None
    }
}

pub(crate) fn certificates(authority: &Authority) -> Certificates {
    let serving = authority
        .issue_server(&["n1".into()], &["127.0.0.1".parse().unwrap()])
        .unwrap();
    Certificates {
        cert: serving.cert_pem,
        key: serving.key_pem,
        client_ca: authority.ca_pem(),
    }
}

pub(crate) struct Fixture {
    pub state: Arc<State>,
    _directory: tempfile::TempDir,
    _supervisor: AbortOnDropHandle<()>,
}

impl Fixture {
    /// Starts two components: `pods`, which stands for the kubelet's sync loop, and `extra`, which
    /// does not count towards readiness. The components in `failing` have failed, and wait for
    /// their restart.
    pub async fn start(failing: &[&str]) -> Self {
        let component = |name| {
            Component::restarting(name, failing.contains(&name), |fails| async move {
                if fails {
                    Err::<(), _>(io::Error::other("broken"))
                } else {
                    std::future::pending().await
                }
            })
        };
        let components = vec![component("pods"), component("extra").auxiliary()];
        let statuses = Statuses::default();
        let shared = statuses.clone();
        let supervisor = caravel_host::spawn(async move {
            supervise(components, &shared, CancellationToken::new())
                .await
                .unwrap();
        });
        // On a paused clock, this returns once every other task is idle.
        tokio::time::sleep(Duration::from_millis(1)).await;

        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let settings = Settings {
            node: "n1".into(),
            paths: NodePaths {
                disk_reserve: Arc::new(|_| 0),
                kubelet: root.into(),
                volumes: root.join("volumes"),
                data: root.into(),
                run: root.into(),
                cgroup_parent: "/nonexistent".into(),
            },
            introspection: Introspection::default(),
            client_certificate_expiry: Some(0),
            serving_certificate_expiry: Some(0),
        };
        let pods = Pods::default();
        let retention = caravel_logs::Retention {
            max_bytes: 0,
            max_age: Duration::ZERO,
        };
        let state = State {
            metrics: registry(&settings, &pods, &statuses).unwrap(),
            recorder: Arc::new(Recorder::new("n1", root)),
            node: settings.node,
            paths: settings.paths,
            introspection: settings.introspection,
            pods,
            runtime: Arc::new(caravel_runtime::fake::Fake::default()),
            machine: Arc::new(FakeMachine),
            mounter: Arc::new(caravel_volumes::FakeMounter::default()),
            access: Arc::new(Reviews),
            health: HealthChecks::new(statuses),
            image_peers: None,
            log_search: LogSearch::new(KeptLogs::open(root, &root.join("pods"), retention)),
            cpu_rates: Default::default(),
            tree_sizes: Default::default(),
            volume_jobs: Default::default(),
            measuring_claims: Default::default(),
        };
        Self {
            state: Arc::new(state),
            _directory: directory,
            _supervisor: AbortOnDropHandle::new(supervisor),
        }
    }

    async fn send(&self, user: &str, method: &str, path: &str) -> (u16, String) {
        let caller = Caller {
            name: user.into(),
            ..Caller::default()
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .body(Bytes::new());
        let response = Server(self.state.clone())
            .handle(caller, request.unwrap())
            .await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.send(API_SERVER, "GET", path).await
    }
}

#[tokio::test(start_paused = true)]
async fn health_checks_report_the_state_of_the_components() {
    let report = |rest| format!("[+]ping ok\n[+]log ok\n[+]syncloop ok\n[+]pods ok\n{rest}\n");
    // The failing component, the path after `/healthz`, and the expected response.
    for (failing, path, status, body) in [
        ("", "", 200, "ok"),
        (
            "",
            "?verbose",
            200,
            &report("[+]extra ok\nhealthz check passed"),
        ),
        ("", "/unknown", 404, "404 page not found\n"),
        (
            "extra",
            "",
            500,
            &report("[-]extra failed: reason withheld\nhealthz check failed"),
        ),
        ("extra", "?exclude=extra", 200, "ok"),
        ("extra", "/syncloop", 200, "ok"),
        (
            "extra",
            "/extra",
            500,
            "internal server error: extra is restarting: broken\n",
        ),
        (
            "pods",
            "/syncloop",
            500,
            "internal server error: syncloop is restarting: broken\n",
        ),
        ("pods", "/ping", 200, "ok"),
    ] {
        let fixture = Fixture::start(&[failing]).await;
        let response = fixture.get(&format!("/healthz{path}")).await;
        assert_eq!(response, (status, body.to_owned()), "{failing} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn components_are_listed_for_authorized_users_and_in_metrics() {
    let fixture = Fixture::start(&["extra"]).await;
    let (_, body) = fixture.get(caravel_supervisor::PATH).await;
    let list: Vec<Status> = serde_json::from_str(&body).unwrap();
    let health = list
        .iter()
        .map(|status| (&*status.name, status.problem().is_none()));
    assert_eq!(Vec::from_iter(health), [("pods", true), ("extra", false)]);

    let forbidden = fixture
        .send("scraper", "GET", caravel_supervisor::PATH)
        .await;
    assert_eq!(forbidden.0, 403);
    assert_eq!(
        forbidden,
        fixture.send("scraper", "GET", "/debug/warnings").await
    );

    // This request runs the health checks, whose results the SLI metrics report.
    fixture.get("/healthz").await;
    for (path, expected) in [
        ("/metrics/slis", r#"{name="extra",type="healthz"} 0"#),
        (
            "/metrics/slis",
            r#"{name="extra",status="error",type="healthz"} 1"#,
        ),
        ("/metrics", r#"component="extra""#),
    ] {
        let (_, body) = fixture.get(path).await;
        assert!(body.contains(expected), "{expected} is not in {body}");
    }
}

#[tokio::test]
async fn the_metrics_endpoints_report_the_fake_machine() {
    let fixture = Fixture::start(&[]).await;
    let (_, body) = fixture.get("/metrics/resource").await;
    for expected in [
        "\nnode_cpu_usage_seconds_total 2.500000000 ",
        "\nnode_memory_working_set_bytes 700 ",
    ] {
        assert!(body.contains(expected), "{expected} is not in {body}");
    }
    for path in ["/metrics/pods", "/metrics/changes"] {
        assert_eq!(
            fixture.send(API_SERVER, "POST", path).await.0,
            200,
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_volume_is_created_and_deleted() {
    let fixture = Fixture::start(&[]).await;
    let directory = fixture.state.paths.volumes.join("pvc-1");
    for (method, exists) in [("PUT", true), ("DELETE", false)] {
        let response = fixture
            .send(API_SERVER, method, "/volumes/pvc-1?node=n1")
            .await;
        assert_eq!(response, (200, directory.display().to_string()));
        assert_eq!(directory.exists(), exists);
    }
}

#[tokio::test]
async fn a_port_in_use_stops_the_daemon() {
    let occupant = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupant.local_addr().unwrap();
    let fixture = Fixture::start(&[]).await;
    let certificates = certificates(&Authority::create("https://ours").unwrap());
    let listener = Server(fixture.state.clone()).listener(address, certificates);
    let stopped = supervise(
        vec![listener],
        &Statuses::default(),
        CancellationToken::new(),
    )
    .await;
    let message = caravel_http::describe(&stopped.unwrap_err());
    let expected = format!("listen on {address} for the node's API: Address");
    assert!(message.contains(&expected), "{message}");
}
