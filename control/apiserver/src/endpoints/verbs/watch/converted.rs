//! Converts the watch events of custom resources that have a conversion webhook. A failed
//! conversion ends the watch with an error.
//!
//! A [`Stream`] is the state of one watch response. Its `selection` holds the request's selectors,
//! and its `encoder` turns each event into one *frame* of the response.

use super::Stream;
use crate::conversion;
use crate::conversion::Converter;
use crate::request::offload;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_store::{Event, EventKind, Gone, WatchItem};

/// The initial objects are converted in batches of about this many stored bytes.
const BATCH_BYTES: usize = 256 * 1024;

impl Stream {
    /// Converts and queues the next batch of the objects that existed when the watch began. Returns
    /// whether there were any to convert.
    pub(super) async fn convert_initial(&mut self) -> bool {
        let Some(converter) = self
            .converter
            .as_ref()
            .filter(|_| !self.initial.is_empty())
            .cloned()
        else {
            return false;
        };
        let (mut revisions, mut stored, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(entry) = self.initial.pop_front()
        {
            bytes += entry.json.len();
            revisions.push(entry.revision);
            stored.push(entry.json.clone());
        }
        let convert = conversion::all_from_storage(&converter, &self.encoder.resource_type, stored);
        // `offload` keeps the work on large objects from blocking the async runtime.
        match offload::run_future(bytes, convert).await {
            Err(error) => self.push_or_fail(Err(error)),
            Ok(objects) => {
                for (json, revision) in objects.iter().zip(revisions) {
                    if self.selection.matches_converted(json) {
                        let frame = self.encoder.frame(EventKind::Added, json, revision);
                        self.push_or_fail(frame);
                    }
                }
            }
        }
        true
    }

    /// Queues the frame for an item from the store. The object of an event is converted first.
    pub(super) async fn queue_converted_item(&mut self, item: Result<WatchItem, Gone>) {
        let (Some(converter), Ok(WatchItem::Event(event))) = (self.converter.clone(), &item) else {
            return self.queue_item(item).await;
        };
        let convert = offload::run_future(
            event.entry.json.len(),
            self.converted_frame(&converter, event),
        );
        if let Some(frame) = convert.await.transpose() {
            self.push_or_fail(frame);
        }
    }

    /// Converts an event and encodes its frame. An object that enters or leaves the selection gets an ADDED or a DELETED event.
    async fn converted_frame(
        &mut self,
        converter: &Converter,
        event: &Event,
    ) -> Result<Option<Bytes>, ApiError> {
        let (resource_type, selection) = (&self.encoder.resource_type, &self.selection);
        let (previous, current) = match event.kind {
            EventKind::Added => (None, Some(&event.entry)),
            EventKind::Modified => (event.previous.as_ref(), Some(&event.entry)),
            EventKind::Deleted => (Some(&event.entry), None),
        };
        // `matches` tests the stored object, and `matches_converted` the selected fields that exist
        // only after the conversion.
        let mut after = None;
        if let Some(entry) = current.filter(|entry| selection.matches(entry)) {
            after =
                Some(conversion::from_storage(converter, resource_type, entry.json.clone()).await?)
                    .filter(|json| selection.matches_converted(json));
        }
        let mut before = previous
            .filter(|entry| selection.matches(entry))
            .map(|entry| entry.encoded().at(event.revision));
        // The previous object is converted only if a DELETED event will carry it, or if the
        // selector needs its converted fields.
        if let Some(json) = before.take_if(|_| after.is_none() || selection.needs_conversion()) {
            before = Some(conversion::from_storage(converter, resource_type, json).await?)
                .filter(|json| selection.matches_converted(json));
        }
        let (kind, json) = match (before, after) {
            (None, None) => return Ok(None),
            (None, Some(json)) => (EventKind::Added, json),
            (Some(_), Some(json)) => (EventKind::Modified, json),
            (Some(json), None) => (EventKind::Deleted, json),
        };
        self.encoder.frame(kind, &json, event.revision).map(Some)
    }
}
