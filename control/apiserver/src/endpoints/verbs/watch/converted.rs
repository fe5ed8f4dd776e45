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
        if self.initial.is_empty() {
            return false;
        }
        let Some(converter) = self.converter.clone() else {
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
        match convert.await {
            Ok(Some(frame)) => self.push_or_fail(Ok(frame)),
            Ok(None) => {}
            Err(error) => self.push_or_fail(Err(error)),
        }
    }

    /// Converts an event and encodes its frame. An object that enters or leaves the selection gets
    /// an ADDED or a DELETED event. Returns `None` if it is selected neither before nor after.
    async fn converted_frame(
        &mut self,
        converter: &Converter,
        event: &Event,
    ) -> Result<Option<Bytes>, ApiError> {
        let (resource_type, selection) = (&self.encoder.resource_type, &self.selection);
        let (old_entry, new_entry) = match event.kind {
            EventKind::Added => (None, Some(&event.entry)),
            EventKind::Modified => (event.previous.as_ref(), Some(&event.entry)),
            EventKind::Deleted => (Some(&event.entry), None),
        };
        // `before` and `after` are the object's JSON before and after the change. Each is `None` if
        // the object did not exist or was not selected at that time.
        //
        // Selection has two stages. `matches` tests the stored object, and `matches_converted`
        // tests the selected fields that exist only after the conversion.
        let mut after = None;
        if let Some(entry) = new_entry
            && selection.matches(entry)
        {
            let stored = entry.json.clone();
            let converted = conversion::from_storage(converter, resource_type, stored).await?;
            after = selection.matches_converted(&converted).then_some(converted);
        }
        let mut before = None;
        if let Some(entry) = old_entry
            && selection.matches(entry)
        {
            // `at` gives the previous object the resourceVersion of this change.
            let stored = entry.encoded().at(event.revision);
            // The conversion is needed only if a DELETED event will carry the previous object, or
            // if the selector tests its converted fields.
            if after.is_none() || selection.needs_conversion() {
                let converted = conversion::from_storage(converter, resource_type, stored).await?;
                before = selection.matches_converted(&converted).then_some(converted);
            } else {
                before = Some(stored);
            }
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
