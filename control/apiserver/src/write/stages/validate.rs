//! The validation stages of a `Write`, which is one attempt to create or update an object. The
//! object is validated by its kind's strategy, the built-in admission plugins, admission policies
//! and webhooks. The module `lists` runs the built-in plugins of each phase in order.

use caravel_api::{ApiError, FieldErrors};
use caravel_registry::Object;

use super::Write;
use super::commit::WebhookResults;
use crate::admission::lists;
use crate::write::encode::set_managed_fields;
use crate::write::request::Origin;
use crate::write::transaction::Transaction;

impl Write<'_> {
    pub(super) async fn validate(
        &self,
        transaction: &mut Transaction<'_>,
        new: &mut dyn Object,
        results: &mut WebhookResults,
    ) -> Result<(), ApiError> {
        let (target, resource) = (&self.target, self.target.resource());
        lists::restrict_nodes(&mut transaction.admission, Some(&mut *new), self.old())?;
        let errors = self.errors(new);
        if !errors.is_empty() {
            return Err(ApiError::invalid(
                &target.resource_type,
                &target.name,
                &errors,
            ));
        }
        lists::validate(&mut transaction.admission, Some(&mut *new), self.old()).await?;

        // `review` runs the matching webhooks and policies. A retried write skips them if they have
        // already accepted the same object. A retry can change the object, such as its cluster IP.
        let equals_new = |accepted: &dyn Object| resource.same(accepted, new);
        if let Some(review) = self.review
            && !results.validated.as_deref().is_some_and(equals_new)
        {
            let mut with_managed_fields = new.clone_object();
            set_managed_fields(&mut *with_managed_fields, &self.managed_fields)?;
            let old = self.stored.as_ref().map(|stored| &*stored.object);
            // Other writes to the namespace must not wait for a webhook.
            transaction.unlock_namespace();
            Box::pin(review.validate(Some(&*with_managed_fields), old)).await?;
            results.validated = Some(with_managed_fields);
        }
        Ok(())
    }

    fn errors(&self, new: &dyn Object) -> FieldErrors {
        let resource = self.target.resource();
        let Some(old) = self.old() else {
            return resource.validate(new);
        };
        // The server itself has changed fields that no client may change, as when it binds a pod.
        if self.origin == Origin::Server {
            return resource.validate_meta_update(new, old);
        }
        let errors = resource.validate_update_of(self.target.subresource, new, old);
        if errors.is_empty() || self.target.resource_type.custom.is_some() {
            return errors;
        }
        // Validate again with defaults applied to the old object. Otherwise a default that only the
        // new object has would count as a change of an immutable field. The old object may lack
        // defaults if an earlier release stored it, or if its kind was a CRD before the kind became
        // built in.
        let mut old = old.clone_object();
        resource.apply_defaults(&mut *old);
        resource.validate_update_of(self.target.subresource, new, &*old)
    }

    /// Adds a valid write's quota usage and preconditions to the transaction.
    pub(super) fn reserve(
        &self,
        transaction: &mut Transaction<'_>,
        new: &mut dyn Object,
    ) -> Result<(), ApiError> {
        lists::reserve(&mut transaction.admission, Some(new), self.old())
    }
}
