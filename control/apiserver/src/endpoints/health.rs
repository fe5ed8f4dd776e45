//! `/version`, `/livez`, `/readyz`, `/healthz`, and the results of their checks as metrics.

use crate::connection::body::Body;
use crate::connection::peer::Peer;
use crate::encoding::respond;
use crate::encoding::respond::text;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_api::release::{GIT_VERSION, MAJOR, MINOR};
use caravel_exporter::Families;
use caravel_exporter::prometheus::IntCounterVec;
use caravel_store::Store;
use caravel_supervisor::Statuses;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use serde_json::json;
use tokio_util::sync::CancellationToken;

/// The inputs of the health checks.
pub(crate) struct HealthChecks {
    store: Store,
    /// The status of the daemon's *components*: its supervised loops, such as the scheduler.
    components: Statuses,
    pub shutting_down: CancellationToken,
    /// Counts the successes and errors of each check.
    result_counts: IntCounterVec,
}

impl HealthChecks {
    pub(crate) fn new(
        store: Store,
        components: Statuses,
        shutting_down: CancellationToken,
    ) -> Self {
        // This counter belongs to `/metrics/slis`, so it is not in the registry of `/metrics`.
        let result_counts = Families::default().counter(
            "kubernetes_healthchecks_total",
            "Results of health checks.",
            &["name", "type", "status"],
        );
        Self {
            store,
            components,
            shutting_down,
            result_counts,
        }
    }

    fn count_result(&self, name: &str, endpoint: &str, status: &str) {
        self.result_counts
            .with_label_values(&[name, endpoint, status])
            .inc();
    }
}

/// Serves `/version`.
pub(crate) fn version(context: &RequestContext) -> Response<Body> {
    let go_arch = match std::env::consts::ARCH {
        "aarch64" => "arm64",
        "x86_64" => "amd64",
        other => other,
    };
    let json = version_json(&format!("linux/{go_arch}"));
    respond::document(StatusCode::OK, json, context.accepted)
}

fn version_json(platform: &str) -> bytes::Bytes {
    let document = json!({
        "major": MAJOR,
        "minor": MINOR,
        "gitVersion": GIT_VERSION,
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none (Rust)",
        "compiler": "rustc",
        "platform": platform,
    });
    document.to_string().into()
}

/// The name of a check, as `?verbose` prints it, and the function that runs the check.
type Check = (&'static str, fn(&HealthChecks) -> Result<(), &'static str>);

/// The checks that all three health endpoints run.
const CHECKS: &[Check] = &[
    ("ping", |_| Ok(())),
    ("log", |_| Ok(())),
    ("store", |health| {
        if health.store.status().healthy {
            Ok(())
        } else {
            Err("the store has stopped after a disk error")
        }
    }),
];

/// The additional checks of `/readyz`.
const READY: &[Check] = &[
    ("leader", |health| {
        if *health.store.contact().borrow() {
            Ok(())
        } else {
            Err("no contact with a leader that has quorum")
        }
    }),
    ("shutdown", |health| {
        if health.shutting_down.is_cancelled() {
            Err("process is shutting down")
        } else {
            Ok(())
        }
    }),
];

/// Whether `/readyz` would succeed.
pub(crate) fn is_ready(health: &HealthChecks) -> bool {
    CHECKS
        .iter()
        .chain(READY)
        .all(|(_, run)| run(health).is_ok())
}

/// Runs the checks of `endpoint`, such as `readyz`. Returns the name of each check, with its
/// problem if it fails.
///
/// Only `/healthz` checks the components: a failing controller must neither take a server out of a
/// load balancer nor cause the server to be killed.
fn run_checks(health: &HealthChecks, endpoint: &str) -> Vec<(String, Option<String>)> {
    let mut results: Vec<_> = CHECKS
        .iter()
        .chain(if endpoint == "readyz" { READY } else { &[] })
        .map(|(name, run)| ((*name).to_owned(), run(health).err().map(str::to_owned)))
        .collect();
    if endpoint == "healthz" {
        for status in health.components.list() {
            let problem = status.problem();
            results.push((status.name, problem));
        }
    }
    results
}

/// Serves `/debug/components`.
pub(crate) fn components(health: &HealthChecks) -> Result<Response<Body>, ApiError> {
    let json = serde_json::to_vec(&health.components.list()).map_err(ApiError::internal)?;
    Ok(respond::plain(
        StatusCode::OK,
        "application/json",
        json.into(),
    ))
}

/// Serves `/livez`, `/readyz`, `/healthz` and single checks such as `/readyz/leader`.
pub(crate) fn check(
    health: &HealthChecks,
    context: &RequestContext,
    path: &str,
    peer: Option<&Peer>,
) -> Result<Response<Body>, ApiError> {
    let mut parts = path.trim_start_matches('/').splitn(2, '/');
    // For `/readyz/leader`, `endpoint` is `readyz` and `single_check` is `leader`.
    let endpoint = parts.next().unwrap_or_default();
    let single_check = parts.next();
    let mut results = run_checks(health, endpoint);
    if let Some(wanted) = single_check {
        results.retain(|(name, _)| name == wanted);
    }
    if results.is_empty() {
        return Err(ApiError::no_such_resource());
    }
    // A component's error is shown only to an authenticated user who requests that single check.
    // The error is left out of the list of all checks, which everybody may read, because a panic's
    // message may quote any object.
    let shows_reasons = single_check.is_some() && !context.user.is_anonymous();
    let excluded: Vec<&str> = context.query.all("exclude").collect();
    let mut lines = String::new();
    let mut failed = false;
    for (name, problem) in results {
        if excluded.contains(&name.as_str()) {
            lines.push_str(&format!("[+]{name} excluded: ok\n"));
            continue;
        }
        let Some(why) = problem else {
            health.count_result(&name, endpoint, "success");
            lines.push_str(&format!("[+]{name} ok\n"));
            continue;
        };
        health.count_result(&name, endpoint, "error");
        failed = true;
        tracing::warn!(check = name, why, "health check failed");
        let reason = if shows_reasons || has_public_reason(&name) {
            why.as_str()
        } else {
            "reason withheld"
        };
        lines.push_str(&format!("[-]{name} failed: {reason}\n"));
    }
    let mut response = if failed {
        text(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{lines}{endpoint} check failed\n"),
        )
    } else if context.query.get("verbose").is_some() && single_check.is_none() {
        text(StatusCode::OK, format!("{lines}{endpoint} check passed\n"))
    } else {
        text(StatusCode::OK, "ok")
    };
    add_date(response.headers_mut(), endpoint);
    if endpoint == "readyz" {
        add_readyz_headers(response.headers_mut(), &health.store, peer, failed);
    }
    Ok(response)
}

/// The checks in this file fail with constant texts, which anybody may read.
fn has_public_reason(name: &str) -> bool {
    CHECKS.iter().chain(READY).any(|(known, _)| *known == name)
}

/// The `Date` of `/readyz` is the cluster's time, which is corrected if this machine's clock is
/// wrong. Nodes use it to decide when to renew their certificates. The other endpoints give this
/// machine's own time, so that `caravel doctor` can detect a wrong clock.
fn add_date(headers: &mut HeaderMap, endpoint: &str) {
    let now = if endpoint == "readyz" {
        caravel_api::time::now()
    } else {
        caravel_api::time::local()
    };
    let date = now.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
    if let Ok(value) = date.parse() {
        headers.insert(http::header::DATE, value);
    }
}

fn add_readyz_headers(headers: &mut HeaderMap, store: &Store, peer: Option<&Peer>, failed: bool) {
    // This header tells a node which cluster this is.
    let id = store.identity().cluster;
    if let Ok(cluster) = format!("{id:032x}/{}", store.generation()).parse() {
        headers.insert(caravel_rpc::CLUSTER, cluster);
    }
    // From the source address that the server sees, a node learns whether it is behind NAT.
    if let Some(address) = peer.and_then(|peer| peer.address)
        && let Ok(source) = address.ip().to_canonical().to_string().parse()
    {
        headers.insert(caravel_rpc::SOURCE, source);
    }
    // This header lets load balancers send fewer requests to the leader.
    if !failed && store.leadership().borrow().is_some() {
        headers.insert(caravel_rpc::LEADS, HeaderValue::from_static("true"));
    }
}

/// `/metrics/slis`: the current result of each health check, and the counts of the results that
/// clients have received.
pub(crate) fn slis(health: &HealthChecks) -> Response<Body> {
    let mut page = String::new();
    let help = "The result of a health check: 1 if it passes.";
    caravel_exporter::text::family(&mut page, "kubernetes_healthcheck", "gauge", help);
    let mut counts = String::new();
    let total = "kubernetes_healthchecks_total";
    caravel_exporter::text::family(&mut counts, total, "counter", "Results of health checks.");
    for endpoint in ["healthz", "livez", "readyz"] {
        for (name, problem) in run_checks(health, endpoint) {
            let passes = u8::from(problem.is_none());
            page += &format!(
                "kubernetes_healthcheck{{name=\"{name}\",type=\"{endpoint}\"}} {passes}\n"
            );
            for status in ["success", "error"] {
                let count = health
                    .result_counts
                    .with_label_values(&[name.as_str(), endpoint, status])
                    .get();
                counts += &format!(
                    "{total}{{name=\"{name}\",status=\"{status}\",type=\"{endpoint}\"}} {count}\n"
                );
            }
        }
    }
    respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        (page + &counts).into(),
    )
}
