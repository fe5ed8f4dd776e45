//! Finds out which labels of the `node-label` setting made the API server reject the Node. The node
//! then registers without them, with a warning.

use std::collections::BTreeMap;

use caravel_api::names::{label_value, qualified_name};
use caravel_node_state::api::code;

pub(super) type Labels = BTreeMap<String, String>;

pub(super) fn is_refusal(error: &kube::Error) -> bool {
    matches!(code(error), Some(403 | 422))
}

/// Returns the keys of the rejected labels, each with the server's error. `labels` are all of the
/// Node's labels, and `configured` are those from the `node-label` setting.
///
/// A configured label is a *suspect* if it is invalid or may be reserved for administrators. Each
/// suspect is tried alone in a dry run. The result is empty if the Node is also rejected without
/// any suspect.
pub(super) async fn find<F: Future<Output = kube::Result<()>>>(
    labels: &Labels,
    configured: &Labels,
    dry_run: impl Fn(Labels) -> F,
) -> Vec<(String, kube::Error)> {
    let (suspects, others): (Labels, Labels) = labels
        .clone()
        .into_iter()
        .partition(|(key, value)| configured.contains_key(key) && is_suspect(key, value));
    let mut refused = Vec::new();
    if suspects.is_empty() || dry_run(others.clone()).await.is_err() {
        return refused;
    }
    for (key, value) in suspects {
        let mut with_suspect = others.clone();
        with_suspect.insert(key.clone(), value);
        if let Err(error) = dry_run(with_suspect).await
            && is_refusal(&error)
        {
            refused.push((key, error));
        }
    }
    refused
}

fn is_suspect(key: &str, value: &str) -> bool {
    // `qualified_name` and `label_value` return lists of validation errors.
    key.contains("kubernetes.io/")
        || key.contains("k8s.io/")
        || !qualified_name(key).is_empty()
        || !label_value(value).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_reserved_or_invalid_label_that_causes_the_refusal_is_dropped() {
        const ROLE: &str = "node-role.kubernetes.io/worker";
        let labels = [
            (ROLE, "true"),
            ("topology.kubernetes.io/zone", "a"),
            ("worker", "a b"),
            ("team", "a"),
        ];
        let labels = Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        // The fake server responds with `code` if the Node has one of `keys`. The last column has
        // the labels that must be dropped.
        for (code, keys, expected) in [
            (403, vec![ROLE], vec![ROLE]),
            (422, vec!["worker"], vec!["worker"]),
            (403, vec![ROLE, "worker"], vec![ROLE, "worker"]),
            // `team` is not a suspect.
            (403, vec!["team"], vec![]),
            // A server error is not a refusal.
            (503, vec![ROLE], vec![]),
        ] {
            let dry_run = |labels: Labels| {
                let status = serde_json::json!({"status": "Failure", "code": code});
                let error = kube::Error::Api(serde_json::from_value(status).unwrap());
                let is_refused = keys.iter().any(|key| labels.contains_key(*key));
                std::future::ready(if is_refused { Err(error) } else { Ok(()) })
            };
            let found = find(&labels, &labels, dry_run).await;
            assert_eq!(
                Vec::from_iter(found.into_iter().map(|(key, _)| key)),
                expected
            );
        }
    }
}
