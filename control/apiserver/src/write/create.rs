//! Creating an object. Upstream: registry/rest/create.go, registry/generic/registry/store.go.

use super::transaction::{Commit, Steps};
use super::{ATTEMPTS, Target, Writer, Written, place};
use crate::admission::dynamic::Review;
use crate::admission::{Operation, lists};
use crate::conversion;
use caravel_api::{ApiError, ObjectMetaExt, generate, time};
use caravel_registry::Object;
use caravel_store::{Change, Expect, Snapshot};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

impl Writer<'_> {
    /// Creates `object`. `tracked` is false when ownership was noted already (server-side apply).
    pub(crate) async fn create(
        &self,
        target: Target,
        mut object: Box<dyn Object>,
        tracked: bool,
    ) -> Result<Written, ApiError> {
        let mut snapshot = self.api.store.snapshot();
        let review = self.review(&target, Operation::Create, &Default::default)?;
        if let Err(error) = unversioned(object.meta()) {
            // As in Kubernetes, a denial by a webhook or a policy comes before this error.
            if let Some(review) = review {
                let mut dry = self.clone();
                dry.options.dry_run = true;
                stamp(object.meta_mut(), &target)?;
                let tried = Box::pin(dry.create_on(
                    &snapshot,
                    target,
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
        stamp(object.meta_mut(), &target)?;
        let generated = object.meta().name.as_deref().is_none_or(str::is_empty);
        let (mut attempt, mut looked, mut last_name) = (0, false, None);
        loop {
            attempt += 1;
            let refusal = match self
                .create_on(
                    &snapshot,
                    target.clone(),
                    object.clone_object(),
                    tracked,
                    review.as_deref(),
                    &mut last_name,
                )
                .await
            {
                Ok(written) => return Ok(written),
                Err(refusal) => refusal,
            };
            if refusal.is_already_exists() {
                if generated && attempt < ATTEMPTS {
                    last_name = None;
                    continue;
                }
                return Err(refusal);
            }
            let fresh = self
                .second_look(&mut looked, &Err(refusal.clone()), snapshot.revision())
                .await?;
            snapshot = fresh.ok_or(refusal)?;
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
        let mut stored = None;
        let steps = Steps {
            review,
            old: None,
            converts: conversion::applies(&target.resource_type),
        };
        let commit = self
            .commit(&mut admission, steps, &mut |admission| {
                let mut object = object.clone_object();
                lists::reserve(admission, Some(&mut *object), None)?;
                resource.apply_defaults(&mut *object);
                let errors = resource.validate(&*object);
                if !errors.is_empty() {
                    return Err(ApiError::invalid(
                        &target.resource_type,
                        &target.name,
                        &errors,
                    ));
                }
                lists::charge(admission, Some(&mut *object), None)?;
                let tracked_at = tracked.then_some(admission.now);
                let encoded = self.finish(&target, &mut *object, None, tracked_at)?;
                admission.candidate = Some(object);
                let object = stored.insert(encoded).clone();
                Ok(Some(Change::Put {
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
        let mut warnings = resource.warnings(&*object, None);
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
