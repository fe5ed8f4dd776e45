//! Finds the stored objects that, after an upgrade to this binary, would behave differently or
//! could no longer be updated.
//!
//! [`check`] lists each kind once, and finds three types of problem:
//!
//! 1. `changes` matches each object against the behaviour changes of the new releases.
//! 2. `validate` tests whether this binary would accept an update of the object.
//! 3. Some changes depend on several objects, such as nested pod CIDRs. Their data is collected
//!    during the listing, and they are reported at the end.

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
    subject_of(&resource_type.kind, object)
}

pub fn subject_of(kind: &str, object: &Value) -> String {
    let name = text(object, "/metadata/name");
    match text(object, "/metadata/namespace") {
        "" => format!("{kind} {name}"),
        namespace => format!("{kind} {namespace}/{name}"),
    }
}

/// Reports the nodes' versions and readiness, and returns the oldest version.
pub async fn nodes(client: &kube::Client, report: &mut Report) -> anyhow::Result<Option<Version>> {
    let mut oldest: Option<Version> = None;
    let visit = |node: Value| {
        let subject = subject(Node::resource_type(), &node);
        let version = Version::parse(text(&node, "/status/nodeInfo/kubeletVersion"));
        let shown = version.map_or_else(
            || "another program".to_owned(),
            |version| version.to_string(),
        );
        // `version` is `None` for a kubelet that is not Caravel.
        if let Some(version) = version {
            if version > Version::own() {
                let why = format!("it runs {shown}, and no node may be newer than the servers");
                report.add(Severity::Blocker, "downgrade", &subject, why);
            }
            if oldest.is_none_or(|oldest| version < oldest) {
                oldest = Some(version);
            }
        }
        *report.nodes.entry(shown).or_default() += 1;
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
            // Collect the data for the checks that follow this loop.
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
    // After sorting, a nested range follows the range that contains it. So each range is compared
    // only with the last range that was not nested.
    let mut last_outer: Option<&(Cidrs, String)> = None;
    for entry in &pod_cidrs {
        let (range, node) = entry;
        match last_outer {
            Some((outer, owner)) if outer.primary().contains(&range.primary()) => {
                let why = format!(
                    "its pod CIDR {range} is inside that of {owner}, and is not routed if that Node is older"
                );
                report.add(Severity::Change, "behaviour", node, why);
            }
            _ => last_outer = Some(entry),
        }
    }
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
    // Each behaviour change has a rule for one kind. A rule for Pods must also match pod templates,
    // and a rule for Jobs must match Job templates. So the object is checked in two views:
    //
    //   object       as_pod                       as_workload
    //   Service      ("Service", the object)      the same
    //   Deployment   ("Pod", its pod template)    ("Deployment", the object)
    //   CronJob      ("Pod", its pod template)    ("Job", its Job template)
    //
    // `pod_in` returns the JSON pointer to a kind's pod or pod template.
    let pod = support::pod_in(resource_type).and_then(|pointer| object.pointer(pointer));
    let kind = resource_type.kind.as_str();
    let as_pod = match pod {
        Some(pod) => ("Pod", pod),
        None => (kind, object),
    };
    let as_workload = match kind {
        "CronJob" => ("Job", &object["spec"]["jobTemplate"]),
        _ => (kind, object),
    };
    let mut found = Vec::new();
    // First report the newly enforced fields that a pod, a pod template or a Service sets.
    if pod.is_some() || matches!(kind, "Pod" | "Service") {
        let all = fields.in_object(resource_type, object).into_iter();
        found.extend(all.map(|(path, effect)| format!("{path}: {effect}")));
    }
    let rules = [CHANGES, release_0_5::CHANGES, release_0_6::CHANGES];
    // `applies` is a rule's predicate, and `effect` is its message for the user.
    for (release, rule_kind, applies, effect) in rules.into_iter().flatten() {
        let is_affected =
            |(view_kind, part): (&str, &Value)| *rule_kind == view_kind && applies(part);
        if releases.contains(release) && (is_affected(as_pod) || is_affected(as_workload)) {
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
        let (from_0_1, from_0_2) = (&["0.2.0", "0.3.0"][..], &["0.3.0"][..]);
        // Columns: the object's API version and kind, the object, the releases that the upgrade
        // applies, and the number of expected changes.
        for (version, kind, object, releases, count) in [
            // One of the pod's two fields takes effect in 0.2.0, and the other in 0.3.0.
            ("v1", "Pod", &pod, from_0_1, 2),
            ("v1", "Pod", &pod, from_0_2, 1),
            ("v1", "Pod", &pod, &[], 0),
            // The ReplicaSet's pod is skipped, because its template is reported instead.
            ("v1", "Pod", &owned, from_0_1, 0),
            ("apps/v1", "Deployment", &template, from_0_2, 1),
            ("batch/v1", "CronJob", &cron_job, &["0.5.0"], 1),
            ("v1", "Pod", &critical, &["0.6.0"], 1),
            // A LoadBalancer Service gets the nodes' addresses only if it has no class.
            ("v1", "Service", &pending, from_0_2, 1),
            ("v1", "Service", &classed, from_0_2, 0),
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
        // The /25 and the /26 are inside 10.42.1.0/24.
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
