//! Creating an object. Upstream: registry/rest/create.go, registry/generic/registry/store.go.

use super::encode::restore_managed_fields;
use super::transaction::{Commit, Steps};
use super::{ATTEMPTS, Target, Writer, Written, place};
use crate::admission::dynamic::Review;
use crate::admission::{Admission, Operation, lists};
use crate::conversion;
use crate::request::offload;
use caravel_api::{ApiError, Encoded, ObjectMetaExt, generate, time};
use caravel_registry::Object;
use caravel_store::{Change, Expect, Snapshot};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Gives the object for an attempt. It is called again only for a retry.
type ObjectSource<'a> = dyn FnMut() -> Result<Box<dyn Object>, ApiError> + Send + 'a;

impl Writer<'_> {
    /// Creates an object. `tracked` is false when ownership was noted already (server-side apply).
    pub(crate) async fn create(
        &self,
        target: &Target,
        source: &mut ObjectSource<'_>,
        tracked: bool,
    ) -> Result<Written, ApiError> {
        let mut object = source()?;
        let mut snapshot = self.api.store.snapshot();
        let review = self.review(target, Operation::Create, &Default::default)?;
        if let Err(error) = unversioned(object.meta()) {
            // As in Kubernetes, a denial by a webhook or a policy comes before this error.
            if let Some(review) = review {
                let mut dry = self.clone();
                dry.options.dry_run = true;
                stamp(object.meta_mut(), target)?;
                let tried = Box::pin(dry.create_on(
                    &snapshot,
                    target.clone(),
                    object,
                    tracked,
                    Some(&review),
                    &mut None,
                ))
                .await;
                return Err(tried
                    .err()
                    .filter(|it| !it.is_already_exists())
                    .unwrap_or(error));
            }
            return Err(error);
        }
        stamp(object.meta_mut(), target)?;
        let stamped = (
            object.meta().uid.clone(),
            object.meta().creation_timestamp.clone(),
        );
        let generated = object.meta().name.as_deref().is_none_or(str::is_empty);
        let (mut attempt, mut looked, mut last_name) = (0, false, None);
        loop {
            attempt += 1;
            let refusal = match self
                .create_on(
                    &snapshot,
                    target.clone(),
                    object,
                    tracked,
                    review.as_deref(),
                    &mut last_name,
                )
                .await
            {
                Ok(written) => return Ok(written),
                Err(refusal) => refusal,
            };
            if !refusal.is_already_exists() {
                let fresh = self
                    .second_look(&mut looked, &Err(refusal.clone()), snapshot.revision())
                    .await?;
                snapshot = fresh.ok_or(refusal)?;
            } else if generated && attempt < ATTEMPTS {
                last_name = None;
            } else {
                return Err(refusal);
            }
            offload::reserve_again().await;
            object = source()?;
            let meta = object.meta_mut();
            stamp(meta, target)?;
            (meta.uid, meta.creation_timestamp) = stamped.clone();
        }
    }

    async fn create_on(
        &self,
        snapshot: &Snapshot,
        mut target: Target,
        mut object: Box<dyn Object>,
        mut tracked: bool,
        review: Option<&Review<'_>>,
        last_name: &mut Option<String>,
    ) -> Result<Written, ApiError> {
        if review.is_some() {
            // Defaults set labels that selectors rely on, such as a Namespace's name.
            target.resource().apply_defaults(&mut *object);
        }
        if let Some(review) = review.filter(|review| review.mutates(Some(&*object), None)) {
            target.name = object.meta().name().to_owned();
            // The writer does not own what a mutation adds.
            if std::mem::take(&mut tracked) {
                self.track(&target, &mut *object, None, time::now())?;
            }
            let meta = object.meta_mut();
            let stamped = (meta.uid.take(), meta.creation_timestamp.take());
            Box::pin(self.mutate(review, snapshot, &target, &mut object, None)).await?;
            let meta = object.meta_mut();
            stamp(meta, &target)?;
            (meta.uid, meta.creation_timestamp) = stamped;
        }
        name(object.meta_mut(), last_name);
        target.name = object.meta().name().to_owned();
        let resource = target.resource();
        resource.apply_defaults(&mut *object);
        resource.prepare_create(&mut *object);
        let mut admission = self.admission(snapshot, &target, Operation::Create);
        lists::admit(&mut admission, Some(&mut *object), None).await?;
        let steps = Steps {
            review,
            old: None,
            converts: conversion::applies(&target.resource_type),
        };
        let may_differ = review.is_some() || steps.converts || lists::reserve_may_change(&*object);
        let mut admitted = Some(object);
        let mut stored: Option<Encoded> = None;
        let mut warnings = Vec::new();
        let commit = self
            .commit(&mut admission, steps, &mut |admission| {
                if let Some(mut object) = admitted.take() {
                    admitted = may_differ.then(|| object.clone_object());
                    reserve_and_validate(admission, &mut *object)?;
                    warnings = resource.warnings(admitted.as_deref().unwrap_or(&*object), None);
                    let encoded = self
                        .finish(&target, &*object, None, tracked.then_some(admission.now))?
                        .encoded;
                    if review.is_some() {
                        restore_managed_fields(&mut *object, &encoded.json)?;
                    }
                    admission.candidate = Some(object);
                    stored = Some(encoded);
                } else if let Some(encoded) = &stored {
                    // A retry stores the same bytes, and only renews what the write relies on.
                    let mut object = resource
                        .decode_stored(&encoded.json)
                        .map_err(ApiError::internal)?;
                    lists::reserve(admission, Some(&mut *object), None)?;
                    lists::charge(admission, Some(&mut *object), None)?;
                }
                Ok(stored.clone().map(|object| Change::Put {
                    key: target.key(),
                    expect: Expect::Absent,
                    object,
                }))
            })
            .await?;
        let (Commit::At(revision), Some(stored)) = (commit, stored) else {
            return Err(ApiError::already_exists(
                &target.resource_type,
                &target.name,
            ));
        };
        warnings.extend(admission.warnings);
        Ok(Written {
            json: if self.options.dry_run {
                stored.json
            } else {
                stored.at(revision)
            },
            name: target.name.clone(),
            revision,
            created: true,
            deleted: false,
            warnings,
        })
    }
}

fn reserve_and_validate(
    admission: &mut Admission<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    let target = admission.target;
    let resource = target.resource();
    lists::reserve(admission, Some(&mut *object), None)?;
    // Other kinds, and a pod's own resources, may have been changed by their strategy.
    let pod = object.typed::<Pod>().and_then(|pod| pod.spec.as_ref());
    if admission.needs_defaults || pod.is_none_or(|pod| pod.resources.is_some()) {
        resource.apply_defaults(object);
    }
    let errors = resource.validate(object);
    if !errors.is_empty() {
        return Err(ApiError::invalid(
            &target.resource_type,
            &target.name,
            &errors,
        ));
    }
    lists::charge(admission, Some(object), None)
}

fn unversioned(meta: &ObjectMeta) -> Result<(), ApiError> {
    if meta
        .resource_version
        .as_deref()
        .is_some_and(|version| !version.is_empty())
    {
        return Err(ApiError::new(
            500,
            "",
            "resourceVersion should not be set on objects to be created",
        ));
    }
    Ok(())
}

/// What the server says about a new object, and what a client may not say.
fn stamp(meta: &mut ObjectMeta, target: &Target) -> Result<(), ApiError> {
    place(meta, target)?;
    meta.resource_version = None;
    meta.self_link = None;
    meta.deletion_timestamp = None;
    meta.deletion_grace_period_seconds = None;
    meta.uid = Some(generate::uid().to_string());
    meta.creation_timestamp = Some(time::time(time::now()));
    Ok(())
}

/// A retry keeps the name that was generated last, so that webhooks are not asked about a second object.
fn name(meta: &mut ObjectMeta, last: &mut Option<String>) {
    if meta.name.as_deref().is_none_or(str::is_empty)
        && let Some(base) = meta
            .generate_name
            .as_deref()
            .filter(|base| !base.is_empty())
    {
        meta.name = Some(last.get_or_insert_with(|| generate::name(base)).clone());
    }
}
