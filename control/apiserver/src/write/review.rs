//! Finds the admission webhooks and policies that apply to a write, and returns them as a `Review`.
//! It also runs them for request bodies that are never stored, such as an Eviction. A `Writer`
//! performs writes as one user, with one set of options.

use super::{Target, Writer};
use crate::admission::Operation;
use crate::admission::dynamic::{Caller, Review};
use crate::request::options::Validation;
use caravel_api::ApiError;
use serde_json::{Value, json};

impl<'a> Writer<'a> {
    /// The webhooks and policies for a write, or `None` if none has a rule for it. For a deletion,
    /// `options` returns the DeleteOptions as JSON. For other writes it returns null.
    pub(super) fn review(
        &self,
        target: &Target,
        operation: Operation,
        options: &dyn Fn() -> Value,
    ) -> Result<Option<Box<Review<'a>>>, ApiError> {
        let (verb, kind) = match (operation, target.subresource) {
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
        // The closure builds the `options` field of an AdmissionReview.
        Review::of(caller, target, verb, &|| {
            let (mut all, own) = (options(), &self.options);
            all["apiVersion"] = "meta.k8s.io/v1".into();
            all["kind"] = kind.into();
            all["dryRun"] = json!(own.dry_run.then_some(["All"]));
            all["fieldManager"] = json!(own.manager_given.then_some(&own.manager));
            all["fieldValidation"] =
                json!((own.validation == Validation::Strict).then_some("Strict"));
            if let Some(members) = all.as_object_mut() {
                members.retain(|_, value| !value.is_null());
            }
            all
        })
    }

    /// Runs admission on a body that is not stored. Returns the body after any mutations, or `None`
    /// if no webhook or policy applies.
    pub(crate) async fn admit_body(
        &self,
        target: &Target,
        body: &(dyn Fn() -> Value + Sync),
    ) -> Result<Option<Value>, ApiError> {
        match self.review(target, Operation::Create, &Value::default)? {
            Some(review) => Box::pin(review.admit_body(body())).await.map(Some),
            None => Ok(None),
        }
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
        admitted
            .map(|body| caravel_codec::from_value(&body).map_err(ApiError::internal))
            .transpose()
    }
}
