//! The first stage of a write. It loads the old object, and finds the admission webhooks and
//! policies that apply.

use std::borrow::Cow;

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_store::Snapshot;

use super::Write;
use crate::admission::Operation;
use crate::admission::dynamic::Review;
use crate::conversion;
use crate::request::offload;
use crate::write::Writer;
use crate::write::request::{Origin, Request, Verb};
use crate::write::stored::{self, Stored};

impl<'a> Write<'a> {
    /// Starts one attempt to write an object. A [`Review`] holds the webhooks and policies that
    /// match the write. `review` caches it for later attempts, together with its operation.
    pub(super) async fn load<'w: 'a>(
        writer: &'a Writer<'w>,
        request: Request<'a>,
        review: &'a mut Option<(Operation, Option<Box<Review<'w>>>)>,
        snapshot: &Snapshot,
    ) -> Result<Self, ApiError> {
        let target = request.target;
        let entry = match request.verb {
            Verb::Create => None,
            Verb::Update | Verb::UpdateOrCreate(_) => snapshot.entry(&target.key()),
        };
        let operation = match (&entry, request.verb) {
            (Some(_), _) => Operation::Update,
            (None, Verb::Create) => Operation::Create,
            // An update that turns into a create needs the permission to create.
            (None, Verb::UpdateOrCreate(authorize)) => authorize().map(|()| Operation::Create)?,
            (None, Verb::Update) => {
                return Err(ApiError::not_found(&target.resource_type, &target.name));
            }
        };
        if review.as_ref().is_none_or(|(known, _)| *known != operation) {
            // The last argument supplies the DeleteOptions, which only a deletion has.
            *review = Some((
                operation,
                writer.review(target, operation, &Default::default)?,
            ));
        }
        let review = review.as_ref().and_then(|(_, review)| review.as_deref());

        let mut stored = None;
        if let Some(entry) = entry {
            // Decoding a large object takes long, so such a request is moved off the async workers.
            offload::reserve(entry.json.len()).await;
            // Webhooks and policies see managedFields, which the store's cache of decoded objects
            // omits.
            let needs_managed_fields = request.reads_managed_fields || review.is_some();
            stored = Some(if needs_managed_fields || !stored::is_cacheable(target) {
                let json = entry.json.clone();
                let json = conversion::from_storage(
                    &writer.pipeline.converter,
                    &target.resource_type,
                    json,
                )
                .await?;
                let object = target.resource().decode_stored(&json);
                Stored::whole(entry, json, object.map_err(ApiError::internal)?)
            } else {
                Stored::cached(target.resource(), entry)?
            });
        }
        Ok(Self {
            writer,
            target: Cow::Borrowed(target),
            review,
            snapshot: snapshot.clone(),
            stored,
            respelled: None,
            origin: Origin::Client,
            managed_fields: Bytes::new(),
            is_create_with_version: false,
            warnings: Vec::new(),
            now: caravel_api::time::now(),
        })
    }
}
