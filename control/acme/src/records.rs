//! The state that the ACME controller stores in `kube-system` for each namespace. [`Records`] reads
//! and writes its three objects together:
//!
//! - A ConfigMap with the *ledger*: the namespace's recent orders, its back-offs, and its *proved*
//!   hosts. A host is proved once the CA has validated it for one of the namespace's orders.
//! - A Secret with the *open orders*, which were placed and are not finished.
//! - A ConfigMap with the HTTP-01 challenges of the open orders.

use std::sync::Arc;

use caravel_api::{ApiError, Kind as _, ObjectName};
use caravel_controllers::{Action, Cluster};
use caravel_ingress_rules::acme::{CHALLENGES, Challenge, KEY, NAMESPACE};
use caravel_store::{Entry, Index, Snapshot};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::context::Context;
use crate::ledger::Ledger;
use crate::open_orders::{self, OpenOrders};

/// The label of a ledger's ConfigMap. Its value is the namespace that the ledger is for. The label
/// [`CHALLENGES`] marks a ConfigMap of challenges in the same way.
const LEDGER: &str = "acme.caravel.io/ledger";

static BY_PROVED_HOST: Index<ConfigMap> =
    Index::of_entry(|entry| parse::<Ledger>(entry, LEDGER).hosts.into_iter().collect());

static BY_CHALLENGED_HOST: Index<ConfigMap> = Index::of_entry(|entry| {
    let challenges = parse::<Vec<Challenge>>(entry, CHALLENGES).into_iter();
    challenges.map(|challenge| challenge.host).collect()
});

/// Parses the JSON in a ConfigMap of `kube-system` that has `label`. Returns the default value for
/// any other ConfigMap, and for damaged JSON.
fn parse<T: DeserializeOwned + Default>(entry: &Arc<Entry>, label: &str) -> T {
    if entry.meta.namespace != NAMESPACE || !entry.meta.labels.contains_key(label) {
        return T::default();
    }
    let object = entry.decode::<ConfigMap>().unwrap_or_default();
    let json = object.data.as_ref().and_then(|data| data.get(KEY));
    let parsed = serde_json::from_str(json.map_or("", String::as_str));
    let log = |error: &_| tracing::warn!(key = %entry.key, %error, "an ACME record is damaged, and is reset");
    parsed.inspect_err(log).unwrap_or_default()
}

/// The namespaces that have a ledger, challenges or open orders.
pub fn namespaces(snapshot: &Snapshot) -> impl Iterator<Item = &String> {
    let all = snapshot.list(&ConfigMap::resource_type().prefix(Some(NAMESPACE)));
    all.filter_map(|entry| {
        entry
            .meta
            .labels
            .get(LEDGER)
            .or(entry.meta.labels.get(CHALLENGES))
    })
    .chain(open_orders::namespaces(snapshot))
}

/// The namespaces that have proved a host.
pub fn proved_by<'a>(
    cluster: &'a Cluster,
    host: &str,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let ledgers = cluster.lookup(&BY_PROVED_HOST, Some(NAMESPACE), host);
    ledgers.filter_map(|entry| entry.meta.labels.get(LEDGER))
}

/// Whether another namespace has a challenge or an open order for a host.
pub fn is_ordered_by_other(cluster: &Cluster, host: &str, namespace: &str) -> bool {
    let all = cluster.lookup(&BY_CHALLENGED_HOST, Some(NAMESPACE), host);
    let mut owners = all.filter_map(|entry| entry.meta.labels.get(CHALLENGES));
    owners.any(|owner| owner != namespace)
        || open_orders::is_reserved_by_other(cluster, host, namespace)
}

/// A certificate whose last attempt has failed, or that a limit delays.
#[derive(Clone, Debug, Serialize)]
pub struct FailingOrder {
    pub namespace: String,
    pub secret: String,
    pub message: String,
}

/// The failing orders in a ledger. Any other ConfigMap has none.
pub fn failing_orders(entry: &Arc<Entry>) -> Vec<FailingOrder> {
    let Some(namespace) = entry.meta.labels.get(LEDGER) else {
        return Vec::new();
    };
    let backoffs = parse::<Ledger>(entry, LEDGER).backoffs.into_iter();
    backoffs
        .filter(|(_, backoff)| backoff.has_failed())
        .map(|(secret, backoff)| FailingOrder {
            namespace: namespace.clone(),
            secret,
            message: backoff.message,
        })
        .collect()
}

/// Everything that is stored for one namespace.
pub struct Records {
    ledger_config_map: StoredConfigMap,
    pub ledger: Ledger,
    pub orders: OpenOrders,
}

impl Records {
    pub fn read(cluster: &Cluster, namespace: &str) -> Self {
        let ledger_config_map = StoredConfigMap::ledger(cluster, namespace);
        Self {
            ledger: ledger_config_map.read(),
            orders: OpenOrders::read(cluster, namespace),
            ledger_config_map,
        }
    }

    /// Writes what has changed. The ledger is written first, so that an open order is only removed
    /// once its result is recorded. The challenges are deleted when no open order is for any of
    /// their hosts.
    pub async fn write(&mut self, context: &Context) -> Result<(), ApiError> {
        if self.ledger.is_empty() {
            self.ledger_config_map.delete(context).await?;
        } else {
            self.ledger_config_map.write(context, &self.ledger).await?;
        }
        let namespace = &self.ledger_config_map.namespace;
        self.orders.write(context, namespace).await?;
        let mut config_map = StoredConfigMap::challenges(&context.cluster(), namespace);
        let challenges: Vec<Challenge> = config_map.read();
        if !challenges
            .iter()
            .any(|challenge| self.orders.reserves(&challenge.host))
        {
            config_map.delete(context).await?;
        }
        Ok(())
    }
}

/// One of the ConfigMaps, as it was last read or written. A write fails if the stored ConfigMap
/// has changed since then.
pub struct StoredConfigMap {
    label: &'static str,
    namespace: String,
    stored: Option<Arc<Entry>>,
}

impl StoredConfigMap {
    fn ledger(cluster: &Cluster, namespace: &str) -> Self {
        Self::new(cluster, LEDGER, namespace)
    }

    pub fn challenges(cluster: &Cluster, namespace: &str) -> Self {
        Self::new(cluster, CHALLENGES, namespace)
    }

    fn new(cluster: &Cluster, label: &'static str, namespace: &str) -> Self {
        let mut config_map = Self {
            label,
            namespace: namespace.to_owned(),
            stored: None,
        };
        config_map.stored =
            cluster.entry(&ConfigMap::resource_type().key(NAMESPACE, &config_map.name().name));
        config_map
    }

    /// The ConfigMap's name, such as `acme-ledger.shop`.
    fn name(&self) -> ObjectName {
        let kind = self.label.rsplit('/').next().unwrap_or_default();
        ObjectName::new(NAMESPACE, format!("acme-{kind}.{}", self.namespace))
    }

    pub fn read<T: DeserializeOwned + Default>(&self) -> T {
        let stored = self.stored.as_ref();
        stored.map_or_else(T::default, |entry| parse(entry, self.label))
    }

    pub async fn write(
        &mut self,
        context: &Context,
        value: &impl Serialize,
    ) -> Result<(), ApiError> {
        let (stored, name) = (self.object(), self.name());
        let mut object = stored.as_deref().cloned().unwrap_or_default();
        (object.metadata.namespace, object.metadata.name) = (Some(name.namespace), Some(name.name));
        let labels = object.metadata.labels.get_or_insert_default();
        labels.insert(self.label.to_owned(), self.namespace.clone());
        let json = serde_json::to_string(value).map_err(ApiError::internal)?;
        object.data = Some([(KEY.to_owned(), json)].into());
        match stored {
            Some(stored) if *stored == object => Ok(()),
            Some(_) => self.apply(context, Action::update(&object)).await,
            None => self.apply(context, Action::create(&object)).await,
        }
    }

    pub async fn delete(&mut self, context: &Context) -> Result<(), ApiError> {
        match self.object() {
            Some(stored) => self.apply(context, Action::delete(&*stored)).await,
            None => Ok(()),
        }
    }

    fn object(&self) -> Option<Arc<ConfigMap>> {
        self.stored.as_ref()?.decode().ok()
    }

    async fn apply(&mut self, context: &Context, action: Action) -> Result<(), ApiError> {
        context.apply(action).await?;
        *self = Self::new(&context.cluster(), self.label, &self.namespace);
        Ok(())
    }
}
