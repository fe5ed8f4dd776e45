//! Decodes static pod manifests with the API server's defaulting and validation. The decoder is in
//! this crate because the node agent's crate does not depend on the API server's code.

use anyhow::{Context as _, bail};
use caravel_api::Kind;
use caravel_yaml::Step;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

/// Decodes the pods in a YAML or JSON manifest, which may hold one Pod, several documents, or a
/// list.
pub fn decode(bytes: &[u8]) -> anyhow::Result<Vec<Pod>> {
    // Where the schema expects a string, YAML scalars such as `no` and `0123` must stay strings.
    let is_string = |path: &[Step<'_>]| {
        let in_pod = path.strip_prefix(&[Step::Key("items".into()), Step::Item]);
        caravel_registry::is_string(
            caravel_registry::types(Pod::resource_type()),
            in_pod.unwrap_or(path),
        )
    };
    let mut pods = Vec::new();
    let documents = caravel_yaml::documents_to_json(bytes, &is_string)?;
    // A manifest is also empty while it is being written, or after its generator has failed.
    if documents.is_empty() {
        bail!("it is empty: to remove its pods, delete it or use a PodList without items");
    }
    for json in documents {
        let mut value: Value = serde_json::from_slice(&json)?;
        match value["kind"].as_str() {
            Some("Pod") => pods.push(decode_pod(value)?),
            Some("PodList" | "List") => {
                for item in value["items"].as_array_mut().into_iter().flatten() {
                    pods.push(decode_pod(item.take())?);
                }
            }
            _ => bail!("kind must be Pod or PodList"),
        }
    }
    // Warn of duplicate keys, and of keys that YAML converts, such as `no` to `false`.
    let keys = caravel_yaml::check_keys_of_documents(bytes);
    for warning in keys.duplicate.iter().chain(&keys.converted) {
        let pod = pods.first().and_then(|pod| pod.metadata.name.as_deref());
        tracing::warn!(pod, "static pod manifest: {warning}");
    }
    Ok(pods)
}

fn decode_pod(value: Value) -> anyhow::Result<Pod> {
    let resource_type = Pod::resource_type();
    let rules = caravel_registry::resource(resource_type);
    let unknown = caravel_registry::unknown_fields(resource_type, value.to_string().as_bytes());
    if !unknown.is_empty() {
        bail!(unknown.join(", "));
    }
    let mut pod = rules.from_value(value)?;
    pod.meta_mut()
        .namespace
        .get_or_insert_with(|| "default".into());
    rules.apply_defaults(&mut *pod);
    let errors = rules.validate(&*pod);
    if !errors.is_empty() {
        let name = pod.meta().name.as_deref().unwrap_or_default();
        bail!(caravel_api::ApiError::invalid(resource_type, name, &errors).message);
    }
    pod.typed::<Pod>().cloned().context("no Pod")
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  containers: [{name: c, image: nginx}]\n";

    #[test]
    fn common_manifest_formats_are_decoded() {
        let list = r#"{"kind": "PodList", "items": [{"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}]}"#;
        for (text, count) in [
            (format!("\u{feff}{}", POD.replace('\n', "\r\n")), 1),
            (format!("---\n{POD}---\n{POD}---\n"), 2),
            (list.to_owned(), 1),
            (POD.replace("spec:", "spec:\n  hostUsers: false"), 1),
            (POD.replace("nginx", "nginx, tty: no, args: [no, 0123]"), 1),
            ("{kind: PodList, items: []}".to_owned(), 0),
        ] {
            assert_eq!(decode(text.as_bytes()).unwrap().len(), count, "{text}");
        }
        let pod = decode(POD.as_bytes()).unwrap().remove(0);
        assert_eq!(pod.spec.unwrap().restart_policy.as_deref(), Some("Always"));
    }

    #[test]
    fn a_manifest_that_the_api_would_refuse_is_refused() {
        for (from, to, expected) in [
            ("kind: Pod", "kind: Service", "kind must be"),
            ("image:", "imgae:", "unknown field"),
            ("name: c", "name: C", "spec.containers[0].name"),
            ("[", "[[", "line"),
            (POD, "", "it is empty"),
            (POD, "# none\n---\n", "it is empty"),
        ] {
            let why = decode(POD.replace(from, to).as_bytes()).unwrap_err();
            assert!(why.to_string().contains(expected), "{to}: {why}");
        }
    }
}
