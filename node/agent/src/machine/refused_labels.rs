//! Finds the labels of `node-label` for which the API refused the Node. The node registers without them, with a warning.

use std::collections::BTreeMap;

/// The keys that a 403 or 422 response names: those reserved for administrators, and invalid ones.
pub(super) fn refused(code: u16, message: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
    let reserved = message.split_once("labels: ").map_or("", |(_, keys)| keys);
    let is_invalid = |text: &str| message.contains(&format!("labels: Invalid value: {text:?}"));
    let is_refused = |(key, value): &(&String, &String)| match code {
        403 => reserved.split([',', ' ']).any(|named| named == *key),
        422 => is_invalid(key) || is_invalid(value),
        _ => false,
    };
    labels
        .iter()
        .filter(is_refused)
        .map(|(key, _)| key.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_named_labels_are_refused() {
        let labels = [
            ("node-role.kubernetes.io/worker", "true"),
            ("worker", "a b"),
        ];
        let labels = labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
        for (code, message, expected) in [
            (
                403,
                "is not allowed to modify labels: a, node-role.kubernetes.io/worker",
                "node-role.kubernetes.io/worker",
            ),
            (
                422,
                r#"Node "a" is invalid: metadata.labels: Invalid value: "a b": a valid label must"#,
                "worker",
            ),
            (403, r#"User "worker" cannot create resource "nodes""#, ""),
        ] {
            assert_eq!(super::refused(code, message, &labels).join(" "), expected);
        }
    }
}
