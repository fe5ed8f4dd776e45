//! Lists and deletes the objects of a stopped server, even if they do not fit in its memory
//! (ADR 73).
//!
//! Editing one server's datastore would make it diverge from the others. A deletion is therefore a
//! *cluster reset* (ADR 50): it writes a new datastore without the objects, for a new cluster whose
//! only member is this server.

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Context as _, Result, ensure};
use caravel_api::key::ROOT;
use caravel_api::{Key, KeyRange, ObjectName};
use caravel_store::Entry;
use caravel_store::backup::Survivor;
use k8s_openapi::api::networking::v1::IPAddress;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The servers' own records, such as the CA.
const INTERNAL: &str = "/registry/caravel/";
const SERVICES: &str = "/registry/core/services/";

#[derive(Debug)]
pub struct StoredObject {
    /// The resource's name, such as `configmaps` or `deployments.apps`.
    pub resource: String,
    pub name: ObjectName,
    /// The bytes that the object counts towards the datastore's quota.
    pub bytes: u64,
}

/// The objects to delete.
#[derive(Debug)]
pub struct Selection {
    pub resource: String,
    pub namespace: Option<String>,
    /// The names of the objects. An empty list selects all.
    pub names: Vec<String>,
}

impl Selection {
    fn ranges(&self) -> Vec<KeyRange> {
        let (plural, group) = self
            .resource
            .split_once('.')
            .unwrap_or((&self.resource, "core"));
        let prefix = match &self.namespace {
            Some(namespace) => format!("{ROOT}{group}/{plural}/{namespace}/"),
            None => format!("{ROOT}{group}/{plural}/"),
        };
        if self.names.is_empty() {
            return vec![KeyRange::prefix(&prefix)];
        }
        let one = |name| KeyRange::one(&Key::from(format!("{prefix}{name}")));
        self.names.iter().map(one).collect()
    }
}

#[derive(Debug)]
pub struct Deleted {
    pub objects: usize,
    pub bytes: u64,
    /// The path to which the old datastore was moved.
    pub old: Option<PathBuf>,
}

/// Lists the stored objects, without the servers' own records. Blocks while it reads.
///
/// # Errors
/// The server is running, or its datastore is absent or damaged.
pub fn list(config: &ServerConfig) -> Result<impl Iterator<Item = StoredObject>> {
    let datastore = Datastore::lock(config)?;
    let (_, mut objects) = read_without(&datastore, vec![KeyRange::all()])?;
    objects.retain(|(key, _)| !key.starts_with(INTERNAL));
    Ok(objects.into_iter().map(|(key, bytes)| StoredObject {
        resource: resource_of(&key),
        name: key.object(),
        bytes,
    }))
}

/// Deletes the selected objects. Blocks until the new datastore is on disk.
///
/// # Errors
/// As [`list`]; nothing matches; or the cluster has other servers, and `may_reset` is false.
pub fn delete(config: &ServerConfig, selection: &Selection, may_reset: bool) -> Result<Deleted> {
    let datastore = Datastore::lock(config)?;
    let (mut survivor, objects) = read_without(&datastore, selection.ranges())?;
    let keys = || objects.iter().map(|(key, _)| key);
    ensure!(
        !objects.is_empty() && !keys().any(|key| key.starts_with(INTERNAL)),
        "no object matches: `caravel datastore list` shows the resources and their namespaces"
    );
    ensure!(
        selection.namespace.is_some() || keys().all(|key| key.object().namespace.is_empty()),
        "{} are namespaced: add --namespace",
        selection.resource
    );
    for name in &selection.names {
        ensure!(
            keys().any(|key| key.object().name == *name),
            "{} {name:?} not found",
            selection.resource
        );
    }
    ensure!(
        may_reset || survivor.others.is_empty(),
        "this cluster has other servers. If a majority can run, delete the objects with kubectl. Otherwise stop all servers and add \
         --cluster-reset: this one becomes the only member, and the others must join again"
    );
    // Also delete the node ports and cluster IPs of the deleted Services.
    let services = keys().filter(|key| key.starts_with(SERVICES));
    let services: BTreeSet<_> = services.map(Key::object).collect();
    survivor.remove(|entry| allocated_to(entry).is_some_and(|service| services.contains(&service)));
    let new_keys_dir = None;
    let mut ignore_progress = |_: u64| ();
    Ok(Deleted {
        objects: objects.len(),
        bytes: objects.iter().map(|(_, bytes)| bytes).sum(),
        old: datastore.replace(survivor.backup, new_keys_dir, &mut ignore_progress)?,
    })
}

/// Reads the datastore's contents (a [`Survivor`]) without the objects in `ranges`. Also returns
/// the keys and sizes of the objects that were left out.
fn read_without(
    datastore: &Datastore<'_>,
    ranges: Vec<KeyRange>,
) -> Result<(Survivor, Vec<(Key, u64)>)> {
    datastore.ensure_stopped()?;
    Survivor::read_without(&datastore.current(), ranges).context("read the datastore")
}

fn resource_of(key: &Key) -> String {
    let kind = key
        .kind_prefix()
        .trim_start_matches(ROOT)
        .trim_end_matches('/');
    match kind.split_once('/') {
        Some(("core", plural)) => plural.to_owned(),
        Some((group, plural)) => format!("{plural}.{group}"),
        None => kind.to_owned(),
    }
}

/// If `entry` is the allocation of a node port or a cluster IP, returns its Service. An allocation
/// must be deleted with its Service here, because no controller would release it later.
fn allocated_to(entry: &Entry) -> Option<ObjectName> {
    match entry.key.kind_prefix() {
        "/registry/caravel/nodeports/" => {
            Some(ObjectName::new(&entry.meta.namespace, &entry.meta.name))
        }
        "/registry/networking.k8s.io/ipaddresses/" => {
            let address: IPAddress = caravel_codec::from_slice(&entry.json).ok()?;
            let parent = address.spec.parent_ref;
            let name = ObjectName::new(parent.namespace?, parent.name);
            (parent.resource == "services").then_some(name)
        }
        _ => None,
    }
}
