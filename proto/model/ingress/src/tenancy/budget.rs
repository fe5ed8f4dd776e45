//! The memory budget for the Ingresses of one namespace (`docs/project/pools.md`). Costs are upper
//! estimates of the bytes that a proxy uses, and also bound the time to compile an Ingress. The
//! rules of an Ingress are *served* in order until the budget is used up, and the rest are ignored.
//!
//! No cost may rise in a later release, or an upgrade would stop serving rules of a namespace whose
//! budget is full. That is why nginx snippets and host aliases have a
//! [separate budget](crate::tenancy::extras).

use std::collections::HashSet;

use caravel_gateway::pattern::is_literal;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressRule, IngressSpec};

use crate::class::is_recorded_as_ours;
use crate::options::path_pattern::looks_like_regex;
use crate::options::{NGINX, PREFIX, foreign};
use crate::tenancy::claims;
use crate::tenancy::served;

pub const BUDGET: usize = 16 << 20;

// These are the fixed costs of the parts of an Ingress. The length of each part's text is added.
const INGRESS_COST: usize = 1024;
const ANNOTATION_COST: usize = 256;
/// The cost of each byte of an annotation. It is more than 1, because an invalid annotation is
/// quoted in an error message, with escapes.
const ANNOTATION_BYTE_COST: usize = 12;
/// The cost of a *foreign* annotation, which is meant for another Ingress controller such as
/// ingress-nginx. It is high enough for `enable-cors`, which allocates the default lists of methods
/// and headers.
const FOREIGN_ANNOTATION_COST: usize = 768;
const HOST_COST: usize = 704;
const PATH_COST: usize = 288;
/// The cost of a path segment. It accounts for CPU time rather than memory, because each segment of
/// a prefix is hashed and looked up.
const SEGMENT_COST: usize = 32;
/// The cost of a Service port, with its counters.
const BACKEND_COST: usize = 1408;
const SECRET_COST: usize = 256;
/// The extra cost of a path in an Ingress with a foreign annotation. Such an annotation can
/// turn the path into a regular expression or a canary rule, or restrict access to it, all of
/// which need more index entries.
pub(crate) const ANNOTATED_PATH_COST: usize = 512;
/// The cost of a regular expression, which is twice the size limit of a compiled expression.
pub(crate) const REGEX_COST: usize = 32 << 10;

/// The cost of the served part of an Ingress.
pub fn cost(ingress: &Ingress) -> usize {
    let Some((spec, rules)) = served::part(ingress) else {
        return 0;
    };
    totals(ingress, spec, rules).last().unwrap_or_default()
}

/// Returns how many rules of `new` are served, or `None` if all are. `old` is the stored version of
/// the Ingress, and `others` is the cost of the namespace's other Ingresses.
///
/// An Ingress that was stored by a release without budgets may keep its current cost, even if that
/// exceeds the budget.
pub fn limit(new: &Ingress, old: Option<&Ingress>, others: usize) -> Option<usize> {
    // An Ingress whose class belongs to another controller is not limited.
    let spec = new.spec.as_ref().filter(|_| is_recorded_as_ours(new))?;
    let rules = spec.rules.as_deref().unwrap_or_default();
    let free = BUDGET.saturating_sub(others);
    // The index of the first rule that does not fit is also the number of rules that fit. If
    // all rules fit, there is no such index, and `?` returns `None`.
    let first_rule_over = |room: usize| totals(new, spec, rules).position(|total| total > room);
    let fitting_rules = first_rule_over(free)?;
    if let Some(old) = old
        && predates_budgets(old)
    {
        let old_cost = cost(old);
        if old_cost > free {
            return first_rule_over(old_cost);
        }
    }
    Some(fitting_rules)
}

/// Whether the Ingress was stored by a release without budgets. Those releases did not record when
/// each host was added (its *rank*), so `claims::ranks` falls back to the creation time.
fn predates_budgets(ingress: &Ingress) -> bool {
    let mut ranks = claims::ranks(ingress).into_values();
    ranks.any(|rank| rank == claims::created(ingress))
}

/// The running total of the cost after each rule. An Ingress without rules yields one total.
fn totals<'a>(
    ingress: &Ingress,
    spec: &'a IngressSpec,
    rules: &'a [IngressRule],
) -> impl Iterator<Item = usize> + use<'a> {
    let mut backends = ChargedBackends::default();
    let mut total = base_cost(ingress, spec);
    if let Some(backend) = &spec.default_backend {
        total += backends.charge(backend);
    }
    let surcharges = PathSurcharges::of(ingress);
    let total_without_rules = rules.is_empty().then_some(total);
    let total_after_each_rule = rules.iter().map(move |rule| {
        total += rule_cost(rule, &surcharges, &mut backends);
        total
    });
    total_without_rules.into_iter().chain(total_after_each_rule)
}

/// The cost of a rule's host and paths, and of its backends that are not in `backends` yet.
fn rule_cost<'a>(
    rule: &'a IngressRule,
    surcharges: &PathSurcharges,
    backends: &mut ChargedBackends<'a>,
) -> usize {
    let mut total = HOST_COST + rule.host.as_ref().map_or(0, String::len);
    for path in rule.http.iter().flat_map(|http| &http.paths) {
        let text = path.path.as_deref().unwrap_or_default();
        let segments = text.bytes().filter(|byte| *byte == b'/').count();
        total += PATH_COST + text.len() + segments * SEGMENT_COST;
        total += surcharges.for_path(text);
        total += backends.charge(&path.backend);
    }
    total
}

/// The properties of an Ingress's annotations that make its paths more expensive.
struct PathSurcharges {
    /// Whether the Ingress has a foreign annotation, or another one that closes it.
    is_annotated: bool,
    enables_regexes: bool,
}

impl PathSurcharges {
    fn of(ingress: &Ingress) -> Self {
        let annotations = &ingress.metadata.annotations;
        let keys = || annotations.iter().flatten().map(|(key, _)| key);
        Self {
            is_annotated: (annotations.iter().flatten()).any(|(key, value)| {
                foreign::is_foreign(key) || foreign::is_guessed_guard(key, value)
            }),
            enables_regexes: keys()
                .filter_map(|key| key.strip_prefix(NGINX))
                .any(|name| matches!(name, "use-regex" | "rewrite-target")),
        }
    }

    fn for_path(&self, path: &str) -> usize {
        if !self.is_annotated {
            0
        } else if (self.enables_regexes && !is_literal(path)) || looks_like_regex(path) {
            ANNOTATED_PATH_COST + REGEX_COST
        } else {
            ANNOTATED_PATH_COST
        }
    }
}

/// The cost of the Ingress itself, its annotations and its `tls` entries.
fn base_cost(ingress: &Ingress, spec: &IngressSpec) -> usize {
    let meta = &ingress.metadata;
    let mut total = INGRESS_COST + meta.name.as_ref().map_or(0, String::len);
    for (key, value) in meta.annotations.iter().flatten() {
        if key.starts_with(PREFIX) {
            total += ANNOTATION_COST + ANNOTATION_BYTE_COST * (key.len() + value.len());
        } else if foreign::is_foreign(key) {
            total += FOREIGN_ANNOTATION_COST + ANNOTATION_BYTE_COST * (key.len() + value.len());
            // The value of an annotation named `*-pattern` is a regular expression.
            if key.ends_with("-pattern") {
                total += REGEX_COST;
            }
        }
    }
    for tls in spec.tls.iter().flatten() {
        total += SECRET_COST + tls.secret_name.as_ref().map_or(0, String::len);
        let hosts = tls.hosts.iter().flatten();
        total += hosts.map(|host| HOST_COST + host.len()).sum::<usize>();
    }
    total
}

/// The backends that an Ingress has already been charged for, by Service name, port number and
/// port name.
#[derive(Default)]
struct ChargedBackends<'a>(HashSet<(&'a str, Option<i32>, Option<&'a str>)>);

impl<'a> ChargedBackends<'a> {
    /// Records the backend and returns its cost, which is 0 if it was charged before.
    fn charge(&mut self, backend: &'a IngressBackend) -> usize {
        let Some(service) = &backend.service else {
            return 0;
        };
        let port = service.port.as_ref();
        let number = port.and_then(|port| port.number);
        let name = port.and_then(|port| port.name.as_deref());
        if self.0.insert((&service.name, number, name)) {
            BACKEND_COST + 2 * service.name.len()
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Table;
    use serde_json::json;

    fn ingress(hosts: usize) -> Ingress {
        let rules = Vec::from_iter((0..hosts).map(|host| json!({"host": host.to_string()})));
        let spec = json!({"ingressClassName": "caravel", "rules": rules});
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    #[test]
    fn rules_are_served_while_they_fit_and_those_of_an_older_release_stay() {
        // The cost of the other Ingresses that leaves exactly enough budget for this many hosts.
        let leaving = |hosts| BUDGET - cost(&ingress(hosts));
        let (older, mut current) = (ingress(3), ingress(3));
        claims::record(&mut current, None, |_| None);
        // Columns: the hosts of the new Ingress, its stored version, the cost of the other
        // Ingresses, and the expected limit. `older` was stored by a release without budgets, and
        // `current` has the ranks that this release records.
        #[rustfmt::skip] // a table
        let cases = [
            (3, None, leaving(3), None),
            (3, None, leaving(3) + 1, Some(2)),
            (3, None, leaving(1) + 1, Some(0)),
            (0, None, leaving(0), None),
            (0, None, 2 * BUDGET, Some(0)),
            // Only an Ingress of an older release may keep a cost that exceeds the budget.
            (3, Some(&current), leaving(1), Some(1)),
            (3, Some(&older), 2 * BUDGET, None),
            (5, Some(&older), 2 * BUDGET, Some(3)),
            (5, Some(&older), leaving(4), Some(4)),
        ];
        for (number, (hosts, old, others, expected)) in cases.into_iter().enumerate() {
            assert_eq!(limit(&ingress(hosts), old, others), expected, "{number}");
        }
    }

    #[test]
    fn what_fitted_in_release_0_4_still_fits() {
        let path = json!({"path": "//a", "pathType": "Prefix", "backend": {}});
        let rules = json!([{"host": "a"}, {"host": "b", "http": {"paths": [path]}}]);
        let spec = json!({"ingressClassName": "caravel", "rules": rules});
        for (name, value) in [
            ("server-alias", "c.test"),
            ("from-to-www-redirect", "true"),
            ("server-snippet", "location ~ /a { deny all; }"),
            ("configuration-snippet", "deny all;"),
            ("default-backend", "web"),
        ] {
            let key = format!("{NGINX}{name}");
            // Release 0.4 charged 12 for each byte of the annotation, and 4069 for everything else.
            let cost_in_0_4 = 4069 + 12 * (key.len() + value.len());
            let others = BUDGET - cost_in_0_4;
            let mut ingress: Ingress = serde_json::from_value(json!({"spec": spec})).unwrap();
            ingress.metadata.annotations = Some([(key, value.to_owned())].into());
            assert_eq!(limit(&ingress, None, others), None, "{name}");
            // With one byte less, the second of the two rules no longer fits.
            assert_eq!(limit(&ingress, None, others + 1), Some(1), "{name}");
        }
    }

    #[test]
    fn a_stored_limit_leaves_the_later_rules_unserved_and_unclaimed() {
        let stored = include_str!("../../../../../tests/upgrade/ingress-claims/partly-served.json");
        let mut ingress: Ingress = serde_json::from_str(stored).unwrap();
        // Returns whether each of the two hosts is routed, and how many hosts the Ingress has
        // claimed for its namespace. `served::record` stores the limit in an annotation.
        let served = |ingress: &Ingress| {
            let table = Table::build([ingress]);
            assert_eq!(table.cost("a"), cost(ingress));
            let hosts = ["a.test", "b.test"].map(|host| table.route(host, "/").is_some());
            (hosts, claims::ranks(ingress).len())
        };
        assert_eq!(served(&ingress), ([true, false], 1));
        served::record(&mut ingress, Some(0));
        assert_eq!(served(&ingress), ([false, false], 0));
        served::record(&mut ingress, None);
        assert_eq!(served(&ingress), ([true, true], 2));
    }
}
