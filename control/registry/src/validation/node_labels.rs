//! The beta labels of nodes, which stable ones have replaced. Follows `pkg/api/node/util.go`.

use k8s_openapi::api::core::v1::NodeSelector;

/// Each row has a beta label, the stable label that replaces it, and the Kubernetes release that
/// deprecated the beta label.
#[rustfmt::skip] // a table
const REPLACED: &[(&str, &str, &str)] = &[
    ("beta.kubernetes.io/arch", "kubernetes.io/arch", "1.14"),
    ("beta.kubernetes.io/os", "kubernetes.io/os", "1.14"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type", "1.17"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region", "1.17"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone", "1.17"),
];

/// Returns the deprecation notice for a beta label, or `None` for any other key.
pub fn deprecation(key: &str) -> Option<String> {
    let (_, stable, since) = REPLACED.iter().find(|(beta, ..)| *beta == key)?;
    Some(format!("deprecated since v{since}; use {stable:?} instead"))
}

/// The warnings about the keys of `matchExpressions` at `path`.
pub fn expression_warnings<'a>(path: &str, keys: impl Iterator<Item = &'a String>) -> Vec<String> {
    let warning = |(index, key): (usize, &String)| {
        Some(format!(
            "{path}.matchExpressions[{index}].key: {key} is {}",
            deprecation(key)?
        ))
    };
    keys.enumerate().filter_map(warning).collect()
}

/// Renames a beta label in `old` if `new` has its stable replacement at the same position. Such a
/// replacement then does not count as a change of the selector.
pub fn rename_beta_labels(old: &mut NodeSelector, new: &NodeSelector) {
    let old_terms = old.node_selector_terms.iter_mut();
    for (old_term, new_term) in old_terms.zip(&new.node_selector_terms) {
        let old_rules = old_term.match_expressions.iter_mut().flatten();
        let new_rules = new_term.match_expressions.iter().flatten();
        for (old_rule, new_rule) in old_rules.zip(new_rules) {
            if REPLACED
                .iter()
                .any(|(beta, stable, _)| old_rule.key == *beta && new_rule.key == *stable)
            {
                old_rule.key.clone_from(&new_rule.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::json;

    use crate::strategy::Strategy as _;

    #[test]
    fn a_volumes_node_affinity_may_only_change_from_a_beta_label_to_the_stable_one() {
        let (beta, stable) = ("beta.kubernetes.io/os", "kubernetes.io/os");
        let volume = |(key, value): (&str, &str)| -> PersistentVolume {
            let term =
                json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
            let affinity = json!({"required": {"nodeSelectorTerms": [term]}});
            serde_json::from_value(json!({"spec": {"nodeAffinity": affinity}})).unwrap()
        };
        for (old, new, is_allowed) in [
            ((beta, "a"), (stable, "a"), true),
            ((beta, "a"), (stable, "b"), false),
            ((beta, "a"), ("kubernetes.io/arch", "a"), false),
            ((stable, "a"), (beta, "a"), false),
        ] {
            let errors = volume(new).validate_update(&volume(old)).message();
            assert_eq!(!errors.contains("immutable"), is_allowed, "{old:?} {new:?}");
            assert_eq!(volume(old).warnings(None).len(), usize::from(old.0 == beta));
        }
    }
}
