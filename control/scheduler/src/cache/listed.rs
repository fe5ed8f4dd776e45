//! Builds a store snapshot from objects that were listed through the API. With it, the command
//! `explain-pending` can run the scheduler's code outside a server.

use std::collections::BTreeMap;

use caravel_api::meta::MetaError;
use caravel_api::{Encoded, Key, Kind};
use caravel_controllers::engine::writes::action::name_of;
use caravel_store::Snapshot;

#[derive(Default)]
pub struct Listed(BTreeMap<Key, Encoded>);

impl Listed {
    pub fn add<K: Kind>(&mut self, object: &K) -> Result<(), MetaError> {
        let name = name_of(object);
        let encoded = Encoded::new(caravel_codec::to_value(object).to_string())?;
        self.0
            .insert(K::resource_type().key(&name.namespace, &name.name), encoded);
        Ok(())
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot::detached(self.0.clone())
    }
}
