//! Where the scheduler reads objects: the store's snapshot on a server, lists from the API in `explain-pending`.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_controllers::action::name_of;
use caravel_store::{Snapshot, Undecodable};

pub trait Lookup {
    fn get<K: Kind>(&self, name: &ObjectName) -> Result<Option<Arc<K>>, Undecodable>;
    fn all<K: Kind>(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Result<Arc<K>, Undecodable>>;
}

impl Lookup for Snapshot {
    fn get<K: Kind>(&self, name: &ObjectName) -> Result<Option<Arc<K>>, Undecodable> {
        Snapshot::get(self, name)
    }

    fn all<K: Kind>(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Result<Arc<K>, Undecodable>> {
        Snapshot::all(self, namespace)
    }
}

/// Objects that a client has listed.
#[derive(Default)]
pub struct Listed(HashMap<TypeId, BTreeMap<ObjectName, Arc<dyn Any + Send + Sync>>>);

impl Listed {
    pub fn add<K: Kind>(&mut self, object: K) {
        let kind = self.0.entry(TypeId::of::<K>()).or_default();
        kind.insert(name_of(&object), Arc::new(object));
    }
}

impl Lookup for Listed {
    fn get<K: Kind>(&self, name: &ObjectName) -> Result<Option<Arc<K>>, Undecodable> {
        let kind = self.0.get(&TypeId::of::<K>());
        Ok(kind.and_then(|kind| kind.get(name)?.clone().downcast().ok()))
    }

    fn all<K: Kind>(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Result<Arc<K>, Undecodable>> {
        let kind = self.0.get(&TypeId::of::<K>()).into_iter().flatten();
        kind.filter(move |(name, _)| namespace.is_none_or(|wanted| name.namespace == wanted))
            .filter_map(|(_, object)| object.clone().downcast().ok().map(Ok))
    }
}
