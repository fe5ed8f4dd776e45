//! Runs mutating admission: first the built-in plugins, and then the policies and webhooks. If a
//! policy or webhook changes the object, both run again (see `mutate_in_rounds`).
//!
//! This stage runs before the kind's strategy resets the fields that clients may not set, such as
//! the status of a new object. So a mutation cannot set those fields either.
//!
//! A [`Write`] is one attempt to write an object. Its `stored` is the old object, or `None` in a
//! create. Its `review` has the policies and webhooks that have a rule for the write.

use caravel_api::ApiError;
use caravel_registry::Object;

use super::Write;
use super::prepare::Identity;
use super::track_fields::take_managed_fields;
use crate::admission::dynamic::{Review, Rounds};
use crate::admission::{Admission, lists};
use crate::write::encode::set_managed_fields;
use crate::write::request::Origin;
use crate::write::stored::EMPTY_MANAGED_FIELDS;

impl Write<'_> {
    /// Mutates `new`. `identity` keeps a generated name the same in every attempt.
    pub(super) async fn mutate(
        &mut self,
        new: &mut Box<dyn Object>,
        identity: &mut Identity,
    ) -> Result<(), ApiError> {
        if self.stored.is_none() {
            // Generate the name now, because the plugins' error messages include it.
            self.target.to_mut().name = identity.name(new.meta());
        }
        match self
            .review
            .filter(|review| review.mutates(Some(&**new), self.old()))
        {
            Some(review) => Box::pin(self.mutate_in_rounds(review, new)).await,
            None => self.run_plugins(&mut **new).await,
        }
    }

    /// Runs the built-in mutating plugins once.
    async fn run_plugins(&mut self, new: &mut dyn Object) -> Result<(), ApiError> {
        let mut admission = self.admission();
        lists::mutate(&mut admission, Some(&mut *new), self.old()).await?;
        let Admission {
            snapshot,
            warnings,
            needs_defaults,
            ..
        } = admission;
        // A plugin may have waited for a newer snapshot.
        self.snapshot = snapshot;
        // The plugins may run several times, and each warning must appear only once.
        self.warnings.retain(|known| !warnings.contains(known));
        self.warnings.extend(warnings);
        if needs_defaults {
            self.apply_defaults(new);
        }
        Ok(())
    }

    /// Alternates between the built-in plugins and the policies and webhooks, so that the plugins
    /// see every change that a webhook makes. `Rounds::COUNT` is 2, so the longest sequence is:
    ///
    /// ```text
    /// round 0   plugins, then all policies and webhooks
    /// round 1   plugins, then the policies and webhooks that are due for reinvocation
    /// round 2   plugins only
    /// ```
    async fn mutate_in_rounds(
        &mut self,
        review: &Review<'_>,
        new: &mut Box<dyn Object>,
    ) -> Result<(), ApiError> {
        let old = self.stored.as_ref().map(|stored| stored.object.clone());
        let mut rounds = Rounds::default();
        // The write keeps managedFields apart from the object. Webhooks can see and change them, so
        // they are put into the object here, and are taken out again after the loop.
        set_managed_fields(&mut **new, &self.managed_fields)?;
        for round in 0..=Rounds::COUNT {
            let before = new.clone_object();
            self.run_plugins(&mut **new).await?;
            let is_plugins_only_round = round == Rounds::COUNT;
            if is_plugins_only_round {
                break;
            }
            let resource = self.target.resource();
            if !resource.same(&*before, &**new) {
                // Record the plugins' change, so that webhooks that ask for reinvocation run again.
                rounds.changed();
            }
            // Stop once no policy or webhook has changed the object.
            let Some(mutated) = review
                .mutate(Some(&**new), old.as_deref(), &mut rounds)
                .await?
            else {
                break;
            };
            // The server's own changes skip most validation. Once a webhook or policy has changed
            // the object, it must be validated like a client's.
            if self.origin == Origin::Server && !resource.same(&*mutated, &**new) {
                self.origin = Origin::Client;
            }
            *new = mutated;
        }
        // Decoding turns an empty managedFields list into `[{}]`, so `[{}]` means no entries.
        let entries = take_managed_fields(&mut **new)?.filter(|list| **list != *b"[{}]");
        self.managed_fields = entries.unwrap_or(EMPTY_MANAGED_FIELDS);
        self.apply_defaults(&mut **new);
        // Check an update's preconditions again. For a create, this instead clears the metadata
        // that only the server may set.
        self.check_identity(new.meta_mut())
    }
}
