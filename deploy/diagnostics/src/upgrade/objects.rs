//! Finds the stored objects that, after an upgrade to this binary, would behave differently or
//! could no longer be updated.

use super::changes::CHANGES;
use super::discovery::{Served, for_each_object, items, text};
use super::ingress_hosts::IngressHosts;
use super::release::Version;
use super::report::{Report, Severity};
use super::{release_0_5, release_0_6};
use caravel_api::kinds::{self, KINDS};
use caravel_api::{ApiError, Kind as _, ResourceType};
use caravel_net::Cidrs;
use caravel_pod::status::is_terminal_phase;
use caravel_registry::support::{self, NewlyEnforced};
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

/// The default of `--terminated-pod-gc-threshold`.
const POD_GC_THRESHOLD: usize = 12_500;

pub fn subject(resource_type: &ResourceType, object: &Value) -> String {
    let name = text(object, "/metadata/name");
    match text(object, "/metadata/namespace") {
        "" => format!("{} {name}", resource_type.kind),
        namespace => format!("{} {namespace}/{name}", resource_type.kind),
    }
}

/// Reports the nodes' versions and readiness, and returns the oldest version.
pub async fn nodes(client: &kube::Client, report: &mut Report) -> anyhow::Result<Option<Version>> {
    let mut oldest = None;
    let visit = |node: Value| {
        let subject = subject(Node::resource_type(), &node);
        let version = Version::parse(text(&node, "/status/nodeInfo/kubeletVersion"));
        let shown = version.map_or_else(
            || "another program".to_owned(),
            |version| version.to_string(),
        );
        if version > Some(Version::own()) {
            let why = format!("it runs {shown}, and no node may be newer than the servers");
            report.add(Severity::Blocker, "downgrade", &subject, why);
        }
        *report.nodes.entry(shown).or_default() += 1;
        oldest = oldest.into_iter().chain(version).min();
        let mut conditions = items(&node["status"]["conditions"]);
        if !conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        {
            let why = "it is not Ready: fix that first, or it hides what the upgrade does there";
            report.add(Severity::Warning, "node-not-ready", subject, why);
        }
    };
    for_each_object(client, Node::resource_type(), visit).await?;
    Ok(oldest)
}

/// Checks every stored object except Events. `served` lists the resources of the running cluster.
/// `releases` are the releases whose changes take effect with this upgrade.
pub async fn check(
    client: &kube::Client,
    served: &Served,
    releases: &[&str],
    report: &mut Report,
) -> anyhow::Result<()> {
    let fields = NewlyEnforced::by(releases);
    let mut terminated_pods = 0;
    let mut pod_cidrs = Vec::new();
    let mut ingress_hosts = IngressHosts::default();
    let stored = KINDS.iter().copied().filter(|resource_type| {
        resource_type.is_stored()
            && resource_type.is_storage_version()
            && resource_type.has_verb("list")
            && resource_type.kind != "Event"
    });
    for resource_type in stored.filter(|resource_type| served.has(resource_type)) {
        let visit = |object: Value| {
            report.objects += 1;
            let subject = subject(resource_type, &object);
            match (resource_type.kind.as_str(), text(&object, "/status/phase")) {
                ("Pod", phase) if is_terminal_phase(phase) => terminated_pods += 1,
                ("Ingress", _) => ingress_hosts.add(&subject, &object),
                ("Node", _) => {
                    let ranges = items(&object["spec"]["podCIDRs"])
                        .filter_map(|range| range.as_str()?.parse::<Cidrs>().ok());
                    pod_cidrs.extend(ranges.map(|range| (range, subject.clone())));
                }
                _ => {}
            }
            for change in changes(resource_type, &object, releases, &fields) {
                report.add(Severity::Change, "behaviour", &subject, change);
            }
            if let Err(why) = validate(resource_type, object) {
                let why = format!("its next update is refused: {why}");
                report.add(Severity::Change, "invalid-object", subject, why);
            }
        };
        for_each_object(client, resource_type, visit).await?;
    }
    if releases.contains(&"0.3.0") && terminated_pods > POD_GC_THRESHOLD {
        let why = format!(
            "of {terminated_pods} terminated pods, those above --terminated-pod-gc-threshold ({POD_GC_THRESHOLD}) are deleted"
        );
        report.add(Severity::Change, "behaviour", "cluster", why);
    }
    if releases.contains(&"0.4.0") {
        report_nested(pod_cidrs, report);
        for (subject, change) in ingress_hosts.changes() {
            report.add(Severity::Change, "behaviour", subject, change);
        }
    }
    Ok(())
}

/// Reports each Node whose pod CIDR is inside another Node's.
fn report_nested(mut pod_cidrs: Vec<(Cidrs, String)>, report: &mut Report) {
    pod_cidrs.sort_by_key(|(range, _)| range.primary().trunc());
    // After sorting, a nested range follows the range that contains it. `dedup_by` compares each
    // range with the last range that was not nested.
    pod_cidrs.dedup_by(|(inner, node), (outer, owner)| {
        let is_nested = outer.primary().contains(&inner.primary());
        if is_nested {
            let why = format!("its pod CIDR {inner} is inside that of {owner}, and is not routed if that Node is older");
            report.add(Severity::Change, "behaviour", node, why);
        }
        is_nested
    });
}

/// Describes each way in which `object` behaves differently after the upgrade. `fields` are the
/// fields that `releases` begin to enforce.
fn changes(
    resource_type: &ResourceType,
    object: &Value,
    releases: &[&str],
    fields: &NewlyEnforced,
) -> Vec<String> {
    if releases.is_empty() || is_from_template(object) {
        return Vec::new();
    }
    // A workload is checked twice: its pod template is checked against the rules for pods, and the
    // object itself against the rules for its kind. A CronJob is checked as its Job template.
    let pod = support::pod_in(resource_type).and_then(|pointer| object.pointer(pointer));
    let (kind, part) = pod.map_or((resource_type.kind.as_str(), object), |pod| ("Pod", pod));
    let mut found = Vec::new();
    if matches!(kind, "Pod" | "Service") {
        let all = fields.in_object(resource_type, object).into_iter();
        found.extend(all.map(|(path, effect)| format!("{path}: {effect}")));
    }
    let as_workload = match resource_type.kind.as_str() {
        "CronJob" => ("Job", &object["spec"]["jobTemplate"]),
        kind => (kind, object),
    };
    let rules = [CHANGES, release_0_5::CHANGES, release_0_6::CHANGES];
    for (release, rule_kind, applies, effect) in rules.into_iter().flatten() {
        let is_affected = |(kind, part): (&str, &Value)| *rule_kind == kind && applies(part);
        if releases.contains(release) && (is_affected((kind, part)) || is_affected(as_workload)) {
            found.push((*effect).to_owned());
        }
    }
    found
}

/// Whether a controller created `object` from a pod template. The template is reported instead.
pub fn is_from_template(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).any(|owner| {
        let resource_type = kinds::by_api_version(text(owner, "/apiVersion"), text(owner, "/kind"));
        owner["controller"] == true && resource_type.and_then(support::pod_in).is_some()
    })
}

/// Validates `object` as this binary would validate an update that changes nothing.
fn validate(resource_type: &'static ResourceType, object: Value) -> Result<(), String> {
    let rules = caravel_registry::resource(resource_type);
    let mut object = rules
        .from_value(object)
        .map_err(|error| error.to_string())?;
    rules.apply_defaults(&mut *object);
    let errors = rules.validate_update(&*object, &*object);
    if errors.is_empty() {
        return Ok(());
    }
    let name = object.meta().name.as_deref().unwrap_or_default();
    Err(ApiError::invalid(resource_type, name, &errors).message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_changes_of_the_releases_that_the_upgrade_applies_are_reported() {
        let pod =
            json!({"spec": {"hostUsers": false, "volumes": [{"emptyDir": {"sizeLimit": "1Mi"}}]}});
        let mut owned = pod.clone();
        owned["metadata"] = json!({"ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true}]});
        let limited =
            json!({"spec": {"containers": [{"resources": {"limits": {"hugepages-2Mi": "2Mi"}}}]}});
        let template = json!({"spec": {"template": limited}});
        let pending = json!({"spec": {"type": "LoadBalancer"}});
        let classed = json!({"spec": {"type": "LoadBalancer", "loadBalancerClass": "a/b"}});
        let cron_job =
            json!({"spec": {"jobTemplate": {"spec": {"podFailurePolicy": {}, "template": {}}}}});
        let critical = json!({"spec": {"priorityClassName": "system-cluster-critical"}});
        let (both, last) = (&["0.2.0", "0.3.0"][..], &["0.3.0"][..]);
        // Columns: the object's API version and kind, the object, the releases that the upgrade
        // applies, and the number of expected changes.
        for (version, kind, object, releases, count) in [
            ("v1", "Pod", &pod, both, 2),
            ("v1", "Pod", &pod, last, 1),
            ("v1", "Pod", &pod, &[], 0),
            ("v1", "Pod", &owned, both, 0),
            ("apps/v1", "Deployment", &template, last, 1),
            ("batch/v1", "CronJob", &cron_job, &["0.5.0"], 1),
            ("v1", "Pod", &critical, &["0.6.0"], 1),
            ("v1", "Service", &pending, last, 1),
            ("v1", "Service", &classed, last, 0),
        ] {
            let resource_type = kinds::by_api_version(version, kind).unwrap();
            let found = changes(
                resource_type,
                object,
                releases,
                &NewlyEnforced::by(releases),
            );
            assert_eq!(found.len(), count, "{object} {found:?}");
        }
    }

    #[test]
    fn nested_pod_cidrs_are_found() {
        let ranges = [
            "10.42.1.128/25",
            "10.42.2.0/24",
            "10.42.1.0/26",
            "10.42.1.0/24",
        ];
        let mut report = Report::default();
        report_nested(
            ranges
                .map(|range| (range.parse().unwrap(), range.into()))
                .into(),
            &mut report,
        );
        assert_eq!(report.findings.len(), 2);
    }

    #[test]
    fn an_object_that_cannot_be_updated_is_found() {
        let resource_type = kinds::by_api_version("v1", "ConfigMap").unwrap();
        for (key, valid) in [("a", true), ("a b", false)] {
            let meta = json!({"name": "a", "namespace": "b", "resourceVersion": "1"});
            let object = json!({"metadata": meta, "data": {key: ""}});
            assert_eq!(validate(resource_type, object).is_ok(), valid, "{key}");
        }
    }
}
