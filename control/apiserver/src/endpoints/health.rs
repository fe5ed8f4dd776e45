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
use http::{HeaderValue, Response, StatusCode};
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
}

/// Serves `/version`.
pub(crate) fn version(context: &RequestContext) -> Response<Body> {
    let platform = match std::env::consts::ARCH {
        "aarch64" => "linux/arm64",
        "x86_64" => "linux/amd64",
        other => {
            return respond::document(
                StatusCode::OK,
                version_json(&format!("linux/{other}")),
                context.accepted,
            );
        }
    };
    respond::document(StatusCode::OK, version_json(platform), context.accepted)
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
        .all(|(_, check)| check(health).is_ok())
}

/// Runs the checks of the endpoint `kind`, such as `readyz`. Returns the name of each check, with
/// its problem if it fails.
///
/// Only `/healthz` checks the components: a failing controller must neither take a server out of a
/// load balancer nor cause the server to be killed.
fn results(health: &HealthChecks, kind: &str) -> Vec<(String, Option<String>)> {
    let mut results: Vec<_> = CHECKS
        .iter()
        .chain(if kind == "readyz" { READY } else { &[] })
        .map(|(name, check)| ((*name).to_owned(), check(health).err().map(str::to_owned)))
        .collect();
    if kind == "healthz" {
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
    let kind = parts.next().unwrap_or_default();
    let only = parts.next();
    // A component's error is shown only to an authenticated user who requests that single check.
    // The error is left out of the list of all checks, which everybody may read, because a panic's
    // message may quote any object.
    let shows_reasons = only.is_some() && !context.user.is_anonymous();
    let checks = results(health, kind).into_iter();
    let excluded: Vec<&str> = context.query.all("exclude").collect();
    let (mut lines, mut failed, mut found) = (String::new(), false, false);
    for (name, problem) in checks.filter(|(name, _)| only.is_none_or(|only| only == *name)) {
        found = true;
        if excluded.contains(&name.as_str()) {
            lines.push_str(&format!("[+]{name} excluded: ok\n"));
            continue;
        }
        let status = if problem.is_none() {
            "success"
        } else {
            "error"
        };
        health
            .result_counts
            .with_label_values(&[name.as_str(), kind, status])
            .inc();
        match problem {
            None => lines.push_str(&format!("[+]{name} ok\n")),
            Some(why) => {
                failed = true;
                tracing::warn!(check = name, why, "health check failed");
                let is_fixed_text = CHECKS.iter().chain(READY).any(|(check, _)| *check == name);
                let why = if shows_reasons || is_fixed_text {
                    &why
                } else {
                    "reason withheld"
                };
                lines.push_str(&format!("[-]{name} failed: {why}\n"));
            }
        }
    }
    if !found {
        return Err(ApiError::no_such_resource());
    }
    let mut response = if failed {
        text(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{lines}{kind} check failed\n"),
        )
    } else if context.query.get("verbose").is_some() && only.is_none() {
        text(StatusCode::OK, format!("{lines}{kind} check passed\n"))
    } else {
        text(StatusCode::OK, "ok")
    };
    // The `Date` of `/readyz` is the cluster's time, which is corrected if this machine's clock is
    // wrong. Nodes use it to decide when to renew their certificates. The other endpoints give this
    // machine's own time, so that `caravel doctor` can detect a wrong clock.
    let date = if kind == "readyz" {
        caravel_api::time::now()
    } else {
        caravel_api::time::local()
    };
    let date = date.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
    if let Ok(date) = date.parse() {
        response.headers_mut().insert(http::header::DATE, date);
    }
    if kind == "readyz" {
        // These headers tell a node which cluster this is, and the source address that the server
        // sees. From that address, the node learns whether it is behind NAT.
        let id = health.store.identity().cluster;
        if let Ok(cluster) = format!("{id:032x}/{}", health.store.generation()).parse() {
            response.headers_mut().insert(caravel_rpc::CLUSTER, cluster);
        }
        let source = peer.and_then(|peer| peer.address);
        if let Some(Ok(source)) =
            source.map(|address| address.ip().to_canonical().to_string().parse())
        {
            response.headers_mut().insert(caravel_rpc::SOURCE, source);
        }
    }
    // This header lets load balancers send fewer requests to the leader.
    if kind == "readyz" && !failed && health.store.leadership().borrow().is_some() {
        let headers = response.headers_mut();
        headers.insert(caravel_rpc::LEADS, HeaderValue::from_static("true"));
    }
    Ok(response)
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
    for kind in ["healthz", "livez", "readyz"] {
        for (name, problem) in results(health, kind) {
            let passes = u8::from(problem.is_none());
            page +=
                &format!("kubernetes_healthcheck{{name=\"{name}\",type=\"{kind}\"}} {passes}\n");
            for status in ["success", "error"] {
                let count = health
                    .result_counts
                    .with_label_values(&[name.as_str(), kind, status])
                    .get();
                counts += &format!(
                    "{total}{{name=\"{name}\",status=\"{status}\",type=\"{kind}\"}} {count}\n"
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
