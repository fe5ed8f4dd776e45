//! Deletes an object: at once, after its grace period, or when its finalizers have been removed.
//! Follows upstream's `registry/rest/delete.go`, and `Delete` and
//! `deletionFinalizersForGarbageCollection` in `registry/generic/registry/store.go`.
//!
//! An object that cannot be removed at once is *marked*: it is stored with a `deletionTimestamp`.
//! For example, a running pod is marked with a grace period of 30 seconds. Its node removes it with
//! a second deletion, whose grace period is 0.
//!
//! The entry point is [`Writer::delete`]. A `Writer` performs writes as one user, and a `Target`
//! names the object.

use super::retry::{Outcome, Retry};
use super::stored::{self, Stored};
use super::transaction::{Commit, Transaction};
use super::{Target, Writer, Written, check_uid, encode};
use crate::admission::dynamic::{Review, Rounds};
use crate::admission::network::allocate;
use crate::admission::{Admission, Operation, lists as plugins};
use crate::conversion;
use crate::request::offload;
use crate::request::options::{dry_run_list, refuse_invalid_options};
use crate::request::query::Query;
use caravel_api::{ApiError, FieldError, Path, Revision, time};
use caravel_registry::{Grace, Object};
use caravel_store::{Change, Entry, Expect, Snapshot};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use std::sync::Arc;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The `propagationPolicy`, which says how an object's dependents are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Propagation {
    /// The dependents remain, and lose their owner reference.
    Orphan,
    /// The dependents are deleted after the object.
    Background,
    /// The dependents are deleted before the object.
    Foreground,
}

/// The options of a deletion.
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    /// The grace period in seconds. `None` is the kind's default.
    pub grace: Option<i64>,
    /// A precondition on the object's UID.
    pub uid: Option<String>,
    /// A precondition on the object's resourceVersion.
    pub revision: Option<String>,
    /// With `None`, the object's finalizers decide, or else the kind's default, which is usually
    /// `Background`.
    pub propagation: Option<Propagation>,
    /// Run all checks, but change nothing.
    pub dry_run: bool,
}

/// Whether a deletion removes the object now or leaves it in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disposition {
    /// Remove the object from the store now.
    Remove,
    /// Keep the object in the store, and mark it.
    Keep,
}

impl Writer<'_> {
    /// Deletes one object, or marks it for deletion if it has finalizers or a grace period.
    pub(crate) async fn delete(
        &self,
        target: &Target,
        options: &DeleteOptions,
    ) -> Result<Written, ApiError> {
        // A `Review` runs the admission webhooks and policies that match the request.
        let review = self.review(target, Operation::Delete, &|| options.to_json())?;
        let mut retry = Retry::new(self, target);
        loop {
            let attempt = self
                .attempt_delete(&retry.snapshot, target, options, review.as_deref())
                .await;
            if let Some(written) = retry.finish_or_retry(attempt, review.is_some()).await? {
                return Ok(written);
            }
        }
    }

    /// Makes one attempt to delete the object as `snapshot` has it, in three steps:
    ///
    /// 1. It loads the object, checks the preconditions, and runs admission.
    /// 2. `decide_disposition` decides whether the object is removed now, or is kept and marked.
    /// 3. It commits the removal or the marked object. The commit is repeated if another object
    ///    that admission relies on, such as a quota, has changed meanwhile.
    async fn attempt_delete(
        &self,
        snapshot: &Snapshot,
        target: &Target,
        options: &DeleteOptions,
        review: Option<&Review<'_>>,
    ) -> Result<Outcome, ApiError> {
        let (resource_type, resource) = (&target.resource_type, target.resource());
        let key = target.key();
        let entry = snapshot
            .entry(&key)
            .ok_or_else(|| ApiError::not_found(resource_type, &target.name))?;
        check_preconditions(target, options, &entry.meta.uid, entry.revision)?;
        // A large object is processed off the async workers, and may wait for a permit.
        offload::reserve(entry.json.len()).await;
        let mut loaded = decode_old(target, &entry, review.is_some())?;
        // `old` is the stored object, and `new` is a copy of it that may get marked. The copy's
        // managedFields are left out here, and `encode::for_storage` puts them back.
        let mut new = loaded.current().copy();
        new.meta_mut().managed_fields = None;
        let old = loaded.object.clone();
        let mut admission = self.admission(snapshot, target, Operation::Delete);
        admit(&mut admission, review, &*old).await?;
        // A grace period that has begun is shortened only by an explicit value in the request, and
        // never by the object's own default.
        let grace = match (options.grace, old.meta().deletion_grace_period_seconds) {
            (None, Some(current_seconds)) => Grace::After(current_seconds),
            (requested, _) => resource.grace(&*old, requested),
        };
        let mut warnings = admission.warnings.clone();
        if options.propagation.is_none() && !resource.deletion_warning().is_empty() {
            warnings.push(resource.deletion_warning().to_owned());
        }
        let respond = |json, revision, is_removed| {
            Ok(Outcome::Written(Written {
                json,
                name: target.name.clone(),
                revision,
                created: false,
                deleted: is_removed,
                warnings,
            }))
        };

        let disposition = decide_disposition(target, options, grace, &mut *new, &*old);
        // `marked` is the encoded object to store, or `None` to remove the object.
        let marked = match disposition {
            Disposition::Remove => None,
            // The object is already marked in the same way, so nothing needs to be written.
            Disposition::Keep if resource.same(&*new, &*old) => {
                let is_removed = false;
                return respond(entry.json.clone(), entry.revision, is_removed);
            }
            Disposition::Keep => Some(encode::for_storage(
                target,
                &*new,
                &loaded.managed_fields(),
                Some(&loaded),
            )?),
        };
        // The store can cache the decoded form of a marked object. The first commit consumes
        // `to_cache`, so a repeated commit caches nothing.
        let mut to_cache = (marked.is_some() && stored::is_cacheable(target)).then_some(new);
        let mut transaction = Transaction::new(self, admission);
        let revision = loop {
            // Add the admission plugins' preconditions and charges to the transaction.
            plugins::reserve(&mut transaction.admission, None, Some(&*old))?;
            let (key, expect) = (key.clone(), Expect::At(entry.revision));
            let change = if let Some(object) = marked.clone() {
                Change::Put {
                    key,
                    expect,
                    object,
                }
            } else {
                // Free a Service's cluster IPs and node ports.
                allocate::release(&mut transaction.admission, &*old);
                Change::Delete { key, expect }
            };
            match transaction.commit(change, to_cache.take()).await? {
                Commit::At(revision) => break revision,
                Commit::ObjectChanged(revision) => return Ok(Outcome::ObjectChanged(revision)),
                // Only another key changed, such as a quota, so only the commit is repeated.
                Commit::DependencyChanged => {}
            }
        };
        // `at` puts the revision into the JSON as its resourceVersion.
        let json = match marked {
            Some(marked) if self.options.dry_run => marked.json,
            Some(marked) => marked.at(revision),
            None => entry.encoded().at(revision),
        };
        respond(json, revision, disposition == Disposition::Remove)
    }
}

/// Runs the built-in admission plugins, and then the webhooks and policies of `review`.
async fn admit(
    admission: &mut Admission<'_>,
    review: Option<&Review<'_>>,
    old: &dyn Object,
) -> Result<(), ApiError> {
    // Admission sees a deletion as a write that has an old object, but no new one (`None`).
    plugins::mutate(admission, None, Some(old)).await?;
    plugins::restrict_nodes(admission, None, Some(old))?;
    plugins::validate(admission, None, Some(old)).await?;
    if let Some(review) = review {
        if review.mutates(None, Some(old)) {
            Box::pin(review.mutate(None, Some(old), &mut Rounds::default())).await?;
        }
        Box::pin(review.validate(None, Some(old))).await?;
    }
    Ok(())
}

/// Decodes the object that is to be deleted. `is_reviewed` means that webhooks or policies will see
/// the object.
fn decode_old(target: &Target, entry: &Arc<Entry>, is_reviewed: bool) -> Result<Stored, ApiError> {
    let resource = target.resource();
    // A cached object has no managedFields, but webhooks and policies must see them.
    if !is_reviewed && stored::is_cacheable(target) {
        return Stored::cached(resource, entry.clone());
    }
    // A deletion changes only metadata, so a custom resource stays in the API version in which it
    // is stored. The deletion then succeeds even if the kind's conversion webhook is down.
    let whole = match conversion::rules(&target.resource_type) {
        Some(rules) => rules.decode_verbatim(&entry.json),
        None => resource.decode_stored(&entry.json),
    };
    let whole = whole.map_err(ApiError::internal)?;
    Ok(Stored::whole(entry.clone(), entry.json.clone(), whole))
}

/// Sets the finalizers and the deletion timestamp of `new`, which is a copy of `old`, and decides
/// whether the object stays in the store.
fn decide_disposition(
    target: &Target,
    options: &DeleteOptions,
    grace: Grace,
    new: &mut dyn Object,
    old: &dyn Object,
) -> Disposition {
    let resource = target.resource();
    // The kind's default propagation policy applies only if no finalizer has selected a policy.
    let is_policy_finalizer = |name: &String| name == ORPHAN || name == FOREGROUND;
    let orphans_by_default = resource.orphans_by_default()
        && !new
            .meta()
            .finalizers
            .iter()
            .flatten()
            .any(is_policy_finalizer);
    let default_policy = orphans_by_default.then_some(Propagation::Orphan);
    set_propagation_finalizer(new.meta_mut(), options.propagation.or(default_policy));
    let is_blocked = resource.is_removal_blocked(new);
    let disposition = set_deletion_timestamp(new, grace, is_blocked);
    if disposition != Disposition::Remove
        && new.meta().deletion_timestamp != old.meta().deletion_timestamp
    {
        resource.begin_deletion(new);
    }
    // A deletion through a subresource also follows the rules of that subresource.
    if let Some(strategy) = resource.subresource(target.subresource) {
        strategy.prepare(new, old);
    }
    disposition
}

/// Sets the deletion timestamp and the grace period, or decides to remove the object now.
/// `is_blocked` means that a finalizer or a rule of the kind blocks the removal. A grace period
/// that has begun can only be shortened.
///
/// For example, a deletion at 12:00:00 with 30 seconds sets the timestamp to 12:00:30. A later
/// deletion with 10 seconds moves it to 12:00:10, and one with 0 seconds removes the object, unless
/// it is blocked.
fn set_deletion_timestamp(object: &mut dyn Object, grace: Grace, is_blocked: bool) -> Disposition {
    let now = time::now();
    let meta = object.meta_mut();
    let requested_seconds = match grace {
        Grace::After(seconds) if seconds > 0 => seconds,
        _ => 0,
    };
    match (&meta.deletion_timestamp, requested_seconds) {
        // The first deletion begins the grace period.
        (None, seconds) if seconds > 0 => {
            meta.deletion_timestamp = Some(time::time(time::after(now, seconds)));
            meta.deletion_grace_period_seconds = Some(seconds);
            bump_generation(meta);
            Disposition::Keep
        }
        // A repeated deletion with a grace period can only move the timestamp to an earlier time.
        (Some(at), seconds) if seconds > 0 => {
            let current_seconds = meta.deletion_grace_period_seconds.unwrap_or(0);
            // The object has no grace period left, and nothing blocks its removal any more.
            if current_seconds == 0 && !is_blocked {
                return Disposition::Remove;
            }
            if seconds < current_seconds {
                meta.deletion_timestamp =
                    Some(time::time(time::after(at.0, seconds - current_seconds)));
                meta.deletion_grace_period_seconds = Some(seconds);
            }
            Disposition::Keep
        }
        // The remaining arms have no grace period, so only a blocked object stays.
        (_, _) if !is_blocked => Disposition::Remove,
        // The first deletion of a blocked object marks it.
        (None, _) => {
            meta.deletion_timestamp = Some(time::time(now));
            meta.deletion_grace_period_seconds = Some(0);
            bump_generation(meta);
            Disposition::Keep
        }
        // A repeated deletion of a blocked object ends any grace period that has begun.
        (Some(_), _) => {
            if meta.deletion_grace_period_seconds.unwrap_or(0) != 0 {
                meta.deletion_timestamp = Some(time::time(now));
                meta.deletion_grace_period_seconds = Some(0);
            }
            Disposition::Keep
        }
    }
}

/// Increments the generation, as upstream does when it marks an object for deletion.
fn bump_generation(meta: &mut ObjectMeta) {
    if let Some(generation) = meta
        .generation
        .as_mut()
        .filter(|generation| **generation > 0)
    {
        *generation += 1;
    }
}

/// Sets the finalizer that tells the garbage collector how to treat the dependents.
fn set_propagation_finalizer(meta: &mut ObjectMeta, propagation: Option<Propagation>) {
    let wanted = match propagation {
        None => return,
        Some(Propagation::Orphan) => Some(ORPHAN),
        Some(Propagation::Foreground) => Some(FOREGROUND),
        Some(Propagation::Background) => None,
    };
    let mut finalizers = meta.finalizers.take().unwrap_or_default();
    // Remove the finalizers of other policies, and then add the wanted one if it is missing.
    finalizers
        .retain(|name| wanted == Some(name.as_str()) || (name != ORPHAN && name != FOREGROUND));
    if let Some(wanted) = wanted
        && finalizers.iter().all(|name| name != wanted)
    {
        finalizers.push(wanted.to_owned());
    }
    meta.finalizers = (!finalizers.is_empty()).then_some(finalizers);
}

fn check_preconditions(
    target: &Target,
    options: &DeleteOptions,
    uid: &str,
    revision: Revision,
) -> Result<(), ApiError> {
    check_uid(target, options.uid.as_deref(), uid)?;
    if let Some(wanted) = options
        .revision
        .as_deref()
        .filter(|wanted| *wanted != revision.to_string())
    {
        let why = format!(
            "Precondition failed: ResourceVersion in precondition: {wanted}, ResourceVersion in object meta: {revision}"
        );
        return Err(ApiError::conflict(&target.resource_type, &target.name, why));
    }
    Ok(())
}

/// DeleteOptions as a client sends them.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WireOptions {
    grace_period_seconds: Option<i64>,
    preconditions: Option<Preconditions>,
    orphan_dependents: Option<bool>,
    propagation_policy: Option<String>,
    dry_run: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Preconditions {
    uid: Option<String>,
    resource_version: Option<String>,
}

impl DeleteOptions {
    /// Parses the options from the JSON body, or from the query if the body is empty.
    pub(crate) fn parse(body: &[u8], query: &Query) -> Result<Self, ApiError> {
        let wire: WireOptions = if body.is_empty() {
            let grace = query.number("gracePeriodSeconds");
            WireOptions {
                grace_period_seconds: grace.map_err(|text| {
                    ApiError::bad_request(format!(
                        "strconv.ParseInt: parsing {text:?}: invalid syntax"
                    ))
                })?,
                orphan_dependents: query
                    .get("orphanDependents")
                    .map(|_| query.flag("orphanDependents")),
                propagation_policy: query.text("propagationPolicy").map(str::to_owned),
                dry_run: Some(query.all("dryRun").map(str::to_owned).collect()),
                preconditions: None,
            }
        } else {
            serde_json::from_slice(body).map_err(|error| {
                ApiError::bad_request(format!("couldn't decode DeleteOptions: {error}"))
            })?
        };
        Self::from_wire(wire, query)
    }

    /// The options as they are sent to admission webhooks.
    fn to_json(&self) -> serde_json::Value {
        let has_preconditions = self.uid.is_some() || self.revision.is_some();
        serde_json::json!({
            "gracePeriodSeconds": self.grace,
            "propagationPolicy": self.propagation.map(|policy| format!("{policy:?}")),
            "preconditions": has_preconditions.then(|| serde_json::json!({"uid": self.uid, "resourceVersion": self.revision})),
        })
    }

    fn from_wire(wire: WireOptions, query: &Query) -> Result<Self, ApiError> {
        let mut errors = Vec::new();
        let policy_path = Path::new("propagationPolicy");
        if wire.orphan_dependents.is_some() && wire.propagation_policy.is_some() {
            let why = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid(
                &policy_path,
                wire.propagation_policy.clone().unwrap_or_default(),
                why,
            ));
        }
        let propagation = match (wire.propagation_policy.as_deref(), wire.orphan_dependents) {
            (Some("Orphan"), _) | (None, Some(true)) => Some(Propagation::Orphan),
            (Some("Background"), _) | (None, Some(false)) => Some(Propagation::Background),
            (Some("Foreground"), _) => Some(Propagation::Foreground),
            (None | Some(""), _) => None,
            (Some(other), _) => {
                errors.push(FieldError::not_supported(
                    &policy_path,
                    other,
                    &["Background", "Foreground", "Orphan"],
                ));
                None
            }
        };
        refuse_invalid_options("DeleteOptions", errors)?;
        let mut dry = wire.dry_run.unwrap_or_default();
        dry.extend(query.all("dryRun").map(str::to_owned));
        let preconditions = wire.preconditions.unwrap_or_default();
        Ok(Self {
            grace: wire.grace_period_seconds,
            uid: preconditions.uid.filter(|uid| !uid.is_empty()),
            revision: preconditions
                .resource_version
                .filter(|version| !version.is_empty()),
            propagation,
            dry_run: dry_run_list(&dry, "DeleteOptions")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_parsed_from_the_body_or_the_query() {
        let parse = |body: &str, query: &str| {
            DeleteOptions::parse(body.as_bytes(), &Query::parse(Some(query)))
        };
        let options = parse(r#"{"gracePeriodSeconds":0,"propagationPolicy":"Foreground","preconditions":{"uid":"u"}}"#, "").unwrap();
        assert_eq!(
            (options.grace, options.propagation, options.uid.as_deref()),
            (Some(0), Some(Propagation::Foreground), Some("u"))
        );
        let options = parse(
            "",
            "gracePeriodSeconds=5&propagationPolicy=Orphan&dryRun=All",
        )
        .unwrap();
        assert_eq!(
            (options.grace, options.propagation, options.dry_run),
            (Some(5), Some(Propagation::Orphan), true)
        );
        assert_eq!(
            parse(r#"{"propagationPolicy":"X"}"#, "").unwrap_err().code,
            422
        );
        assert_eq!(parse("{", "").unwrap_err().code, 400);
    }
}
