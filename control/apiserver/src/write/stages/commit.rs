//! The last stage of a write. It proposes the object to the store in one transaction, together with
//! the write's allocated addresses, quota usage, and preconditions on other objects.
//!
//! A `Write` is one attempt to create or update an object. Its `stored` is the existing object, or
//! `None` for a create.

use bytes::Bytes;
use caravel_api::{ApiError, Encoded, Revision};
use caravel_registry::Object;
use caravel_store::{Change, Expect};

use super::Write;
use crate::admission::network::allocate;
use crate::conversion;
use crate::write::Written;
use crate::write::retry::Outcome;
use crate::write::stored::is_cacheable;
use crate::write::transaction::{Commit, Transaction};

/// The results of webhook calls, so that another attempt with the same object does not repeat them.
#[derive(Default)]
pub(super) struct WebhookResults {
    /// The last object that the validating webhooks and policies accepted.
    pub validated: Option<Box<dyn Object>>,
    /// The last input to the conversion webhook, and the result: that object in the storage
    /// version.
    converted: Option<(Bytes, Encoded)>,
}

pub(super) enum CommitResult {
    /// The attempt is over: the object was written, or a concurrent write has changed it.
    Done(Outcome),
    /// Only another object has changed, such as a quota. The caller gets the new object back, so
    /// that it can try again.
    DependencyChanged(Box<dyn Object>),
}

impl Write<'_> {
    /// Commits `new`. `encoded` is its stored form, or `None` if the write changes nothing.
    pub(super) async fn commit(
        &self,
        transaction: &mut Transaction<'_>,
        new: Box<dyn Object>,
        encoded: Option<Encoded>,
        webhook_results: &mut WebhookResults,
    ) -> Result<CommitResult, ApiError> {
        let (target, resource) = (&self.target, self.target.resource());
        let mut warnings = resource.warnings(&*new, self.old());
        warnings.extend_from_slice(&self.warnings);
        warnings.append(&mut transaction.admission.warnings);
        let respond = |json, revision, deleted| {
            Ok(CommitResult::Done(Outcome::Written(Written {
                json,
                name: target.name.clone(),
                revision,
                created: self.stored.is_none(),
                deleted,
                warnings,
            })))
        };
        let encoded = match (encoded, &self.stored) {
            // An update that changes nothing returns the stored object, without a commit.
            (None, Some(old)) => {
                let is_deleted = false;
                return respond(old.json.clone(), old.entry.revision, is_deleted);
            }
            // This is the normal case, for both a create and an update.
            (Some(encoded), _) if !self.create_has_resource_version => encoded,
            // A create always has `encoded`, so only a create with a resourceVersion gets here.
            // Kubernetes also refuses that only after admission.
            _ => {
                let why = "resourceVersion should not be set on objects to be created";
                return Err(ApiError::new(500, "", why));
            }
        };

        let change = self
            .store_change(transaction, &*new, &encoded, webhook_results)
            .await?;
        let is_deleted = matches!(change, Change::Delete { .. });
        // For some kinds, the store takes `new` for its cache of decoded objects, and a retry has
        // to decode the object again. For other kinds, `new` is kept for the retry.
        let (for_cache, for_retry) = if is_cacheable(target) && !is_deleted {
            (Some(new), None)
        } else {
            (None, Some(new))
        };
        match transaction.commit(change, for_cache).await? {
            Commit::At(revision) => {
                respond(self.response_json(encoded, revision), revision, is_deleted)
            }
            // An update has lost against a concurrent write. The caller starts a new attempt.
            Commit::ObjectChanged(revision) if self.stored.is_some() => {
                Ok(CommitResult::Done(Outcome::ObjectChanged(revision)))
            }
            // A create has found its name taken.
            Commit::ObjectChanged(_) => Err(ApiError::already_exists(
                &target.resource_type,
                &target.name,
            )),
            Commit::DependencyChanged => {
                let new = match for_retry {
                    Some(new) => new,
                    None => self.decode_again(&encoded)?,
                };
                Ok(CommitResult::DependencyChanged(new))
            }
        }
    }

    /// The store change for this write. It is a put, except that an update that removes the last
    /// finalizer of a terminating object deletes it. Upstream: `ShouldDeleteDuringUpdate`.
    async fn store_change(
        &self,
        transaction: &mut Transaction<'_>,
        new: &dyn Object,
        encoded: &Encoded,
        webhook_results: &mut WebhookResults,
    ) -> Result<Change, ApiError> {
        let key = self.target.key();
        let expect = match &self.stored {
            Some(old) => Expect::At(old.entry.revision),
            // `ignores_existing` is set only for the dry run of a create whose name is taken by a
            // built-in APIService. The real create would delete that object first, and succeed.
            None if self.writer.options.ignores_existing => Expect::Any,
            None => Expect::Absent,
        };
        if let Some(old) = self.old()
            && self.is_ready_for_removal(new)
        {
            // Release the addresses and ports that were allocated to the object.
            allocate::release(&mut transaction.admission, old);
            return Ok(Change::Delete { key, expect });
        }
        // The API server's own writes leave a custom resource in the API version in which it is
        // already stored, so that they need no conversion webhook.
        let needs_conversion =
            conversion::has_webhook(&self.target.resource_type) && !self.keeps_stored_api_version();
        let object = if needs_conversion {
            self.convert_for_storage(transaction, encoded, webhook_results)
                .await?
        } else {
            encoded.clone()
        };
        Ok(Change::Put {
            key,
            expect,
            object,
        })
    }

    /// Whether the object is terminating, and neither a grace period nor anything else, such as a
    /// finalizer, delays its removal.
    fn is_ready_for_removal(&self, new: &dyn Object) -> bool {
        let meta = new.meta();
        meta.deletion_timestamp.is_some()
            && meta.deletion_grace_period_seconds.unwrap_or(0) == 0
            && !self.target.resource().is_removal_blocked(new)
    }

    /// Converts a custom resource to its storage version. The conversion webhook is not called if
    /// an earlier attempt has already converted the same JSON.
    async fn convert_for_storage(
        &self,
        transaction: &mut Transaction<'_>,
        encoded: &Encoded,
        webhook_results: &mut WebhookResults,
    ) -> Result<Encoded, ApiError> {
        if let Some((json, converted)) = &webhook_results.converted
            && *json == encoded.json
        {
            return Ok(converted.clone());
        }
        // Other writers in the namespace must not wait for the conversion webhook.
        transaction.unlock_namespace();
        let webhook_call = conversion::for_storage(
            &self.writer.pipeline.converter,
            &self.target.resource_type,
            encoded.clone(),
        );
        let converted = Box::pin(webhook_call).await?;
        webhook_results.converted = Some((encoded.json.clone(), converted.clone()));
        Ok(converted)
    }

    /// The JSON for the response. It has `revision` as its resourceVersion, except in a dry run.
    fn response_json(&self, encoded: Encoded, revision: Revision) -> Bytes {
        if self.writer.options.dry_run {
            encoded.json
        } else {
            encoded.at(revision)
        }
    }

    /// Decodes the new object again after a conflict, because the original was moved into the
    /// transaction for the store's cache. Decoding in this rare case is cheaper than cloning the
    /// object in every write.
    fn decode_again(&self, encoded: &Encoded) -> Result<Box<dyn Object>, ApiError> {
        let new = self.target.resource().decode_stored(&encoded.json);
        let mut new = new.map_err(ApiError::internal)?;
        let meta = new.meta_mut();
        // Undo the encoder's additions: managedFields, and a create's empty resourceVersion.
        meta.managed_fields = None;
        if self.stored.is_none() {
            meta.resource_version = None;
        }
        Ok(new)
    }
}
