//! Outlines: copies of objects that omit the fields that can be arbitrarily large, such as
//! containers and templates. Outlines are for code that holds many objects at once (ADR 96).
//!
//! A decoded pod can take 250 times as much memory as its JSON. The pod's outline takes about as
//! much memory as the pod counts against the datastore's size quota. That quota therefore also
//! bounds the memory of outlines.

use std::ops::Deref;
use std::sync::Arc;

use caravel_api::Kind;
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::engine::writes::action::Action;
use crate::engine::writes::payload::is_slow_to_encode;
use crate::query::annotations::{
    DELETION_COST, DESIRED_REPLICAS, DISMISSED, FAILURES, IGNORED_FAILURES, INDEX, MAX_REPLICAS,
    REVISION, SCHEDULED_TIMESTAMP,
};

/// A kind that has outlines. `outline` must copy every field that any code reads from an outline.
/// The constants in the implementations below are annotation keys.
pub trait Outlined: Kind {
    fn outline(&self) -> Self;
}

/// An object's outline. It dereferences to the reduced object, which must never be written to the
/// API. To change the object, use [`Outline::update`].
#[derive(Debug)]
pub struct Outline<K> {
    object: Arc<K>,
    /// The stored object. It is `None` for an object that was built in memory, in which case
    /// `object` has all its fields.
    entry: Option<Arc<Entry>>,
}

impl<K: Outlined> Outline<K> {
    pub fn of(entry: &Arc<Entry>) -> Result<Self, Undecodable> {
        Ok(Outline {
            object: entry.outline(K::outline)?,
            entry: Some(entry.clone()),
        })
    }

    /// The object with all its fields. It may be large, so keep only a few in memory at a time.
    pub fn whole(&self) -> Arc<K> {
        // Decoding cannot fail, because the outline was built from this entry.
        let decoded = self.entry.as_ref().and_then(|entry| entry.decode().ok());
        decoded.unwrap_or_else(|| self.object.clone())
    }

    /// Whether the whole object takes much memory once it is decoded. See [`Entry::is_large`].
    pub fn is_large(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.is_large())
    }

    /// Whether the whole object is [slow to encode](is_slow_to_encode()).
    pub fn is_slow_to_encode(&self) -> bool {
        self.entry.as_deref().is_some_and(is_slow_to_encode)
    }

    /// Returns an update that applies `change` to a copy of the whole object. The copy is made only
    /// when the write is sent.
    pub fn update(&self, change: impl Fn(&mut K) + Send + Sync + 'static) -> Action {
        match &self.entry {
            Some(entry) => Action::update_stored(entry.clone(), change),
            None => Action::update_later(self.object.clone(), change),
        }
    }
}

/// Returns the entries' outlines. Like [`crate::cluster::decoded`], it skips entries that cannot be decoded.
pub fn outlines<'a, K: Outlined, I: IntoIterator<Item = &'a Arc<Entry>>>(
    entries: I,
) -> impl Iterator<Item = Outline<K>> + use<'a, K, I> {
    entries.into_iter().filter_map(|entry| {
        let log = |error: &Undecodable| tracing::warn!(%error, "skipping an object");
        Outline::of(entry).inspect_err(log).ok()
    })
}

impl<K> From<K> for Outline<K> {
    fn from(object: K) -> Self {
        Outline {
            object: Arc::new(object),
            entry: None,
        }
    }
}

impl<K> Clone for Outline<K> {
    fn clone(&self) -> Self {
        Outline {
            object: self.object.clone(),
            entry: self.entry.clone(),
        }
    }
}

impl<K> Deref for Outline<K> {
    type Target = K;

    fn deref(&self) -> &K {
        &self.object
    }
}

/// The metadata with only these annotations.
fn metadata(whole: &ObjectMeta, annotations: &[&str]) -> ObjectMeta {
    let kept = annotations.iter().filter_map(|name| {
        let (name, value) = whole.annotations.as_ref()?.get_key_value(*name)?;
        Some((name.clone(), value.clone()))
    });
    ObjectMeta {
        name: whole.name.clone(),
        namespace: whole.namespace.clone(),
        uid: whole.uid.clone(),
        resource_version: whole.resource_version.clone(),
        generation: whole.generation,
        creation_timestamp: whole.creation_timestamp.clone(),
        deletion_timestamp: whole.deletion_timestamp.clone(),
        deletion_grace_period_seconds: whole.deletion_grace_period_seconds,
        labels: whole.labels.clone(),
        annotations: Some(kept.collect()),
        owner_references: whole.owner_references.clone(),
        finalizers: whole.finalizers.clone(),
        ..ObjectMeta::default()
    }
}

impl Outlined for Pod {
    fn outline(&self) -> Self {
        let annotations = [INDEX, FAILURES, IGNORED_FAILURES, DISMISSED, DELETION_COST];
        Pod {
            metadata: metadata(&self.metadata, &annotations),
            spec: self.spec.as_ref().map(|spec| PodSpec {
                node_name: spec.node_name.clone(),
                ..PodSpec::default()
            }),
            status: self.status.clone(),
        }
    }
}

impl Outlined for ReplicaSet {
    fn outline(&self) -> Self {
        let annotations = [REVISION, DESIRED_REPLICAS, MAX_REPLICAS];
        ReplicaSet {
            metadata: metadata(&self.metadata, &annotations),
            spec: ReplicaSetSpec {
                replicas: self.spec.replicas,
                min_ready_seconds: self.spec.min_ready_seconds,
                ..ReplicaSetSpec::default()
            },
            status: self.status.clone(),
        }
    }
}

impl Outlined for Job {
    fn outline(&self) -> Self {
        Job {
            metadata: metadata(&self.metadata, &[SCHEDULED_TIMESTAMP]),
            spec: None,
            status: self.status.clone(),
        }
    }
}

impl Outlined for ControllerRevision {
    fn outline(&self) -> Self {
        ControllerRevision {
            metadata: metadata(&self.metadata, &[]),
            revision: self.revision,
            ..ControllerRevision::default()
        }
    }
}
