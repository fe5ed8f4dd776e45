//! The schemas and levels in force: the stored objects, and each default that is not stored (yet, or again).

use super::fair::Level;
use super::schema::Schema;
use crate::request::info::RequestInfo;
use caravel_api::{Kind, Revision};
use caravel_auth::UserInfo;
use caravel_registry::flowcontrol::defaults::{CATCH_ALL, LEVELS, SCHEMAS};
use caravel_store::Snapshot;
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use std::sync::Arc;

/// Queues take memory whether they are used or not; a level that asks for more gets this many.
const QUEUES_MAX: usize = 1024;

/// The number of objects and their newest revision: every change alters one of the two.
pub(super) type Version = (usize, Revision);

pub(super) fn version(snapshot: &Snapshot) -> Version {
    let mut version = (0, Revision(0));
    for row in [FlowSchema::row(), PriorityLevelConfiguration::row()] {
        for entry in snapshot.list(&row.prefix(None)) {
            version = (version.0 + 1, version.1.max(entry.revision));
        }
    }
    version
}

pub(super) struct Config {
    /// In the order of matching; never empty.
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
            levels: levels.iter().map(|it| level(it)).collect(),
        }
    }

    /// The first schema that matches. A user without any group matches none.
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

/// The exempt level never takes a seat, and only withholds its share from the others.
fn level(object: &PriorityLevelConfiguration) -> Level {
    let count = |value: Option<i32>| value.and_then(|value| usize::try_from(value).ok());
    let (limited, exempt) = (
        object.spec.limited.clone().unwrap_or_default(),
        object.spec.exempt.clone().unwrap_or_default(),
    );
    let queuing = limited.limit_response.queuing.unwrap_or_default();
    Level {
        name: object.metadata.name.clone().unwrap_or_default().into(),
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
