//! Serves `/healthz`, `/metrics/slis` and `/debug/components`. The node has the kubelet's three
//! health checks, and one check for each *component*, a named and supervised task of the daemon.
//!
//! Responses follow `k8s.io/apiserver/pkg/server/healthz`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use caravel_exporter::text::family;
use caravel_supervisor::Statuses;
use http::{Response, StatusCode};
use parking_lot::Mutex;

use crate::message::{Body, json, not_found, respond, text};
use crate::query::Query;

/// The name of the component that corresponds to the kubelet's sync loop.
pub const SYNC_LOOP: &str = "pods";

pub(crate) struct HealthChecks {
    /// The current status of each component.
    statuses: Statuses,
    /// How often each check was reported as passed and as failed, by check name.
    counts: Mutex<BTreeMap<String, Counts>>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    successes: u64,
    errors: u64,
}

struct Check {
    name: String,
    problem: Option<String>,
}

impl HealthChecks {
    pub fn new(statuses: Statuses) -> Self {
        Self {
            statuses,
            counts: Mutex::default(),
        }
    }

    fn evaluate(&self) -> Vec<Check> {
        let check = |name: &str, problem| Check {
            name: name.to_owned(),
            problem,
        };
        let sync_loop = match self.statuses.get(SYNC_LOOP) {
            Some(status) => status.problem(),
            None => Some("is not running".to_owned()),
        };
        // `ping` and `log` never have a problem.
        let mut checks = vec![
            check("ping", None),
            check("log", None),
            check("syncloop", sync_loop),
        ];
        for status in self.statuses.list() {
            checks.push(check(&status.name, status.problem()));
        }
        checks
    }

    fn count(&self, check: &Check) {
        let mut counts = self.counts.lock();
        let counts = counts.entry(check.name.clone()).or_default();
        match check.problem {
            Some(_) => counts.errors += 1,
            None => counts.successes += 1,
        }
    }

    /// Serves `/healthz`. The response lists the checks if one fails, or with `verbose`.
    pub fn all(&self, query: &Query) -> Response<Body> {
        let mut excluded = BTreeSet::from_iter(query.all("exclude"));
        let mut lines = String::new();
        let mut has_failed = false;
        for check in self.evaluate() {
            let name = &check.name;
            if excluded.remove(name) {
                let _ = writeln!(lines, "[+]{name} excluded: ok");
                continue;
            }
            self.count(&check);
            has_failed |= check.problem.is_some();
            let _ = match check.problem {
                Some(_) => writeln!(lines, "[-]{name} failed: reason withheld"),
                None => writeln!(lines, "[+]{name} ok"),
            };
        }
        if !excluded.is_empty() {
            let names = Vec::from_iter(excluded.iter().map(|name| format!("{name:?}"))).join(",");
            let _ = writeln!(
                lines,
                "warn: some health checks cannot be excluded: no matches for {names}"
            );
        }
        if has_failed {
            text(
                StatusCode::INTERNAL_SERVER_ERROR,
                &format!("{lines}healthz check failed\n"),
            )
        } else if query.text("verbose").is_some() {
            text(StatusCode::OK, &format!("{lines}healthz check passed\n"))
        } else {
            text(StatusCode::OK, "ok")
        }
    }

    /// Serves `/healthz/NAME`, which includes the reason for a failure.
    pub fn single(&self, name: &str) -> Response<Body> {
        let Some(check) = self.evaluate().into_iter().find(|check| check.name == name) else {
            return not_found();
        };
        self.count(&check);
        match check.problem {
            Some(problem) => text(
                StatusCode::INTERNAL_SERVER_ERROR,
                &format!("internal server error: {name} {problem}\n"),
            ),
            None => text(StatusCode::OK, "ok"),
        }
    }

    pub fn components(&self) -> Response<Body> {
        json(&serde_json::json!(self.statuses.list()))
    }

    /// Serves `/metrics/slis`. `family` writes the `# HELP` and `# TYPE` lines of a metric.
    pub fn slis(&self) -> Response<Body> {
        let mut results = String::new();
        family(
            &mut results,
            "kubernetes_healthcheck",
            "gauge",
            "1 if the health check passes.",
        );
        let mut totals = String::new();
        family(
            &mut totals,
            "kubernetes_healthchecks_total",
            "counter",
            "Results of health checks.",
        );
        for Check { name, problem } in self.evaluate() {
            let passes = u8::from(problem.is_none());
            let _ = writeln!(
                results,
                "kubernetes_healthcheck{{name=\"{name}\",type=\"healthz\"}} {passes}"
            );
            let counts = self.counts.lock().get(&name).copied().unwrap_or_default();
            for (status, count) in [("success", counts.successes), ("error", counts.errors)] {
                let _ = writeln!(
                    totals,
                    "kubernetes_healthchecks_total{{name=\"{name}\",status=\"{status}\",type=\"healthz\"}} {count}"
                );
            }
        }
        respond(StatusCode::OK, caravel_exporter::TEXT, results + &totals)
    }
}
