//! Changing an object that is there: replace, patch, and the subresources that write into it.
//! Upstream: registry/rest/update.go, registry/generic/registry/store.go (`Update`).

use super::encode::{Finished, Old, restore_managed_fields};
use super::retry::Retry;
use super::stored::{self, Current, Stored};
use super::transaction::{Commit, Steps};
use super::{Target, Writer, Written, autoscaled, place, zero_values};
use crate::admission::dynamic::Review;
use crate::admission::{Operation, allocate, lists};
use crate::conversion;
use crate::encoding::shape;
use crate::request::offload;
use caravel_api::{ApiError, Revision};
use caravel_registry::core::pod::{ephemeral, resize};
use caravel_registry::{Object, members};
use caravel_store::{Change, Entry, Expect, Snapshot};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;

/// What part of the object the writer may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// All but the status, where there is one.
    Main,
    /// The status.
    Status,
    /// A pod's ephemeral containers.
    Ephemeral,
    /// A pod's CPU and memory.
    Resize,
    /// Exactly what the edit did (binding, finalize): the rules of replace do not apply.
    Raw,
}

impl Part {
    /// What a PUT or a PATCH at this target changes.
    pub(crate) fn at(target: &Target) -> Part {
        match target.subresource {
            "status" | "approval" => Part::Status,
            "ephemeralcontainers" => Part::Ephemeral,
            "resize" => Part::Resize,
            _ => Part::Main,
        }
    }
}

/// What an edit made of it.
pub(crate) struct Edited {
    pub object: Box<dyn Object>,
    /// Ownership was noted already (server-side apply).
    pub tracked: bool,
}

impl From<Box<dyn Object>> for Edited {
    fn from(object: Box<dyn Object>) -> Self {
        Self {
            object,
            tracked: false,
        }
    }
}

type Edit<'a> = dyn FnMut(&Current<'_>) -> Result<Edited, ApiError> + Send + 'a;

impl Writer<'_> {
    /// Applies `edit` to the object and stores the result. A resourceVersion in the result is a condition; without one the edit runs again on a conflict.
    ///
    /// The edit may find the object without its managedFields.
    pub(crate) async fn update(
        &self,
        target: &Target,
        part: Part,
        mut edit: impl FnMut(&Current<'_>) -> Result<Box<dyn Object>, ApiError> + Send,
    ) -> Result<Written, ApiError> {
        let mut edit = |current: &Current<'_>| edit(current).map(Edited::from);
        self.update_from(target, part, stored::is_cacheable(target), &mut edit)
            .await
    }

    /// As [`update`](Self::update), for an edit that reads or changes managedFields.
    pub(crate) async fn update_managed<E: Into<Edited>>(
        &self,
        target: &Target,
        part: Part,
        mut edit: impl FnMut(&Current<'_>) -> Result<E, ApiError> + Send,
    ) -> Result<Written, ApiError> {
        let mut edit = |current: &Current<'_>| edit(current).map(Into::into);
        self.update_from(target, part, false, &mut edit).await
    }

    async fn update_from(
        &self,
        target: &Target,
        part: Part,
        may_use_cache: bool,
        edit: &mut Edit<'_>,
    ) -> Result<Written, ApiError> {
        let review = self.review(target, Operation::Update, &Default::default)?;
        // Webhooks and policies see managedFields.
        let uses_cache = may_use_cache && review.is_none();
        let mut retry = Retry::new(self, target, review.is_some());
        loop {
            let attempt = self
                .update_on(
                    &retry.snapshot,
                    target,
                    part,
                    review.as_deref(),
                    uses_cache,
                    edit,
                )
                .await;
            if let Some(written) = retry.after(attempt).await? {
                return Ok(written);
            }
        }
    }

    async fn update_on(
        &self,
        snapshot: &Snapshot,
        target: &Target,
        mut part: Part,
        review: Option<&Review<'_>>,
        uses_cache: bool,
        edit: &mut Edit<'_>,
    ) -> Result<Result<Written, Revision>, ApiError> {
        let (resource_type, resource) = (&target.resource_type, target.resource());
        let key = target.key();
        let entry = snapshot
            .entry(&key)
            .ok_or_else(|| ApiError::not_found(resource_type, &target.name))?;
        offload::reserve(entry.json.len()).await;
        let json = conversion::read(self.api, resource_type, entry.json.clone()).await?;
        let mut found = if uses_cache {
            Stored::cached(resource, &entry)?
        } else {
            Stored::whole(resource.decode_stored(&json).map_err(ApiError::internal)?)
        };
        let Edited {
            object: mut new,
            mut tracked,
        } = edit(&found.current(&json))?;
        let old = &*found.object;
        if uses_cache {
            stored::drop_idle_managed_fields(&mut *new, target, &json);
        }
        identify(&mut *new, old, &entry, target)?;
        if part != Part::Raw {
            if resource_type.made.is_none()
                && !shape::is_served_as_stored(resource_type, &json, entry.revision)
            {
                new = zero_values::without_echoed(resource, new, old)?;
            }
            resource.apply_defaults(&mut *new);
        }
        if let Some(review) = review.filter(|review| review.mutates(Some(&*new), Some(old))) {
            // The writer does not own what a mutation adds.
            if !std::mem::replace(&mut tracked, true) && part != Part::Raw {
                self.track(target, &mut *new, Some(old), caravel_api::time::now())?;
            }
            let edited = (part == Part::Raw).then(|| new.clone_object());
            Box::pin(self.mutate(review, snapshot, target, &mut new, Some(old))).await?;
            // A raw edit is trusted; what a mutation makes of it is not.
            if let Some(edited) = edited.filter(|edited| !resource.same(&**edited, &*new)) {
                match new
                    .typed_mut::<Namespace>()
                    .zip(edited.typed::<Namespace>())
                {
                    Some((new, edited)) => new.status.clone_from(&edited.status),
                    None if target.subresource.is_empty() => part = Part::Main,
                    None => new = edited,
                }
            }
            identify(&mut *new, old, &entry, target)?;
        }
        match part {
            Part::Main => {
                autoscaled::expire(resource_type, &mut *new, old);
                resource.prepare_update(&mut *new, old);
            }
            Part::Status => resource.prepare_status(&mut *new, old),
            Part::Ephemeral => {
                if let Some((new, old)) = new.typed_mut().zip(old.typed()) {
                    ephemeral::prepare(new, old);
                }
            }
            Part::Resize => {
                if let Some((new, old)) = new.typed_mut().zip(old.typed()) {
                    resize::prepare(new, old);
                }
            }
            Part::Raw => {}
        }
        let mut admission = self.admission(snapshot, target, Operation::Update);
        lists::admit(&mut admission, Some(&mut *new), Some(old)).await?;
        let meta = new.meta();
        let finished = meta.deletion_timestamp.is_some()
            && meta.deletion_grace_period_seconds.unwrap_or(0) == 0
            && !resource.held(&*new);
        let mut stored = None;
        // A write that changes nothing still moves a custom resource to the current storage version. A raw one does not.
        let lies_in = resource_type
            .made
            .as_ref()
            .map(|made| (conversion::version_of(&entry.json), made.storage_version()));
        let stays = part == Part::Raw
            && lies_in
                .as_ref()
                .is_some_and(|(version, _)| resource_type.version == version.as_str());
        let migrates = !stays && lies_in.is_some_and(|(version, wanted)| version != wanted);
        let steps = Steps {
            review,
            old: Some(old),
            converts: !stays && conversion::applies(resource_type),
        };
        let mut admitted = Some(new);
        let mut warnings = None;
        let commit = self
            .commit(&mut admission, steps, &mut |admission| {
                let mut new = admitted
                    .take()
                    .ok_or_else(|| ApiError::stale(resource_type, &target.name))?;
                if lists::reserve_may_change(&*new) {
                    admitted = Some(new.clone_object());
                }
                lists::reserve(admission, Some(&mut *new), Some(old))?;
                let errors = match part {
                    Part::Main => validate_update(target, &*new, old),
                    Part::Status => resource.validate_status(&*new, old),
                    Part::Ephemeral => match new.typed().zip(old.typed()) {
                        Some((new, old)) => ephemeral::validate(new, old),
                        None => return Err(ApiError::no_such_resource()),
                    },
                    Part::Resize => match new.typed().zip(old.typed()) {
                        Some((new, old)) => resize::validate(new, old),
                        None => return Err(ApiError::no_such_resource()),
                    },
                    Part::Raw => resource.validate_meta_update(&*new, old),
                };
                if !errors.is_empty() {
                    return Err(ApiError::invalid(resource_type, &target.name, &errors));
                }
                lists::charge(admission, Some(&mut *new), Some(old))?;
                let tracked_at = (!tracked && part != Part::Raw).then_some(admission.now);
                let Finished { encoded, unchanged } =
                    self.finish_update(target, &*new, &found, &entry, tracked_at)?;
                let object = stored.insert(encoded).clone();
                warnings.get_or_insert_with(|| {
                    resource.warnings(admitted.as_deref().unwrap_or(&*new), Some(old))
                });
                // Only a conflict on another key leads to another attempt.
                if admitted.is_none()
                    && (finished || !admission.changes.is_empty() || !admission.charges.is_empty())
                {
                    admitted = Some(new.clone_object());
                }
                if review.is_some() {
                    restore_managed_fields(&mut *new, &object.json)?;
                }
                admission.candidate = Some(new);
                let only_checked = |change: &Change| matches!(change, Change::Check { .. });
                let unchanged = unchanged && !migrates;
                if unchanged && admission.changes.iter().all(only_checked) {
                    return Ok(None);
                }
                let (key, expect) = (key.clone(), Expect::At(entry.revision));
                if !finished {
                    return Ok(Some(Change::Put {
                        key,
                        expect,
                        object,
                    }));
                }
                // The update that ends a Service allocates nothing for it.
                if old.typed::<k8s_openapi::api::core::v1::Service>().is_some() {
                    admission.changes.retain(|it| !allocate::is_allocation(it));
                }
                admission.changes.extend(allocate::released(old));
                Ok(Some(Change::Delete { key, expect }))
            })
            .await?;
        let (json, revision, deleted) = match (commit, stored) {
            (Commit::Overtaken(found), _) => return Ok(Err(found)),
            (Commit::At(revision), Some(stored)) if self.options.dry_run => {
                (stored.json, revision, finished)
            }
            (Commit::At(revision), Some(stored)) => (stored.at(revision), revision, finished),
            _ => (json, entry.revision, false),
        };
        let mut warnings = warnings.unwrap_or_default();
        warnings.extend(admission.warnings);
        Ok(Ok(Written {
            json,
            name: target.name.clone(),
            revision,
            created: false,
            deleted,
            warnings,
        }))
    }

    /// Encodes only the members that changed, if it can.
    fn finish_update(
        &self,
        target: &Target,
        new: &dyn Object,
        old: &Stored,
        entry: &Entry,
        tracked_at: Option<Timestamp>,
    ) -> Result<Finished, ApiError> {
        if old.is_verbatim
            && let Some(changed) = members::changed(new, &*old.object, tracked_at.is_some())
        {
            return self.finish_members(target, entry, &changed.old, &changed.new, tracked_at);
        }
        let old = Old {
            object: &*old.object,
            json: &entry.json,
        };
        self.finish(target, new, Some(old), tracked_at)
    }
}

/// A default that the stored object lacks is not a change: it may be from an earlier release, or from a CRD of a now built-in kind.
fn validate_update(
    target: &Target,
    new: &dyn Object,
    old: &dyn Object,
) -> caravel_api::FieldErrors {
    let resource = target.resource();
    let errors = resource.validate_update(new, old);
    if errors.is_empty() || target.resource_type.made.is_some() {
        return errors;
    }
    let mut old = old.clone_object();
    resource.apply_defaults(&mut *old);
    resource.validate_update(new, &*old)
}

/// Checks that `new` is the object that the request names, and fills in what identifies it.
fn identify(
    new: &mut dyn Object,
    old: &dyn Object,
    entry: &Entry,
    target: &Target,
) -> Result<(), ApiError> {
    same_object(new, entry, target)?;
    let meta = new.meta_mut();
    place(meta, target)?;
    meta.name.clone_from(&old.meta().name);
    meta.resource_version
        .clone_from(&old.meta().resource_version);
    Ok(())
}

/// The result of an edit must be the same object at the revision it was made from.
fn same_object(new: &dyn Object, entry: &Entry, target: &Target) -> Result<(), ApiError> {
    let meta = new.meta();
    if let Some(name) = meta.name.as_deref().filter(|name| !name.is_empty())
        && name != target.name
    {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    if let Some(version) = meta
        .resource_version
        .as_deref()
        .filter(|version| !version.is_empty())
    {
        match version.parse::<u64>() {
            Ok(0) => {}
            Ok(version) if Revision(version) == entry.revision => {}
            Ok(_) => return Err(ApiError::stale(&target.resource_type, &target.name)),
            Err(_) => {
                let errors = caravel_api::FieldErrors(vec![caravel_api::FieldError::invalid(
                    &caravel_api::Path::new("metadata").child("resourceVersion"),
                    version,
                    "must be an unsigned integer",
                )]);
                return Err(ApiError::invalid(
                    &target.resource_type,
                    &target.name,
                    &errors,
                ));
            }
        }
    }
    if let Some(uid) = meta.uid.as_deref().filter(|uid| !uid.is_empty())
        && *uid != *entry.meta.uid
    {
        return Err(ApiError::conflict(
            &target.resource_type,
            &target.name,
            format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                entry.meta.uid
            ),
        ));
    }
    Ok(())
}
