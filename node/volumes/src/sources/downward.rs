//! The downward API: the values of `fieldRef` and `resourceFieldRef`.
//!
//! Follows upstream's `pkg/fieldpath` and `pkg/api/v1/resource`.

use caravel_api::ObjectMetaExt;
use caravel_api::quantity::{BadQuantity, Quantity};
use k8s_openapi::api::core::v1::{Pod, ResourceFieldSelector, ResourceRequirements};
use regex::Regex;
use std::sync::LazyLock;

/// The values that come from the node, because the Pod object does not have them, or does not have
/// them yet.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The node's name.
    pub node: String,
    /// The node's addresses.
    pub host_ips: Vec<String>,
    /// The pod's addresses.
    pub pod_ips: Vec<String>,
    /// The node's allocatable CPU in millicores. It is the default for a limit that is not set.
    pub allocatable_cpu_milli: i64,
    /// The node's allocatable memory in bytes.
    pub allocatable_memory: i64,
    /// The node's allocatable ephemeral storage in bytes.
    pub allocatable_storage: i64,
}

/// Why a `fieldRef` or a `resourceFieldRef` has no value.
#[derive(Debug, thiserror::Error)]
pub enum DownwardError {
    #[error("fieldPath {0:?} does not support subscript")]
    Subscript(String),
    #[error("unsupported fieldPath: {0}")]
    Field(String),
    #[error("container {0} not found")]
    Container(String),
    #[error("unsupported container resource : {0}")]
    Resource(String),
    #[error(transparent)]
    Divisor(#[from] BadQuantity),
    #[error("neither fieldRef nor resourceFieldRef is set")]
    NoReference,
}

/// The value of a `fieldRef`.
///
/// # Errors
/// The field path is not supported.
pub fn field(pod: &Pod, path: &str, facts: &Facts) -> Result<String, DownwardError> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    if let Some((map, key)) = path.strip_suffix("']").and_then(|p| p.split_once("['")) {
        let map = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(DownwardError::Subscript(path.to_owned())),
        };
        return Ok(map
            .as_ref()
            .and_then(|m| m.get(key))
            .cloned()
            .unwrap_or_default());
    }
    let format_map = |map: &Option<std::collections::BTreeMap<String, String>>| {
        map.iter()
            .flatten()
            .map(|(k, v)| format!("{k}={}", quoted(v)))
            .collect::<Vec<_>>()
            .join("\n")
    };
    Ok(match path {
        "metadata.name" => meta.name().to_owned(),
        "metadata.namespace" => meta.namespace().to_owned(),
        "metadata.uid" => meta.uid().to_owned(),
        "metadata.labels" => format_map(&meta.labels),
        "metadata.annotations" => format_map(&meta.annotations),
        "spec.nodeName" => facts.node.clone(),
        "spec.serviceAccountName" => spec
            .and_then(|s| s.service_account_name.clone())
            .unwrap_or_default(),
        "status.hostIP" => facts.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => facts.host_ips.join(","),
        "status.podIP" => facts.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => facts.pod_ips.join(","),
        _ => return Err(DownwardError::Field(path.to_owned())),
    })
}

/// Quotes a value like Go's `%q`.
fn quoted(value: &str) -> String {
    let mut text = String::from('"');
    for character in value.chars() {
        let code = u32::from(character);
        if let Some(letter) = short_escape(character) {
            text.push('\\');
            text.push(letter);
        } else if is_printable(character) {
            text.push(character);
        } else {
            text.push_str(&match code {
                ..0x80 => format!("\\x{code:02x}"),
                0x80..=0xffff => format!("\\u{code:04x}"),
                _ => format!("\\U{code:08x}"),
            });
        }
    }
    text.push('"');
    text
}

/// The character that follows the backslash, if Go has a short escape for `character`.
fn short_escape(character: char) -> Option<char> {
    match character {
        '\x07' => Some('a'),
        '\x08' => Some('b'),
        '\t' => Some('t'),
        '\n' => Some('n'),
        '\x0b' => Some('v'),
        '\x0c' => Some('f'),
        '\r' => Some('r'),
        '"' | '\\' => Some(character),
        _ => None,
    }
}

/// Whether this is a letter, mark, number, punctuation, symbol or the ASCII space.
fn is_printable(character: char) -> bool {
    static PRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("the class is valid"));
    matches!(character, ' '..='~') || PRINTABLE.is_match(character.encode_utf8(&mut [0; 4]))
}

/// The value of a `resourceFieldRef`. `current_container` is the default for `containerName`. It
/// is `None` for a volume, which belongs to no container.
///
/// A limit comes from the container, else from the pod, else from the node's allocatable amount. A
/// missing request, or a missing limit of huge pages, is 0. The amount is divided by the divisor
/// and rounded up: a CPU limit of `250m` gives `250` with the divisor `1m`, and `1` without one.
///
/// # Errors
/// The container does not exist, or the resource is not supported.
pub fn resource(
    pod: &Pod,
    current_container: Option<&str>,
    selector: &ResourceFieldSelector,
    facts: &Facts,
) -> Result<String, DownwardError> {
    let name = selector
        .container_name
        .as_deref()
        .filter(|n| !n.is_empty())
        .or(current_container)
        .unwrap_or_default();
    let spec = pod.spec.as_ref();
    let all = spec.iter().flat_map(|s| {
        s.containers
            .iter()
            .chain(s.init_containers.iter().flatten())
    });
    let container = all
        .into_iter()
        .find(|c| c.name == name)
        .ok_or_else(|| DownwardError::Container(name.to_owned()))?;
    let unsupported = || DownwardError::Resource(selector.resource.clone());
    // For `limits.cpu`, `kind` is `limits` and `resource` is `cpu`.
    let (kind, resource) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let divisor = match selector.divisor.as_ref().map(|d| d.0.as_str()) {
        None | Some("" | "0") => "1",
        Some(other) => other,
    };
    let divisor = Quantity::parse(divisor)?;
    let pod_resources = spec
        .and_then(|spec| spec.resources.as_ref())
        .filter(|_| kind == "limits");
    // A container without a limit gets the pod-level limit. As in upstream, a limit of 0 counts as
    // not set, except for huge pages.
    let is_set = |quantity: &Quantity| !quantity.is_zero() || resource.starts_with("hugepages-");
    let found = amount(container.resources.as_ref(), kind, resource)
        .filter(is_set)
        .or_else(|| amount(pod_resources, kind, resource).filter(is_set));
    // CPU is counted in millicores, and everything else in bytes.
    let amount_or = |fallback: i64| {
        found.as_ref().map_or(fallback, |q| {
            if resource == "cpu" {
                q.milli()
            } else {
                q.value()
            }
        })
    };
    let divide_up = |value: i64, by: i64| {
        if by <= 0 {
            value
        } else {
            value / by + i64::from(value % by > 0)
        }
    };
    match (kind, resource) {
        ("limits", "cpu") => {
            Ok(divide_up(amount_or(facts.allocatable_cpu_milli), divisor.milli()).to_string())
        }
        ("requests", "cpu") => Ok(divide_up(amount_or(0), divisor.milli()).to_string()),
        ("limits", "memory") => {
            Ok(divide_up(amount_or(facts.allocatable_memory), divisor.value()).to_string())
        }
        ("limits", "ephemeral-storage") => {
            Ok(divide_up(amount_or(facts.allocatable_storage), divisor.value()).to_string())
        }
        ("requests", "memory" | "ephemeral-storage") => {
            Ok(divide_up(amount_or(0), divisor.value()).to_string())
        }
        ("requests" | "limits", r) if r.starts_with("hugepages-") => {
            Ok(divide_up(amount_or(0), divisor.value()).to_string())
        }
        _ => Err(unsupported()),
    }
}

fn amount(
    resources: Option<&ResourceRequirements>,
    kind: &str,
    resource: &str,
) -> Option<Quantity> {
    let resources = resources?;
    let map = if kind == "limits" {
        &resources.limits
    } else {
        &resources.requests
    };
    Quantity::parse(&map.as_ref()?.get(resource)?.0).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "u", "labels": {"a": "1", "b": "two\"s"}},
            "spec": {"serviceAccountName": "sa", "containers": [{"name": "c", "resources":
                {"limits": {"cpu": "250m", "memory": "64Mi"}, "requests": {"cpu": "125m", "memory": "32Mi"}}}, {"name": "bare"}]}
        }))
        .unwrap()
    }

    #[test]
    fn fields_and_resources() {
        let facts = Facts {
            node: "n1".into(),
            host_ips: vec!["1.2.3.4".into()],
            pod_ips: vec!["10.42.0.2".into()],
            allocatable_cpu_milli: 1900,
            allocatable_memory: 1 << 30,
            allocatable_storage: 1 << 40,
        };
        for (path, expected) in [
            ("metadata.name", "p"),
            ("metadata.labels", "a=\"1\"\nb=\"two\\\"s\""),
            ("metadata.labels['a']", "1"),
            ("metadata.annotations['none']", ""),
            ("spec.nodeName", "n1"),
            ("spec.serviceAccountName", "sa"),
            ("status.podIP", "10.42.0.2"),
        ] {
            assert_eq!(field(&pod(), path, &facts).unwrap(), expected, "{path}");
        }
        assert!(field(&pod(), "spec.containers", &facts).is_err());
        for (container, name, divisor, expected) in [
            ("c", "limits.cpu", "", "1"),
            ("c", "limits.cpu", "1m", "250"),
            ("c", "requests.cpu", "1m", "125"),
            ("c", "limits.memory", "1Mi", "64"),
            ("c", "requests.memory", "", "33554432"),
            ("bare", "limits.cpu", "1m", "1900"),
            ("bare", "limits.memory", "1Mi", "1024"),
            ("bare", "limits.ephemeral-storage", "1Gi", "1024"),
            ("bare", "requests.cpu", "", "0"),
        ] {
            let selector =
                serde_json::from_value(json!({"resource": name, "divisor": divisor})).unwrap();
            assert_eq!(
                resource(&pod(), Some(container), &selector, &facts).unwrap(),
                expected,
                "{container} {name} {divisor}"
            );
        }
    }

    #[test]
    fn values_are_quoted_as_in_go() {
        for text in ["नमस्ते", "\u{301}e\u{301}", "✔\u{fe0f} 🚀", "it's"] {
            assert_eq!(quoted(text), format!("\"{text}\""));
        }
        assert_eq!(
            quoted("\0\x07\x08\t\n\x0b\x0c\r\x1b\x7f\"\\\u{85}\u{a0}\u{200d}\u{e0001}"),
            r#""\x00\a\b\t\n\v\f\r\x1b\x7f\"\\\u0085\u00a0\u200d\U000e0001""#
        );
    }

    #[test]
    fn a_zero_limit_counts_as_unset_and_a_huge_limit_does_not_overflow() {
        let facts = Facts {
            allocatable_memory: 1 << 30,
            ..Facts::default()
        };
        let selector = json!({"resource": "limits.memory", "divisor": "1Mi"});
        let selector: ResourceFieldSelector = serde_json::from_value(selector).unwrap();
        // The container's limit, the pod's limit, and the value in MiB.
        for (of_container, of_pod, expected) in [
            ("0", "0", "1024"),
            ("0", "64Mi", "64"),
            ("9223372036854775807", "0", "8796093022208"),
        ] {
            let container = json!({"name": "c", "resources": {"limits": {"memory": of_container}}});
            let spec =
                json!({"containers": [container], "resources": {"limits": {"memory": of_pod}}});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(
                resource(&pod, Some("c"), &selector, &facts).unwrap(),
                expected
            );
        }
    }
}
