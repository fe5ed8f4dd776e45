//! Limits the memory that a namespace's Ingresses spend on *extras*: snippets (nginx configuration
//! in an annotation) and aliases (further hosts from an annotation). Extras have their own budget,
//! so that they cannot use up the main budget, which is for rules (ADR 46). Costs are estimates in
//! bytes.
//!
//! If an Ingress exceeds the budget for extras, its extras are disabled. Its aliases are then
//! ignored. A snippet cannot be ignored safely, because it may restrict access. So an Ingress with
//! a disabled snippet is *closed*: every request gets 403.

use k8s_openapi::api::networking::v1::Ingress;

use crate::options::snippet;
use crate::options::{NGINX, aliases};
use crate::tenancy::budget::{ANNOTATED_PATH_COST, REGEX_COST};
use crate::tenancy::served;

const BUDGET: usize = 16 << 20;
/// The cost of an alias, including its host's entries and its certificate.
const ALIAS_COST: usize = 2048;
/// The cost of each byte of a snippet, assuming the shortest directives.
const SNIPPET_BYTE_COST: usize = 64;

/// The cost of the Ingress's extras, or zero if they are disabled.
pub fn cost(ingress: &Ingress) -> usize {
    if served::extras_are_disabled(ingress) {
        0
    } else {
        cost_if_enabled(ingress)
    }
}

/// Whether the Ingress's extras exceed the budget. `others` is the cost of the extras of the
/// namespace's other Ingresses.
pub fn exceed_budget(ingress: &Ingress, others: usize) -> bool {
    cost_if_enabled(ingress) > BUDGET.saturating_sub(others)
}

/// Sets or clears the annotation that disables the extras, overwriting what the client sent. Call
/// it after [`served::record`], which records how many rules are served, because the cost depends
/// on those rules.
pub fn record(ingress: &mut Ingress, others: usize) {
    let is_exceeded = exceed_budget(ingress, others);
    let annotations = &mut ingress.metadata.annotations;
    if is_exceeded {
        let annotations = annotations.get_or_insert_default();
        annotations.insert(served::EXTRAS_DISABLED.to_owned(), "true".to_owned());
    } else if let Some(all) = annotations {
        let was_disabled = all.remove(served::EXTRAS_DISABLED).is_some();
        if was_disabled && all.is_empty() {
            *annotations = None;
        }
    }
}

fn cost_if_enabled(ingress: &Ingress) -> usize {
    // Only the rules that fit into the main budget are served, and only they count.
    let Some((_, rules)) = served::part(ingress) else {
        return 0;
    };
    let mut total = ALIAS_COST * aliases::of(ingress, rules).len();
    for (key, value) in ingress.metadata.annotations.iter().flatten() {
        total += match key.strip_prefix(NGINX) {
            Some("configuration-snippet") => snippet_cost(value),
            // This snippet adds index entries for each rule, like an annotated path.
            Some("server-snippet") => snippet_cost(value) + ANNOTATED_PATH_COST * rules.len(),
            _ => 0,
        };
    }
    total
}

fn snippet_cost(text: &str) -> usize {
    // Each `~` operator and each `rewrite` directive may need a regular expression.
    let expressions = text.matches('~').count() + text.matches("rewrite").count();
    SNIPPET_BYTE_COST * text.len().min(snippet::MAX_SNIPPET_BYTES)
        + REGEX_COST * expressions.min(snippet::MAX_EXPRESSIONS)
}

#[cfg(test)]
mod tests {
    use caravel_api::ObjectName;

    use super::*;
    use crate::rules::annotation_problems;
    use crate::table::Table;

    /// An Ingress for `a.test` with the alias `b.test`, whose extras are disabled.
    fn stored() -> Ingress {
        let stored =
            include_str!("../../../../../tests/upgrade/ingress-claims/extras-disabled.json");
        serde_json::from_str(stored).unwrap()
    }

    #[test]
    fn over_budget_host_aliases_are_ignored_while_ingress_rules_are_still_served() {
        // Returns whether the alias is routed, the cost of the extras, and the number of warnings.
        let observe = |ingress: &Ingress| {
            let table = Table::build([ingress]);
            assert!(!table.route("a.test", "/").unwrap().options.is_closed);
            assert_eq!(table.extras_of_others(&ObjectName::new("a", "web")), 0);
            (
                table.route("b.test", "/").is_some(),
                table.extras_of_others(&ObjectName::new("a", "other")),
                annotation_problems(ingress).len(),
            )
        };
        let mut ingress = stored();
        assert_eq!(observe(&ingress), (false, 0, 1));
        record(&mut ingress, BUDGET - ALIAS_COST);
        assert_eq!(observe(&ingress), (true, ALIAS_COST, 0));
        record(&mut ingress, BUDGET - ALIAS_COST + 1);
        assert_eq!(ingress, stored());
    }

    #[test]
    fn a_snippet_beyond_its_budget_closes_the_ingress_with_a_warning() {
        for name in ["configuration-snippet", "server-snippet"] {
            let mut ingress = stored();
            let guard = (format!("{NGINX}{name}"), "deny 192.0.2.1;".to_owned());
            ingress.metadata.annotations = Some([guard].into());
            for (others, is_closed) in [(BUDGET, true), (0, false)] {
                record(&mut ingress, others);
                let table = Table::build([&ingress]);
                let backend = table.route("a.test", "/").unwrap();
                assert_eq!(backend.options.is_closed, is_closed, "{name}");
                let reason = annotation_problems(&ingress)
                    .pop()
                    .map(|problem| problem.reason);
                assert_eq!(reason, is_closed.then_some("IngressClosed"), "{name}");
            }
        }
    }
}
