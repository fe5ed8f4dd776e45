//! Records in managedFields what the writer changed. It owns what it sent and the defaults, and nothing that a later stage adds.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_codec::tape::Tape;
use caravel_registry::{Object, ownership};
use caravel_schema::equality::{self, Respelling};
use caravel_schema::managed::{self, Lists};

use super::Write;
use crate::write::request::Origin;
use crate::write::stored::{NO_OWNERS, Stored};
use crate::write::{Target, Writer, encode};

impl Writer<'_> {
    /// This writer, as managedFields name it.
    pub(crate) fn manager<'a>(
        &'a self,
        target: &Target,
        api_version: &'a str,
        now: jiff::Timestamp,
    ) -> managed::Writer<'a> {
        managed::Writer {
            manager: &self.options.manager,
            api_version,
            subresource: target.subresource,
            scope: ownership::scope(&target.resource_type, target.subresource),
            now,
        }
    }
}

impl Write<'_> {
    /// Its comparison of the two objects also finds the equal values that they spell differently, which it returns.
    pub(super) fn track_fields(
        &mut self,
        new: &mut dyn Object,
    ) -> Result<Vec<Respelling>, ApiError> {
        let stored = self.stored.as_ref();
        let stored_list = stored.map_or(NO_OWNERS, Stored::managed_fields);
        let sent = take_managed_fields(new)?;
        if self.origin == Origin::Server {
            self.managed_fields = sent.unwrap_or(stored_list);
            return Ok(Vec::new());
        }

        let resource_type = &self.target.resource_type;
        let (ty, api_version) = (
            caravel_registry::types(resource_type),
            resource_type.api_version(),
        );
        let manager = self.writer.manager(&self.target, &api_version, self.now);
        let (old_json, new_json) = encode::for_comparison(new, stored);
        let old_tape = old_json.as_deref().map(index).transpose()?;
        let (old, new_tape) = (old_tape.as_ref().map(Tape::root), index(&new_json)?);
        let list = if self.origin == Origin::Tracked {
            sent.unwrap_or(NO_OWNERS)
        } else {
            let lists = Lists {
                stored: &stored_list,
                sent: sent.as_deref(),
            };
            managed::track_update(old, new_tape.root(), lists, ty, &manager).into()
        };

        let old = old.filter(|_| resource_type.made.is_none());
        let mut found = old.map_or_else(Vec::new, |old| {
            equality::respellings(old, new_tape.root(), ty)
        });
        found.retain(|respelling| manager.scope.contains(respelling.keys()));
        self.managed_fields = list;
        Ok(found)
    }

    /// Strategies compare with `==`. That is semantic equality once both objects spell equal values alike.
    pub(super) fn agree_on_spelling(
        &mut self,
        respellings: Vec<Respelling>,
        new: &mut Box<dyn Object>,
    ) -> Result<(), ApiError> {
        let Some(old) = self.old().filter(|_| !respellings.is_empty()) else {
            return Ok(());
        };
        let changes_old = respellings.iter().any(Respelling::changes_old);
        let (mut old, mut value) = (old.to_value(), new.to_value());
        for respelling in respellings {
            respelling.resolve(&mut old, &mut value);
        }
        let resource = self.target.resource();
        *new = resource.from_value(value).map_err(ApiError::internal)?;
        self.respelled = changes_old.then(|| resource.from_value(old).ok()).flatten();
        Ok(())
    }
}

fn index(json: &[u8]) -> Result<Tape<'_>, ApiError> {
    Tape::new(json).ok_or_else(|| ApiError::bad_request("the object is nested too deeply"))
}

pub(super) fn take_managed_fields(object: &mut dyn Object) -> Result<Option<Bytes>, ApiError> {
    let list = object.meta_mut().managed_fields.take();
    let json = list.map(|list| serde_json::to_vec(&list)).transpose();
    Ok(json.map_err(ApiError::internal)?.map(Bytes::from))
}
