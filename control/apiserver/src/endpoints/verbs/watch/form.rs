//! Encodes the events and bookmarks of one watch: as objects, Table rows or metadata, in JSON or
//! protobuf. An encoded event is called a *frame*.

use crate::encoding::cached::Cacheable;
use crate::encoding::cost::encoding_cost;
use crate::encoding::frame;
use crate::encoding::shape::{self, Include};
use crate::request::context::RequestContext;
use crate::request::negotiate::{Accepted, Encoding, Shape};
use bytes::Bytes;
use caravel_api::{ApiError, ResourceTypeRef, Revision};
use caravel_store::{Entry, Event, EventKind};
use serde_json::{Value, json};
use std::sync::Arc;

/// The format of one watch's events.
pub(super) struct EventEncoder {
    pub resource_type: ResourceTypeRef,
    pub encoding: Encoding,
    /// Whether events contain whole objects, Table rows or only metadata.
    shape: Shape,
    /// How much of the object a Table row includes (`includeObject`).
    include: Include,
    /// Whether the Table's column definitions have been sent, which only the first event has.
    columns_sent: bool,
}

impl EventEncoder {
    pub(super) fn new(
        resource_type: &ResourceTypeRef,
        context: &RequestContext,
    ) -> Result<Self, ApiError> {
        Ok(Self {
            resource_type: resource_type.clone(),
            encoding: context.accepted.encoding,
            shape: context.accepted.shape,
            include: Include::parse(context.query.get("includeObject"))?,
            columns_sent: false,
        })
    }

    /// The CPU cost of encoding an object's frame. One unit is the time to decode one byte of JSON.
    pub(super) fn cost(&self, entry: &Entry) -> usize {
        let accepted = Accepted {
            encoding: self.encoding,
            shape: self.shape,
            ..Accepted::default()
        };
        encoding_cost(&self.resource_type, accepted, entry)
    }

    /// As [`cost`](Self::cost), but 0 if another watcher has encoded the same frame already.
    pub(super) fn shared_cost(&self, event: &Event) -> usize {
        let is_encoded = match self.encoding {
            Encoding::Protobuf => event.has_protobuf_frame(),
            Encoding::Json | Encoding::Yaml => event.has_frame(),
        };
        if is_encoded && self.is_shared(event) {
            0
        } else {
            self.cost(&event.entry)
        }
    }

    /// Whether this watch can use the frame that is cached in the event. The watch must want whole
    /// objects, and the stored object must need no conversion or defaulting.
    fn is_shared(&self, event: &Event) -> bool {
        self.shape == Shape::Object && self.resource_type.can_serve_as_stored(event.entry.revision)
    }

    /// Encodes an event for an object that was stored at the revision `written`.
    pub(super) fn frame(
        &mut self,
        kind: EventKind,
        json: &Bytes,
        written: Revision,
    ) -> Result<Bytes, ApiError> {
        let json = shape::to_version(&self.resource_type, json.clone(), written)?;
        let shown = match self.shape {
            Shape::Table => {
                let revision = shape::revision_of(&json);
                let with_columns = !self.columns_sent;
                self.columns_sent = true;
                shape::table(
                    &self.resource_type,
                    &[json],
                    json!({ "resourceVersion": revision }),
                    self.include,
                    with_columns,
                )?
            }
            Shape::Metadata | Shape::MetadataList => shape::metadata(&json)?,
            Shape::Object | Shape::Discovery | Shape::DiscoveryBeta => json,
        };
        frame::of(self.encoding, kind.as_str(), &shown)
    }

    /// The frame of an object that exists when the watch begins. It uses the same cached serialization as lists.
    pub(super) fn initial(&mut self, entry: &Arc<Entry>) -> Result<Bytes, ApiError> {
        let kind = EventKind::Added;
        if self.shape == Shape::Object
            && let Some(cacheable) = Cacheable::new(&self.resource_type, entry)
        {
            if self.encoding != Encoding::Protobuf {
                return frame::of(self.encoding, kind.as_str(), &cacheable.json());
            }
            if let Some(document) = cacheable.protobuf() {
                let frame = caravel_protobuf::watch_frame_of(kind.as_str(), &document);
                return frame.map(Bytes::from).map_err(ApiError::internal);
            }
        }
        self.frame(kind, &entry.json, entry.revision)
    }

    /// The frame of an event that is sent with its original type, because the object neither
    /// entered nor left the watch's selection. The frame is cached in the event and shared between
    /// watchers if [`is_shared`](Self::is_shared) holds.
    pub(super) fn shared(&mut self, event: &Event) -> Result<Bytes, ApiError> {
        if self.is_shared(event) {
            let Entry { json, revision, .. } = &*event.entry;
            return frame::shared(self.encoding, event, || {
                if shape::is_served_as_stored(&self.resource_type, json, *revision) {
                    json.clone()
                } else {
                    shape::with_unset_keys(json.clone())
                }
            });
        }
        self.frame(event.kind, &event.entry.json, event.entry.revision)
    }

    /// Encodes a bookmark. If `end` is set, the bookmark marks the end of the initial events.
    pub(super) fn bookmark(&mut self, revision: Revision, end: bool) -> Result<Bytes, ApiError> {
        let mut metadata =
            json!({ "resourceVersion": revision.to_string(), "creationTimestamp": null });
        if end && let Some(members) = metadata.as_object_mut() {
            members.insert(
                "annotations".to_owned(),
                json!({ "k8s.io/initial-events-end": "true" }),
            );
        }
        let object = match self.shape {
            Shape::Table => json!({
                "kind": "Table",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": { "resourceVersion": revision.to_string() },
                "columnDefinitions": Value::Null,
                "rows": [{ "cells": [], "object": {
                    "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata } }],
            }),
            Shape::Metadata | Shape::MetadataList => {
                json!({ "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata })
            }
            _ => {
                json!({ "kind": self.resource_type.kind, "apiVersion": self.resource_type.api_version(), "metadata": metadata })
            }
        };
        frame::of(self.encoding, "BOOKMARK", object.to_string().as_bytes())
    }
}
