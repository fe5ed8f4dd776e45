//! Which objects a list or a watch is about: label and field selectors over stored entries.
//!
//! Labels and the fields that every entry's metadata knows cost no decoding; other fields decode the object.

use crate::request::ask::Ask;
use caravel_api::selector::{FieldRequirement, Selector};
use caravel_api::{ApiError, RowRef};
use caravel_registry::extension::custom;
use caravel_store::Entry;

/// Both selectors of a request.
pub(crate) struct Selection {
    row: RowRef,
    labels: Selector,
    fields: Vec<FieldRequirement>,
    converts: bool,
}

impl Selection {
    /// What a collection's request selects; a field that cannot be selected by is 400. The fields are those that were authorized.
    pub(crate) fn of(row: &RowRef, ask: &Ask) -> Result<Self, ApiError> {
        let resource = caravel_registry::resource(row);
        let labels = match ask.query.text("labelSelector") {
            Some(text) => {
                Selector::parse(text).map_err(|bad| ApiError::bad_request(bad.to_string()))?
            }
            None => Selector::everything(),
        };
        if let Some(bad) = &ask.info.unclear {
            return Err(ApiError::bad_request(bad.to_string()));
        }
        let mut fields = ask.info.fields.clone();
        // An old path to watch one object names it.
        if !ask.info.name.is_empty() && fields.is_empty() {
            fields.push(FieldRequirement {
                path: "metadata.name".to_owned(),
                equal: true,
                value: ask.info.name.clone(),
            });
        }
        for field in &fields {
            if !resource.selectable(&field.path) {
                return Err(ApiError::bad_request(format!(
                    "field label not supported: {}",
                    field.path
                )));
            }
        }
        Ok(Self {
            row: row.clone(),
            labels,
            fields,
            converts: custom::rules(row).is_some_and(|rules| rules.conversion_webhook().is_some()),
        })
    }

    /// Whether everything is selected.
    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// The one name that is selected, if the selection says so.
    pub(crate) fn name(&self) -> Option<&str> {
        self.fields
            .iter()
            .find(|field| field.equal && field.path == "metadata.name")
            .map(|field| field.value.as_str())
    }

    /// Whether [`matches`](Self::matches) leaves fields to [`matches_converted`](Self::matches_converted).
    pub(crate) fn needs_conversion(&self) -> bool {
        self.converts
            && self
                .fields
                .iter()
                .any(|field| !field.path.starts_with("metadata."))
    }

    /// Whether the fields of a custom resource match, once its conversion webhook has brought it into the requested version.
    pub(crate) fn matches_converted(&self, json: &[u8]) -> bool {
        let resource = caravel_registry::resource(&self.row);
        !self.needs_conversion()
            || resource.decode_stored(json).is_ok_and(|object| {
                let value = |path| resource.field(&*object, path).unwrap_or_default();
                self.fields
                    .iter()
                    .all(|field| (value(&field.path) == field.value) == field.equal)
            })
    }

    /// Whether an entry is meant.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        if !self.labels.matches(&entry.meta.labels) {
            return false;
        }
        let resource = caravel_registry::resource(&self.row);
        let mut object = None;
        self.fields.iter().all(|field| {
            let holds = |value: &str| (value == field.value) == field.equal;
            match field.path.as_str() {
                "metadata.name" => holds(&entry.meta.name),
                "metadata.namespace" => holds(&entry.meta.namespace),
                "spec.nodeName" if !self.converts => holds(entry.meta.node.as_deref().unwrap_or_default()),
                // A webhook has to convert the object first: see `matches_converted`.
                _ if self.converts => true,
                path => {
                    let object = object.get_or_insert_with(|| resource.decode_stored(&entry.json));
                    match object {
                        Ok(object) => holds(&resource.field(&**object, path).unwrap_or_default()),
                        Err(error) => {
                            tracing::error!(key = %entry.key, %error, "a stored object cannot be read");
                            false
                        }
                    }
                }
            }
        })
    }
}
