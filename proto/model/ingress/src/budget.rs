//! The memory budget for the Ingresses of one namespace (`docs/project/pools.md`). Costs are upper
//! estimates of the bytes that a proxy uses. The time to compile an Ingress and add it to the table
//! grows with the same parts.
//!
//! No cost may ever rise, or an upgrade would take rules away from a namespace whose budget is
//! full. Features that came later are charged as [extras](crate::extras).

use std::collections::HashSet;

use caravel_gateway::pattern::is_literal;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressRule, IngressSpec};

use crate::claims;
use crate::class::is_ours;
use crate::options::{NGINX, PREFIX, foreign};
use crate::path_pattern::looks_like_regex;
use crate::served;

pub const BUDGET: usize = 16 << 20;

// Each cost below is in addition to the bytes of that part's text.
const INGRESS: usize = 1024;
const ANNOTATION: usize = 256;
/// The cost of each byte of an annotation, since an invalid one is quoted in a message, with
/// escapes.
const ANNOTATION_BYTE: usize = 12;
/// The cost of another controller's annotation. One of them turns on CORS, with its default lists.
const FOREIGN_ANNOTATION: usize = 768;
const HOST: usize = 704;
const PATH: usize = 288;
/// The cost of a path segment. It stands for time: each segment of a prefix is hashed and looked
/// up.
const SEGMENT: usize = 32;
/// The cost of a Service port, with its counters.
const BACKEND: usize = 1408;
const SECRET: usize = 256;
/// The extra cost of a path in an Ingress with another controller's annotation, which can make the
/// path a pattern or a canary's, or guard it or its host.
pub(crate) const ANNOTATED_PATH: usize = 512;
/// Twice the largest compiled expression.
pub(crate) const REGEX: usize = 32 << 10;

/// The cost of the served part of an Ingress.
pub fn cost(ingress: &Ingress) -> usize {
    let Some((spec, rules)) = served::part(ingress) else {
        return 0;
    };
    totals(ingress, spec, rules).last().unwrap_or_default()
}

/// How many rules of `new` are served if the namespace's other Ingresses cost `others`. `None` if
/// the whole Ingress is.
///
/// An Ingress that an older release served keeps its current cost, even beyond the budget.
pub fn limit(new: &Ingress, old: Option<&Ingress>, others: usize) -> Option<usize> {
    let spec = new.spec.as_ref().filter(|_| is_ours(new))?;
    let rules = spec.rules.as_deref().unwrap_or_default();
    let within = |room: usize| totals(new, spec, rules).position(|total| total > room);
    let free = BUDGET.saturating_sub(others);
    let limit = within(free)?;
    let is_older = |old: &&Ingress| {
        let mut ranks = claims::ranks(old).into_values();
        ranks.any(|rank| rank == claims::created(old))
    };
    match old.filter(is_older).map(cost) {
        Some(held) if held > free => within(held),
        _ => Some(limit),
    }
}

/// The running total of the cost after each rule. An Ingress without rules yields one total.
fn totals<'a>(
    ingress: &Ingress,
    spec: &'a IngressSpec,
    rules: &'a [IngressRule],
) -> impl Iterator<Item = usize> + use<'a> {
    let mut backends = Backends::default();
    let default = spec.default_backend.as_ref();
    let mut total = common(ingress, spec) + default.map_or(0, |backend| backends.cost(backend));
    let keys = || {
        ingress
            .metadata
            .annotations
            .iter()
            .flatten()
            .map(|(key, _)| key)
    };
    let is_annotated = keys().any(|key| foreign::is_foreign(key));
    let has_patterns = keys().any(|key| {
        matches!(
            key.strip_prefix(NGINX),
            Some("use-regex" | "rewrite-target")
        )
    });
    let alone = rules.is_empty().then_some(total);
    alone.into_iter().chain(rules.iter().map(move |rule| {
        total += HOST + rule.host.as_ref().map_or(0, String::len);
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            let text = path.path.as_deref().unwrap_or_default();
            let segments = text.bytes().filter(|byte| *byte == b'/').count();
            total += PATH + text.len() + segments * SEGMENT + backends.cost(&path.backend);
            if is_annotated {
                let is_regex = has_patterns && !is_literal(text) || looks_like_regex(text);
                total += ANNOTATED_PATH + if is_regex { REGEX } else { 0 };
            }
        }
        total
    }))
}

/// The cost of the Ingress itself, its annotations and its `tls` entries.
fn common(ingress: &Ingress, spec: &IngressSpec) -> usize {
    let meta = &ingress.metadata;
    let mut total = INGRESS + meta.name.as_ref().map_or(0, String::len);
    for (key, value) in meta.annotations.iter().flatten() {
        if key.starts_with(PREFIX) {
            total += ANNOTATION + ANNOTATION_BYTE * (key.len() + value.len());
        } else if foreign::is_foreign(key) {
            total += FOREIGN_ANNOTATION + ANNOTATION_BYTE * (key.len() + value.len());
            total += if key.ends_with("-pattern") { REGEX } else { 0 };
        }
    }
    for tls in spec.tls.iter().flatten() {
        total += SECRET + tls.secret_name.as_ref().map_or(0, String::len);
        let hosts = tls.hosts.iter().flatten();
        total += hosts.map(|host| HOST + host.len()).sum::<usize>();
    }
    total
}

/// The backends that an Ingress has already been charged for.
#[derive(Default)]
struct Backends<'a>(HashSet<(&'a str, Option<i32>, Option<&'a str>)>);

impl<'a> Backends<'a> {
    fn cost(&mut self, backend: &'a IngressBackend) -> usize {
        let Some(service) = &backend.service else {
            return 0;
        };
        let port = service.port.as_ref();
        let number = port.and_then(|port| port.number);
        let name = port.and_then(|port| port.name.as_deref());
        if self.0.insert((&service.name, number, name)) {
            BACKEND + 2 * service.name.len()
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
    fn rules_are_served_while_they_fit_and_older_ones_stay() {
        let leaving = |hosts| BUDGET - cost(&ingress(hosts));
        let (older, mut recorded) = (ingress(3), ingress(3));
        claims::record(&mut recorded, None, |_| None);
        #[rustfmt::skip] // a table
        let cases = [
            (3, None, leaving(3), None),
            (3, None, leaving(3) + 1, Some(2)),
            (3, None, leaving(1) + 1, Some(0)),
            (0, None, leaving(0), None),
            (0, None, 2 * BUDGET, Some(0)),
            (3, Some(&recorded), leaving(1), Some(1)),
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
            let others = BUDGET - 4069 - 12 * (key.len() + value.len());
            let mut ingress: Ingress = serde_json::from_value(json!({"spec": spec})).unwrap();
            ingress.metadata.annotations = Some([(key, value.to_owned())].into());
            assert_eq!(limit(&ingress, None, others), None, "{name}");
            assert_eq!(limit(&ingress, None, others + 1), Some(1), "{name}");
        }
    }

    #[test]
    fn a_stored_limit_leaves_the_later_rules_unserved_and_unclaimed() {
        let stored = include_str!("../../../../tests/upgrade/ingress-claims/partly-served.json");
        let mut ingress: Ingress = serde_json::from_str(stored).unwrap();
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
