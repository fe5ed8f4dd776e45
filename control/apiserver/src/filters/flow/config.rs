//! The configuration of API Priority and Fairness: the FlowSchemas and priority levels in effect.
//! These are the stored objects, plus each default object that is not created yet or was deleted.

use super::fair::Level;
use super::schema::Schema;
use crate::request::info::RequestInfo;
use caravel_api::{Kind, ObjectMetaExt, Revision};
use caravel_auth::UserInfo;
use caravel_registry::flowcontrol::defaults::{CATCH_ALL, LEVELS, SCHEMAS};
use caravel_store::Snapshot;
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use std::sync::Arc;

/// The maximum number of queues of a priority level, even if its spec asks for more. Queues take
/// memory even when they are unused.
const QUEUES_MAX: usize = 1024;

/// A value that changes whenever the configuration does. It holds the number of FlowSchemas and
/// priority levels, and their newest revision. A creation or an update raises the revision, and a
/// deletion lowers the number.
pub(super) type Version = (usize, Revision);

pub(super) fn version(snapshot: &Snapshot) -> Version {
    let (mut count, mut newest) = (0, Revision(0));
    for resource_type in [
        FlowSchema::resource_type(),
        PriorityLevelConfiguration::resource_type(),
    ] {
        for entry in snapshot.list(&resource_type.prefix(None)) {
            count += 1;
            newest = newest.max(entry.revision);
        }
    }
    (count, newest)
}

pub(super) struct Config {
    /// Sorted by matching precedence, and never empty.
    pub schemas: Vec<Arc<Schema>>,
    pub levels: Vec<Level>,
}

impl Config {
    pub(super) fn of(snapshot: &Snapshot) -> Self {
        Self::new(
            snapshot.all(None).flatten().collect(),
            snapshot.all(None).flatten().collect(),
        )
    }

    pub(super) fn new(
        schemas: Vec<Arc<FlowSchema>>,
        levels: Vec<Arc<PriorityLevelConfiguration>>,
    ) -> Self {
        let (mut schemas, levels) = (
            with_defaults(schemas, &SCHEMAS),
            with_defaults(levels, &LEVELS),
        );
        schemas.sort_by_cached_key(|schema| {
            (
                schema.spec.matching_precedence,
                schema.metadata.name.clone(),
            )
        });
        let schemas = schemas.into_iter().filter_map(|schema| {
            let name = Some(&schema.spec.priority_level_configuration.name);
            let level = levels
                .iter()
                .find(|level| level.metadata.name.as_ref() == name)?;
            Some(Arc::new(Schema::new(schema, level)))
        });
        Self {
            schemas: schemas.collect(),
            levels: levels.iter().map(|object| to_level(object)).collect(),
        }
    }

    /// The first schema that matches. A user without any group matches no schema, and gets
    /// `catch-all`.
    pub(super) fn classify(&self, user: &UserInfo, info: &RequestInfo) -> &Arc<Schema> {
        let first = self
            .schemas
            .iter()
            .find(|schema| schema.matches(user, info));
        let fallback = || self.schemas.iter().find(|schema| schema.name == CATCH_ALL);
        first.or_else(fallback).unwrap_or(&self.schemas[0])
    }
}

fn with_defaults<K: Kind>(mut objects: Vec<Arc<K>>, defaults: &[K]) -> Vec<Arc<K>> {
    for default in defaults {
        if !objects
            .iter()
            .any(|object| object.metadata().name == default.metadata().name)
        {
            objects.push(Arc::new(default.clone()));
        }
    }
    objects
}

/// Converts a PriorityLevelConfiguration. A *seat* is a unit of concurrency. Requests of an exempt
/// level never take a seat, so that level's shares only reduce the seats of the other levels.
fn to_level(object: &PriorityLevelConfiguration) -> Level {
    let count = |value: Option<i32>| value.and_then(|value| usize::try_from(value).ok());
    let (limited, exempt) = (
        object.spec.limited.clone().unwrap_or_default(),
        object.spec.exempt.clone().unwrap_or_default(),
    );
    let queuing = limited.limit_response.queuing.unwrap_or_default();
    Level {
        name: object.metadata.name().to_owned().into(),
        shares: count(
            limited
                .nominal_concurrency_shares
                .or(exempt.nominal_concurrency_shares),
        )
        .unwrap_or(0),
        lendable_percent: count(limited.lendable_percent.or(exempt.lendable_percent))
            .unwrap_or(0)
            .min(100),
        borrowing_percent: count(limited.borrowing_limit_percent),
        queues: count(queuing.queues).unwrap_or(0).min(QUEUES_MAX),
        hand: count(queuing.hand_size).unwrap_or(0),
        queue_length: count(queuing.queue_length_limit).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::query::Query;
    use caravel_api::Catalog;

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn requests_are_classified_by_the_default_flow_schemas() {
        let masters = UserInfo::new("admin", &["system:masters", "system:authenticated"]);
        let node = UserInfo::node("n1");
        let controller = UserInfo::controller("endpoint-controller");
        let app = UserInfo::service_account("shop", "app", "");
        let joe = UserInfo::new("joe", &["system:authenticated"]);
        let scheduler = UserInfo::component("system:kube-scheduler");
        let defaults = Config::new(Vec::new(), Vec::new());
        let leases = "/apis/coordination.k8s.io/v1/namespaces/a/leases";
        // The expected text has the FlowSchema, the priority level and the flow distinguisher.
        for (user, method, path, want) in [
            (&masters, "DELETE", "/api/v1/nodes", "exempt exempt "),
            (&joe, "GET", "/readyz", "probes exempt "),
            (
                &joe,
                "GET",
                "/api/v1/pods",
                "global-default global-default joe",
            ),
            (&joe, "GET", leases, "global-default global-default joe"),
            (
                &scheduler,
                "GET",
                &format!("{leases}/x"),
                "system-leader-election leader-election system:kube-scheduler",
            ),
            (
                &scheduler,
                "POST",
                "/api/v1/namespaces/a/pods/b/binding",
                "kube-scheduler workload-high a",
            ),
            (
                &controller,
                "PUT",
                &format!("{leases}/x"),
                "system-leader-election leader-election system:serviceaccount:kube-system:endpoint-controller",
            ),
            (
                &controller,
                "PUT",
                "/api/v1/namespaces/a/endpoints/x",
                "endpoint-controller workload-high system:serviceaccount:kube-system:endpoint-controller",
            ),
            (
                &controller,
                "GET",
                "/api/v1/namespaces/a/pods",
                "kube-system-service-accounts workload-high a",
            ),
            (
                &app,
                "PUT",
                &format!("{leases}/x"),
                "service-accounts workload-low system:serviceaccount:shop:app",
            ),
            (
                &app,
                "GET",
                leases,
                "service-accounts workload-low system:serviceaccount:shop:app",
            ),
            (
                &app,
                "GET",
                "/api/v1/pods",
                "service-accounts workload-low system:serviceaccount:shop:app",
            ),
            (
                &node,
                "PATCH",
                "/api/v1/nodes/n1/status",
                "system-node-high node-high system:node:n1",
            ),
            (
                &node,
                "PUT",
                &format!("{leases}/n1"),
                "system-node-high node-high system:node:n1",
            ),
            (
                &node,
                "GET",
                "/api/v1/nodes",
                "system-node-lists system system:node:n1",
            ),
            (
                &node,
                "GET",
                "/api/v1/watch/nodes",
                "system-node-lists system system:node:n1",
            ),
            (
                &node,
                "GET",
                "/api/v1/pods",
                "system-nodes system system:node:n1",
            ),
            (
                &UserInfo::anonymous(),
                "GET",
                "/version",
                "global-default global-default system:anonymous",
            ),
            (
                &UserInfo::new("ghost", &[]),
                "GET",
                "/version",
                "catch-all catch-all ghost",
            ),
        ] {
            let info = RequestInfo::parse(
                &method.parse().unwrap(),
                path,
                &Query::default(),
                &Catalog::built_in(),
            );
            let schema = defaults.classify(user, &info);
            let got = format!(
                "{} {} {}",
                schema.name,
                schema.level,
                schema.flow(user, &info)
            );
            assert_eq!(got, want, "{} {method} {path}", user.name);
        }
    }
}
