//! The first stage of a write. It loads the old object, and finds the admission webhooks and
//! policies that apply.

use std::borrow::Cow;

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_store::Snapshot;
use serde_json::Value;

use super::Write;
use crate::admission::Operation;
use crate::admission::dynamic::Review;
use crate::conversion;
use crate::request::offload;
use crate::write::Writer;
use crate::write::request::{Origin, Request, Verb};
use crate::write::stored::{self, Stored};

/// An operation, with the webhooks and policies (the [`Review`]) that match it, if any do.
type CachedReview<'w> = (Operation, Option<Box<Review<'w>>>);

impl<'a> Write<'a> {
    /// Starts one attempt to write an object. `review_cache` is `None` at the first attempt, and
    /// saves later attempts the search for webhooks and policies.
    pub(super) async fn load<'w: 'a>(
        writer: &'a Writer<'w>,
        request: Request<'a>,
        review_cache: &'a mut Option<CachedReview<'w>>,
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
            (None, Verb::UpdateOrCreate(authorize_create)) => {
                authorize_create()?;
                Operation::Create
            }
            (None, Verb::Update) => {
                return Err(ApiError::not_found(&target.resource_type, &target.name));
            }
        };
        // The operation changes if the object was created or deleted since the last attempt.
        let is_cached = matches!(&*review_cache, Some((cached, _)) if *cached == operation);
        if !is_cached {
            let no_delete_options = || Value::Null;
            let found = writer.review(target, operation, &no_delete_options)?;
            *review_cache = Some((operation, found));
        }
        let review = review_cache
            .as_ref()
            .and_then(|(_, found)| found.as_deref());

        // Webhooks and policies see managedFields, which the store's cache of decoded objects
        // omits.
        let needs_managed_fields = request.reads_managed_fields || review.is_some();
        let mut stored = None;
        if let Some(entry) = entry {
            // Decoding a large object takes long, so such a request is moved off the async workers.
            offload::reserve(entry.json.len()).await;
            stored = if needs_managed_fields || !stored::is_cacheable(target) {
                let converter = &writer.pipeline.converter;
                let json = entry.json.clone();
                let json = conversion::from_storage(converter, &target.resource_type, json).await?;
                let object = target.resource().decode_stored(&json);
                Some(Stored::whole(
                    entry,
                    json,
                    object.map_err(ApiError::internal)?,
                ))
            } else {
                Some(Stored::cached(target.resource(), entry)?)
            };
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
            create_has_resource_version: false,
            warnings: Vec::new(),
            now: caravel_api::time::now(),
        })
    }
}
