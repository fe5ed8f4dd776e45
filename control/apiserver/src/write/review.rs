//! Finds the admission webhooks and policies that apply to a write, and returns them as a `Review`.
//! It also runs them for request bodies that are never stored, such as an Eviction.

use super::{Target, Writer};
use crate::admission::Operation;
use crate::admission::dynamic::{Caller, Review};
use crate::request::options::Validation;
use caravel_api::ApiError;
use serde_json::{Value, json};

impl<'a> Writer<'a> {
    /// The webhooks and policies for a write, or `None` if none has a rule for it. For a deletion,
    /// `delete_options` returns the DeleteOptions as JSON. For other writes it returns null.
    pub(super) fn review(
        &self,
        target: &Target,
        operation: Operation,
        delete_options: &dyn Fn() -> Value,
    ) -> Result<Option<Box<Review<'a>>>, ApiError> {
        let (verb, options_kind) = match (operation, target.subresource) {
            // Webhooks and policies see these writes as the creation of a Binding or an Eviction.
            // `admit_body` handles that.
            (Operation::Update, "binding") | (Operation::Delete, "eviction") => return Ok(None),
            (Operation::Create, _) => ("CREATE", "CreateOptions"),
            (Operation::Update, _) => ("UPDATE", "UpdateOptions"),
            (Operation::Delete, _) => ("DELETE", "DeleteOptions"),
        };
        let caller = Caller {
            dynamic: &self.pipeline.dynamic,
            user: self.user,
            annotations: self.annotations,
            dry_run: self.options.dry_run,
        };
        Review::of(caller, target, verb, &|| {
            self.options_for_review(options_kind, delete_options())
        })
    }

    /// Builds the field `options` of an AdmissionReview, by adding this writer's settings to
    /// `fields`, which is an object or null.
    fn options_for_review(&self, kind: &str, mut fields: Value) -> Value {
        let settings = &self.options;
        let dry_run = settings.dry_run.then_some(["All"]);
        let manager = settings.manager_given.then_some(&settings.manager);
        let validation = (settings.validation == Validation::Strict).then_some("Strict");
        fields["apiVersion"] = "meta.k8s.io/v1".into();
        fields["kind"] = kind.into();
        fields["dryRun"] = json!(dry_run);
        fields["fieldManager"] = json!(manager);
        fields["fieldValidation"] = json!(validation);
        // A setting that is `None` has become null, and is left out.
        if let Some(members) = fields.as_object_mut() {
            members.retain(|_, value| !value.is_null());
        }
        fields
    }

    /// Runs admission on a body that is not stored. Returns the body after any mutations, or `None`
    /// if no webhook or policy applies, in which case the body is not even built.
    pub(crate) async fn admit_body(
        &self,
        target: &Target,
        build_body: &(dyn Fn() -> Value + Sync),
    ) -> Result<Option<Value>, ApiError> {
        let no_delete_options = || Value::Null;
        let Some(review) = self.review(target, Operation::Create, &no_delete_options)? else {
            return Ok(None);
        };
        let admitted = Box::pin(review.admit_body(build_body())).await?;
        Ok(Some(admitted))
    }

    /// As [`admit_body`](Self::admit_body), for a body that has a Rust type.
    pub(crate) async fn admit_typed<T: caravel_codec::Codec + Sync>(
        &self,
        target: &Target,
        body: &T,
    ) -> Result<Option<T>, ApiError> {
        let admitted = self
            .admit_body(target, &|| caravel_codec::to_value(body))
            .await?;
        let Some(json) = admitted else {
            return Ok(None);
        };
        let typed = caravel_codec::from_value(&json).map_err(ApiError::internal)?;
        Ok(Some(typed))
    }
}
