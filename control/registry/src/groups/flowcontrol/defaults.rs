//! The FlowSchemas and priority levels that every cluster has. Follows
//! `apiserver/pkg/apis/flowcontrol/bootstrap`.

use std::sync::LazyLock;

use k8s_openapi::api::flowcontrol::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// While this annotation is `true` on a default object, a controller reverts any change to its
/// spec.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// `exempt` and `catch-all` each name both a FlowSchema and a priority level. The specs of these
/// four objects are fixed.
pub const EXEMPT: &str = "exempt";
pub const CATCH_ALL: &str = "catch-all";

pub static LEVELS: LazyLock<Vec<api::PriorityLevelConfiguration>> = LazyLock::new(levels);
pub static SCHEMAS: LazyLock<Vec<api::FlowSchema>> = LazyLock::new(schemas);

/// The priority levels of the type `Limited`. Columns: name, `nominalConcurrencyShares`,
/// `lendablePercent`, `queues` and `handSize`. A level with 0 queues rejects requests instead of
/// queuing them.
#[rustfmt::skip] // a table
const LIMITED: &[(&str, i32, i32, i32, i32)] = &[
    ("node-high", 40, 25, 64, 6),
    ("system", 30, 33, 64, 6),
    ("leader-election", 10, 0, 16, 4),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
    ("global-default", 20, 50, 128, 6),
    (CATCH_ALL, 5, 0, 0, 0),
];

/// The set of requests that a FlowSchema matches. The function `rule` lists the verbs and resources
/// of each variant.
#[derive(Clone, Copy)]
enum Requests {
    All,
    Probes,
    Elections,
    Endpoints,
    NodeLists,
    Heartbeats,
}

const EVERYONE: &str = "group=system:unauthenticated group=system:authenticated";

/// The FlowSchemas. Columns: name, priority level, `matchingPrecedence`, distinguisher method,
/// subjects and requests. A subject is `user=NAME`, `group=NAME`, or `account=NAME` for a service
/// account of kube-system.
#[rustfmt::skip] // a table
const FLOW_SCHEMAS: &[(&str, &str, i32, &str, &str, Requests)] = &[
    (EXEMPT, EXEMPT, 1, "", "group=system:masters", Requests::All),
    ("probes", EXEMPT, 2, "", EVERYONE, Requests::Probes),
    ("system-leader-election", "leader-election", 100, "ByUser", "user=system:kube-controller-manager user=system:kube-scheduler account=*", Requests::Elections),
    ("endpoint-controller", "workload-high", 150, "ByUser", "account=endpoint-controller", Requests::Endpoints),
    // Upstream lacks this schema, because its kubelet lists only its own Node. Caravel's nodes list
    // all Nodes. Without this schema, those lists would match `system-node-high`, and use up the
    // concurrency that is meant for heartbeats.
    ("system-node-lists", "system", 399, "ByUser", "group=system:nodes", Requests::NodeLists),
    ("system-node-high", "node-high", 400, "ByUser", "group=system:nodes", Requests::Heartbeats),
    ("system-nodes", "system", 500, "ByUser", "group=system:nodes", Requests::All),
    ("system-node-services", "system", 501, "ByUser", "group=system:node-dns group=system:node-ingress", Requests::All),
    ("kube-controller-manager", "workload-high", 800, "ByNamespace", "user=system:kube-controller-manager", Requests::All),
    ("kube-scheduler", "workload-high", 800, "ByNamespace", "user=system:kube-scheduler", Requests::All),
    ("kube-system-service-accounts", "workload-high", 900, "ByNamespace", "account=*", Requests::All),
    ("service-accounts", "workload-low", 9000, "ByUser", "group=system:serviceaccounts", Requests::All),
    ("global-default", "global-default", 9900, "ByUser", EVERYONE, Requests::All),
    (CATCH_ALL, CATCH_ALL, 10000, "ByUser", EVERYONE, Requests::All),
];

fn metadata(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_owned()),
        annotations: Some([(AUTO_UPDATE.to_owned(), "true".to_owned())].into()),
        ..ObjectMeta::default()
    }
}

fn levels() -> Vec<api::PriorityLevelConfiguration> {
    let limited = LIMITED
        .iter()
        .map(|&(name, shares, lendable, queues, hand_size)| {
            let queuing = (queues > 0).then_some(api::QueuingConfiguration {
                queues: Some(queues),
                hand_size: Some(hand_size),
                queue_length_limit: Some(50),
            });
            let type_ = if queuing.is_some() { "Queue" } else { "Reject" }.to_owned();
            let limited = api::LimitedPriorityLevelConfiguration {
                nominal_concurrency_shares: Some(shares),
                lendable_percent: Some(lendable),
                borrowing_limit_percent: None,
                limit_response: api::LimitResponse { type_, queuing },
            };
            (name, "Limited", Some(limited), None)
        });
    let exempt = api::ExemptPriorityLevelConfiguration {
        nominal_concurrency_shares: Some(0),
        lendable_percent: Some(0),
    };
    let all = limited.chain([(EXEMPT, "Exempt", None, Some(exempt))]);
    all.map(
        |(name, kind, limited, exempt)| api::PriorityLevelConfiguration {
            metadata: metadata(name),
            spec: api::PriorityLevelConfigurationSpec {
                type_: kind.to_owned(),
                limited,
                exempt,
            },
            status: None,
        },
    )
    .collect()
}

fn schemas() -> Vec<api::FlowSchema> {
    let all = FLOW_SCHEMAS.iter().map(
        |&(name, level, precedence, distinguisher, subjects, requests)| api::FlowSchema {
            metadata: metadata(name),
            spec: api::FlowSchemaSpec {
                priority_level_configuration: api::PriorityLevelConfigurationReference {
                    name: level.to_owned(),
                },
                matching_precedence: Some(precedence),
                distinguisher_method: (!distinguisher.is_empty()).then(|| {
                    api::FlowDistinguisherMethod {
                        type_: distinguisher.to_owned(),
                    }
                }),
                rules: Some(vec![rule(subjects, requests)]),
            },
            status: None,
        },
    );
    all.collect()
}

fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

fn rule(subjects: &str, requests: Requests) -> api::PolicyRulesWithSubjects {
    let resources = |verbs, group, resources, cluster: bool| api::ResourcePolicyRule {
        verbs: words(verbs),
        api_groups: words(group),
        resources: words(resources),
        namespaces: Some(words("*")),
        cluster_scope: cluster.then_some(true),
    };
    let paths = |verbs, paths| {
        Some(vec![api::NonResourcePolicyRule {
            verbs: words(verbs),
            non_resource_urls: words(paths),
        }])
    };
    let leases = |verbs| resources(verbs, "coordination.k8s.io", "leases", false);
    let (resource_rules, non_resource_rules) = match requests {
        Requests::All => (Some(vec![resources("*", "*", "*", true)]), paths("*", "*")),
        Requests::Probes => (None, paths("get", "/healthz /readyz /livez")),
        Requests::Elections => (Some(vec![leases("get create update")]), None),
        Requests::Endpoints => (Some(vec![resources("*", "", "endpoints", false)]), None),
        Requests::NodeLists => (Some(vec![resources("list watch", "", "nodes", true)]), None),
        Requests::Heartbeats => (
            Some(vec![
                resources("*", "", "nodes nodes/status", true),
                leases("*"),
            ]),
            None,
        ),
    };
    let subjects = subjects
        .split(' ')
        .filter_map(|subject| subject.split_once('='));
    api::PolicyRulesWithSubjects {
        subjects: subjects.map(subject).collect(),
        resource_rules,
        non_resource_rules,
    }
}

/// Builds a subject. The kind `account` means a service account of kube-system.
fn subject((kind, name): (&str, &str)) -> api::Subject {
    let (mut subject, name) = (api::Subject::default(), name.to_owned());
    let kind = match kind {
        "user" => {
            subject.user = Some(api::UserSubject { name });
            "User"
        }
        "group" => {
            subject.group = Some(api::GroupSubject { name });
            "Group"
        }
        _ => {
            subject.service_account = Some(api::ServiceAccountSubject {
                name,
                namespace: "kube-system".to_owned(),
            });
            "ServiceAccount"
        }
    };
    api::Subject {
        kind: kind.to_owned(),
        ..subject
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Strategy;

    fn assert_stable<K: Strategy>(objects: &[K]) {
        for object in objects {
            let mut written = object.clone();
            written.normalise();
            written.apply_defaults();
            assert_eq!(&written, object);
            assert_eq!(written.validate().message(), "[]");
        }
    }

    /// If storing a default object changed it, the controller that restores the defaults would
    /// rewrite it forever.
    #[test]
    fn the_defaults_are_stored_as_they_are() {
        assert_stable(&LEVELS);
        assert_stable(&SCHEMAS);
    }
}
