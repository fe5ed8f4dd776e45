//! The stage of a write that produces the new object. The caller passes an *edit*: a function that
//! returns the request's object, or a patched copy of the old object. This stage calls the edit,
//! checks that the result is the object that the request names, and applies defaults.
//!
//! A `Write` is one attempt to write an object. Its `stored` is the old object, or `None` in a
//! create. Its `origin` says where the new object comes from: a whole object from a `Client`, a
//! `Patch`, or a change by the `Server` itself.

use caravel_api::{ApiError, FieldError, FieldErrors, ObjectMetaExt, Path, Revision};
use caravel_registry::meta::dedup_owners;
use caravel_registry::{Object, tolerated};
use caravel_store::Entry;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::Write;
use crate::write::Target;
use crate::write::request::{Edit, Origin, Verb};
use crate::write::stored::Stored;

impl Write<'_> {
    /// Calls `edit`, and returns the new object. There are three cases: a create, an update of an
    /// existing object, and an update or patch that creates a missing object.
    pub(super) fn patch(
        &mut self,
        verb: Verb<'_>,
        edit: &mut Edit<'_>,
    ) -> Result<Box<dyn Object>, ApiError> {
        let (mut new, origin) = {
            let current = self.stored.as_mut().map(Stored::current);
            edit(current.as_ref())?
        };
        self.origin = origin;
        let meta = new.meta_mut();
        if matches!(verb, Verb::Create) {
            // A create with a resourceVersion is refused, but only after admission.
            self.create_has_resource_version = non_empty(&meta.resource_version).is_some();
        } else if self.stored.is_none() {
            // An update or a patch creates the object, under the name in the URL.
            ensure_name(meta, &self.target)?;
            // A stale copy, which still has its UID, must not bring back a deleted object.
            if let Some(uid) = non_empty(&meta.uid) {
                let why = format!(
                    "uid mismatch: the provided object specified UID {uid}, and no existing object was found"
                );
                let target = &self.target;
                return Err(ApiError::conflict(&target.resource_type, &target.name, why));
            }
        }
        // Caravel *tolerates* some values that Kubernetes refuses, and warns the client about them.
        // `metadata_warnings` checks the metadata, and `tolerated::warnings` the other fields.
        if origin != Origin::Server {
            if !matches!(verb, Verb::Create) {
                self.warnings = self.metadata_warnings(meta);
            }
            let warnings = tolerated::warnings(&*new, self.old(), self.target.subresource);
            self.warnings.extend(warnings);
        }
        // For a patch, Kubernetes records managedFields before it removes duplicate owner
        // references. So the duplicates in a patched object are left for the later stage `prepare`.
        if origin == Origin::Client {
            self.warnings.extend(dedup_owners(new.meta_mut()));
        }
        self.check_identity(new.meta_mut())?;
        Ok(new)
    }

    /// Returns warnings for metadata that Kubernetes refuses in an update. Caravel still accepts
    /// such metadata, as its earlier releases did.
    fn metadata_warnings(&self, meta: &ObjectMeta) -> Vec<String> {
        let old = self.old().map(Object::meta);
        let is_live = old.is_some_and(|old| old.deletion_timestamp.is_none());
        let needs_version =
            self.origin == Origin::Patch && !self.target.resource().allow_unconditional_update();
        // Each row has a condition, and the warning for it.
        #[rustfmt::skip]
        let cases = [
            (self.origin == Origin::Patch && non_empty(&meta.name).is_none(), "name: the patch removes it"),
            (is_live && meta.deletion_timestamp.is_some(), "deletionTimestamp: ignored, because only a deletion sets it"),
            (is_live && meta.deletion_grace_period_seconds.is_some(), "deletionGracePeriodSeconds: ignored, because only a deletion sets it"),
            (needs_version && matches!(non_empty(&meta.resource_version), None | Some("0")), "resourceVersion: the patch removes it"),
        ];
        let found = cases.into_iter().filter(|(applies, _)| *applies);
        found
            .map(|(_, text)| format!("metadata.{text}; Kubernetes refuses this"))
            .collect()
    }

    pub(super) fn apply_defaults(&self, new: &mut dyn Object) {
        if self.origin != Origin::Server {
            self.target.resource().apply_defaults(new);
        }
    }

    /// Checks the preconditions of an update. For a create, it instead clears the fields that only
    /// the server may set. In both cases, it sets the namespace from the URL.
    pub(super) fn check_identity(&self, meta: &mut ObjectMeta) -> Result<(), ApiError> {
        if let Some(stored) = &self.stored {
            ensure_name(meta, &self.target)?;
            // The UID of a whole object is a precondition. If a patch changes the UID, validation
            // refuses that later, as a change of an immutable field.
            if matches!(self.origin, Origin::Client | Origin::Server) {
                check_uid(&self.target, meta.uid.as_deref(), &stored.entry.meta.uid)?;
            }
            check_version(meta, &stored.entry, &self.target)?;
            meta.resource_version
                .clone_from(&stored.object.meta().resource_version);
        } else {
            (meta.uid, meta.resource_version, meta.self_link) = (None, None, None);
            (meta.creation_timestamp, meta.deletion_timestamp) = (None, None);
            meta.deletion_grace_period_seconds = None;
        }
        ensure_namespace(meta, &self.target)
    }
}

fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Fills in a missing name from the URL, and refuses a different one.
fn ensure_name(meta: &mut ObjectMeta, target: &Target) -> Result<(), ApiError> {
    match non_empty(&meta.name) {
        Some(name) if name != target.name => {
            return Err(ApiError::bad_request(format!(
                "the name of the object ({name}) does not match the name on the URL ({})",
                target.name
            )));
        }
        Some(_) => {}
        None => meta.name = Some(target.name.clone()),
    }
    Ok(())
}

/// Sets the namespace from the URL, and refuses a different one. For a cluster-scoped object, it
/// removes the namespace, which Helm charts often set.
/// Upstream: `EnsureObjectNamespaceMatchesRequestNamespace`.
fn ensure_namespace(meta: &mut ObjectMeta, target: &Target) -> Result<(), ApiError> {
    let sent = meta.namespace();
    if !sent.is_empty() && !target.namespace.is_empty() && sent != target.namespace {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    meta.namespace = (!target.namespace.is_empty()).then(|| target.namespace.clone());
    Ok(())
}

/// Checks the precondition that the object's UID is `wanted`. An empty `wanted` always passes.
pub(crate) fn check_uid(
    target: &Target,
    wanted: Option<&str>,
    actual: &str,
) -> Result<(), ApiError> {
    let wanted = wanted.unwrap_or_default();
    if wanted.is_empty() || wanted == actual {
        return Ok(());
    }
    let why =
        format!("Precondition failed: UID in precondition: {wanted}, UID in object meta: {actual}");
    Err(ApiError::conflict(&target.resource_type, &target.name, why))
}

/// Checks the resourceVersion as a precondition. A missing version, or 0, always passes.
fn check_version(meta: &ObjectMeta, entry: &Entry, target: &Target) -> Result<(), ApiError> {
    let (resource_type, name) = (&target.resource_type, &target.name);
    let Some(version) = non_empty(&meta.resource_version) else {
        return Ok(());
    };
    match version.parse().map(Revision) {
        Ok(revision) if revision == Revision(0) || revision == entry.revision => Ok(()),
        Ok(_) => Err(ApiError::stale(resource_type, name)),
        Err(_) => {
            let path = Path::new("metadata").child("resourceVersion");
            let error = FieldError::invalid(&path, version, "must be an unsigned integer");
            Err(ApiError::invalid(
                resource_type,
                name,
                &FieldErrors(vec![error]),
            ))
        }
    }
}
