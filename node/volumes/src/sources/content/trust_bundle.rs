//! Builds the file of a `clusterTrustBundle` projection. It follows upstream's
//! `pkg/kubelet/clustertrustbundle`.

use std::collections::BTreeSet;

use caravel_api::selector::Selector;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Returns the certificates of the selected bundles as PEM, without duplicates or comments.
pub(super) fn certificates(
    source: &ClusterTrustBundleProjection,
    all: &[ClusterTrustBundle],
) -> Result<String, String> {
    let selector = Selector::from_label_selector(source.label_selector.as_ref());
    let selector = selector.map_err(|error| format!("while parsing label selector: {error}"))?;
    let is_selected = |bundle: &&ClusterTrustBundle| match &source.name {
        Some(_) => bundle.metadata.name == source.name,
        None => {
            bundle.spec.signer_name == source.signer_name
                && source.label_selector.is_some()
                && selector.matches(&bundle.metadata.labels.clone().unwrap_or_default())
        }
    };
    let selected = Vec::from_iter(all.iter().filter(is_selected));
    if selected.is_empty() && source.optional != Some(true) {
        return Err(match &source.name {
            Some(name) => format!("ClusterTrustBundle {name:?} not found"),
            None => "combination of signerName and labelSelector matched zero ClusterTrustBundles"
                .into(),
        });
    }
    let blocks = selected
        .iter()
        .flat_map(|bundle| bundle.spec.trust_bundle.split(BEGIN).skip(1));
    let bodies = blocks.filter_map(|block| {
        let (body, _) = block.split_once(END)?;
        Some(String::from_iter(body.split_whitespace()))
    });
    let mut text = String::new();
    for body in BTreeSet::from_iter(bodies) {
        let lines = Vec::from_iter(body.as_bytes().chunks(64).map(String::from_utf8_lossy));
        text += &format!("{BEGIN}\n{}\n{END}\n", lines.join("\n"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn bundles_are_selected_by_name_or_by_signer_and_labels() {
        let bundle = |name: &str, signer: &str, bodies: &[&str]| {
            let text = String::from_iter(
                bodies
                    .iter()
                    .map(|body| format!("note\r\n{BEGIN}\r\n{body}\r\n{END}\r\n")),
            );
            let spec = json!({"signerName": signer, "trustBundle": text});
            serde_json::from_value(
                json!({"metadata": {"name": name, "labels": {"n": name}}, "spec": spec}),
            )
            .unwrap()
        };
        let all = [
            bundle("a", "s", &["AA", "BB"]),
            bundle("b", "s", &["B\nB"]),
            bundle("c", "t", &["CC"]),
        ];
        for (source, expected) in [
            (json!({"name": "c"}), Some("CC")),
            (json!({"name": "d"}), None),
            (json!({"name": "d", "optional": true}), Some("")),
            (
                json!({"signerName": "s", "labelSelector": {}}),
                Some("AABB"),
            ),
            (
                json!({"signerName": "s", "labelSelector": {"matchLabels": {"n": "b"}}}),
                Some("BB"),
            ),
            (json!({"signerName": "s"}), None),
        ] {
            let text = certificates(&serde_json::from_value(source.clone()).unwrap(), &all).ok();
            let bodies = text
                .map(|pem| String::from_iter(pem.lines().filter(|line| !line.starts_with('-'))));
            assert_eq!(bodies.as_deref(), expected, "{source}");
        }
    }
}
