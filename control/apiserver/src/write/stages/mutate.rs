//! Runs mutating admission: first the built-in plugins, and then the policies and webhooks. If a
//! policy or webhook changes the object, a second *round* of both follows.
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

    async fn mutate_in_rounds(
        &mut self,
        review: &Review<'_>,
        new: &mut Box<dyn Object>,
    ) -> Result<(), ApiError> {
        let old = self.stored.as_ref().map(|stored| stored.object.clone());
        let mut rounds = Rounds::default();
        set_managed_fields(&mut **new, &self.managed_fields)?;
        // The built-in plugins run before each round of webhooks and once after the last one, so
        // that they see every change that a webhook makes.
        for round in 0..=Rounds::COUNT {
            let before = new.clone_object();
            self.run_plugins(&mut **new).await?;
            let resource = self.target.resource();
            if round == Rounds::COUNT {
                break;
            } else if !resource.same(&*before, &**new) {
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
        let list = take_managed_fields(&mut **new)?.filter(|list| **list != *b"[{}]");
        self.managed_fields = list.unwrap_or(EMPTY_MANAGED_FIELDS);
        self.apply_defaults(&mut **new);
        // Check an update's preconditions again. For a create, this instead clears the metadata
        // that only the server may set.
        self.check_identity(new.meta_mut())
    }
}
