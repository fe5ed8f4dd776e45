//! Creating an object. Upstream: registry/rest/create.go, registry/generic/registry/store.go.

use super::transaction::Commit;
use super::{ATTEMPTS, Target, Writer, Written, place};
use crate::admission::{Operation, lists};
use caravel_api::{ApiError, generate, time};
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
        stamp(object.meta_mut(), &target)?;
        let mut snapshot = self.api.store.snapshot();
        let generated = object.meta().name.as_deref().is_none_or(str::is_empty);
        let (mut attempt, mut looked) = (0, false);
        loop {
            attempt += 1;
            let refusal = match self
                .create_on(&snapshot, target.clone(), object.clone_object(), tracked)
                .await
            {
                Ok(written) => return Ok(written),
                Err(refusal) => refusal,
            };
            if refusal.is_already_exists() {
                if generated && attempt < ATTEMPTS {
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
        tracked: bool,
    ) -> Result<Written, ApiError> {
        name(object.meta_mut());
        target.name = object.meta().name.clone().unwrap_or_default();
        let resource = target.resource();
        resource.apply_defaults(&mut *object);
        resource.prepare_create(&mut *object);
        let mut admission = self.admission(snapshot, &target, Operation::Create);
        lists::admit(&mut admission, Some(&mut *object), None).await?;
        let mut stored = None;
        let commit = self
            .commit(&mut admission, &mut |admission| {
                let mut object = object.clone_object();
                lists::reserve(admission, Some(&mut *object), None)?;
                resource.apply_defaults(&mut *object);
                let errors = resource.validate(&*object);
                if !errors.is_empty() {
                    return Err(ApiError::invalid(&target.row, &target.name, &errors));
                }
                let object = stored
                    .insert(self.finish(&target, &mut *object, None, tracked)?)
                    .clone();
                Ok(Some(Change::Put {
                    key: target.key(),
                    expect: Expect::Absent,
                    object,
                }))
            })
            .await?;
        let (Commit::At(revision), Some(stored)) = (commit, stored) else {
            return Err(ApiError::already_exists(&target.row, &target.name));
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

/// What the server says about a new object, and what a client may not say.
fn stamp(meta: &mut ObjectMeta, target: &Target) -> Result<(), ApiError> {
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
    place(meta, target)?;
    meta.resource_version = None;
    meta.self_link = None;
    meta.deletion_timestamp = None;
    meta.deletion_grace_period_seconds = None;
    meta.uid = Some(generate::uid().to_string());
    meta.creation_timestamp = Some(time::time(time::now()));
    Ok(())
}

fn name(meta: &mut ObjectMeta) {
    if meta.name.as_deref().is_none_or(str::is_empty)
        && let Some(base) = meta
            .generate_name
            .as_deref()
            .filter(|base| !base.is_empty())
    {
        meta.name = Some(generate::name(base));
    }
}
