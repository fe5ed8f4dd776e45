//! Tracks *attachments*. An attachment is a pod's connection to the network by CNI plugins. Each
//! has a record on disk, so that every ADD gets its DEL even after a crash. Its stages are:
//!
//! 1. `add` saves the record, and `run_add` then runs the plugins' ADD.
//! 2. After a successful ADD, the attachment is *live*.
//! 3. When the pod is deleted or the ADD has failed, `release` marks the attachment as *released*
//!    and runs its DEL.
//! 4. After a successful DEL, `forget` removes the record. A failed DEL does not delay the pod's
//!    deletion: `retry_deletions` repeats it.
//!
//! Pods never wait for each other's plugins.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use futures::StreamExt as _;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::record::Record;
use crate::{CniError, Network, Settings, builtin, chain, failed, invoke, netns};

/// An attachment is forgotten after this many failed retries of its DEL, because its plugin may
/// have been uninstalled.
pub(crate) const MAX_RETRIES: u32 = 100;
const PARALLEL_RETRIES: usize = 4;
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit of CNI's GC command. It is short because every ADD and DEL must wait for GC.
const GC_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod to connect.
pub struct Request<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub uid: &'a str,
    /// The path of the sandbox's network namespace.
    pub netns: &'a Path,
    /// The arguments for `runtimeConfig`, by capability.
    pub capabilities: Map<String, Value>,
    /// The pod's network interface, if Caravel's built-in network has already connected the pod.
    /// The plugins are then chained after the built-in network.
    pub builtin: Option<builtin::Link>,
    /// The node's own addresses, which no pod may get.
    pub node_addresses: &'a [IpAddr],
}

struct Entry {
    record: Record,
    /// Held while a DEL runs for this attachment.
    del_lock: Arc<tokio::sync::Mutex<()>>,
    retries: u32,
    /// Whether the record was written before the node daemon last started.
    is_inherited: bool,
}

pub struct Attachments {
    settings: Settings,
    directory: PathBuf,
    /// The attachments by container ID.
    entries: Mutex<BTreeMap<String, Entry>>,
    /// ADD and DEL share this lock. GC takes it exclusively, and only if it is free.
    operations: tokio::sync::RwLock<()>,
}

impl Attachments {
    /// Loads the records in `directory`, which need not exist. Records of an interrupted ADD or of
    /// an earlier boot are marked for a DEL.
    pub fn open(settings: Settings, directory: PathBuf) -> Self {
        let mut entries = BTreeMap::new();
        let records = Record::read_all(&directory);
        if !records.is_empty() {
            // Kill the plugins of interrupted calls, but not the background processes of a finished
            // ADD, which belong to its pod.
            invoke::kill_abandoned(|id, command| {
                let record = records.iter().find(|record| record.container_id == id);
                record.is_some_and(|record| command == "DEL" || record.result.is_none())
            });
        }
        for mut record in records {
            // A DEL is due if the ADD did not finish, or if a reboot has removed the pod's network
            // namespace.
            record.released = !record.is_live() || !netns::exists(&record.netns);
            entries.insert(
                record.container_id.clone(),
                Entry {
                    record,
                    del_lock: Arc::default(),
                    retries: 0,
                    is_inherited: true,
                },
            );
        }
        Self {
            settings,
            directory,
            entries: Mutex::new(entries),
            operations: tokio::sync::RwLock::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// Applies `read` to every record, and collects the results that are `Some`.
    fn filter_map_records<T>(&self, read: impl Fn(&Record) -> Option<T>) -> Vec<T> {
        self.entries
            .lock()
            .values()
            .filter_map(|entry| read(&entry.record))
            .collect()
    }

    /// Returns the UID and addresses of each pod whose addresses come from a plugin, rather than
    /// from the built-in network.
    pub fn all_addresses(&self) -> Vec<(String, Vec<IpAddr>)> {
        self.filter_map_records(|record| {
            (record.is_live() && record.builtin.is_none())
                .then(|| (record.uid.clone(), record.addresses.clone()))
        })
    }

    /// Like [`Self::all_addresses`], for one pod.
    pub fn addresses(&self, uid: &str) -> Option<Vec<IpAddr>> {
        let is_own =
            |record: &Record| record.uid == uid && record.is_live() && record.builtin.is_none();
        self.filter_map_records(|record| is_own(record).then(|| record.addresses.clone()))
            .pop()
    }

    /// Whether the pod's ADD passed this capability's argument to a plugin, in `runtimeConfig`.
    pub fn has_capability_argument(&self, uid: &str, capability: &str) -> bool {
        let is_given = |record: &Record| {
            record.uid == uid && record.is_live() && record.capabilities.contains_key(capability)
        };
        self.entries
            .lock()
            .values()
            .any(|entry| is_given(&entry.record))
    }

    /// Returns the addresses from an earlier `add` for the same pod, network namespace and link.
    pub fn existing(&self, request: &Request<'_>) -> Option<Vec<IpAddr>> {
        let is_own = |record: &Record| {
            record.uid == request.uid && record.is_live() && record.builtin == request.builtin
        };
        let (path, addresses) = self
            .filter_map_records(|record| {
                is_own(record).then(|| (record.netns.clone(), record.addresses.clone()))
            })
            .pop()?;
        netns::is_same(&path, request.netns).then_some(addresses)
    }

    /// Runs ADD in place of any earlier attachment of the pod, and returns at most one address per
    /// IP family. A failed ADD is undone with a DEL.
    pub async fn add(
        &self,
        network: Network,
        mut request: Request<'_>,
    ) -> Result<Vec<IpAddr>, CniError> {
        // Remove the pod's earlier attachments. If that fails, go on unless addresses could leak.
        if let Err(error) = self.delete(request.uid).await
            && self.would_repeat_undeleted_add(request.uid, &network)
        {
            return Err(CniError::Previous(Box::new(error)));
        }
        chain::find_plugins(&network, &self.settings.bin_dirs)?;
        request
            .capabilities
            .retain(|name, _| network.has_capability(name));
        // Save the record before any plugin runs, so that a crash cannot lose the DEL.
        let id = hex::encode(caravel_host::random::value::<[u8; 32]>());
        let record = Record {
            container_id: id.clone(),
            namespace: request.namespace.to_owned(),
            name: request.name.to_owned(),
            uid: request.uid.to_owned(),
            netns: self.settings.netns_dir.join(netns::name(&id)),
            network,
            bin_dirs: self.settings.bin_dirs.clone(),
            capabilities: std::mem::take(&mut request.capabilities),
            builtin: request.builtin.take(),
            result: None,
            addresses: Vec::new(),
            released: false,
        };
        record.save(&self.directory)?;
        let entry = Entry {
            record: record.clone(),
            del_lock: Arc::default(),
            retries: 0,
            is_inherited: false,
        };
        self.entries.lock().insert(id.clone(), entry);
        let added = self.run_add(record, &request).await;
        if added.is_err()
            && let Err(error) = self.release(&id).await
        {
            tracing::warn!(pod = request.name, namespace = request.namespace, %error, "a failed ADD is not undone yet");
        }
        added
    }

    /// Whether `network` has all the plugins whose DEL has failed for this pod. Those plugins may
    /// still hold the pod's earlier address, so each further ADD could leak another one.
    ///
    /// A record from before the daemon's start does not count, because a DEL that fails after a
    /// reboot must not keep the pod from starting.
    fn would_repeat_undeleted_add(&self, uid: &str, network: &Network) -> bool {
        self.entries.lock().values().any(|entry| {
            let mut undeleted = entry.record.network.plugins.iter();
            entry.record.uid == uid
                && !entry.is_inherited
                && undeleted.all(|plugin| network.plugins.contains(plugin))
        })
    }

    /// Mounts the pod's network namespace, runs the plugins, and checks and saves their result.
    async fn run_add(
        &self,
        mut record: Record,
        request: &Request<'_>,
    ) -> Result<Vec<IpAddr>, CniError> {
        let _shared = self.operations.read().await;
        blocking(|| netns::bind(request.netns, &record.netns))
            .map_err(failed("mount", &record.netns))?;
        let result = chain::add(&record, self.settings.timeout).await?;
        record.result = Some(result.json);
        record.addresses = result.addresses;
        {
            // Check and store the addresses under one lock, so that two pods cannot both get one.
            let mut entries = self.entries.lock();
            let verdict = check_addresses(&record, request.node_addresses, &entries);
            // Store the result even if it is rejected, because the DEL needs it.
            record.released = verdict.is_err();
            if let Some(entry) = entries.get_mut(&record.container_id) {
                entry.record = record.clone();
            }
            verdict?;
        }
        record.save(&self.directory)?;
        Ok(record.addresses)
    }

    /// Runs DEL for all of the pod's attachments. Their network namespaces are unmounted even if
    /// the DEL fails.
    pub async fn delete(&self, uid: &str) -> Result<(), CniError> {
        let ids = self
            .filter_map_records(|record| (record.uid == uid).then(|| record.container_id.clone()));
        let mut outcome = Ok(());
        for id in ids {
            let released = self.release(&id).await;
            // Keep the first error.
            outcome = outcome.and(released);
        }
        outcome
    }

    /// Runs DEL for every attachment, when the node is uninstalled.
    pub async fn delete_all(&self) -> Vec<CniError> {
        let ids = self.filter_map_records(|record| Some(record.container_id.clone()));
        let outcomes = futures::future::join_all(ids.iter().map(|id| self.release(id))).await;
        outcomes.into_iter().filter_map(Result::err).collect()
    }

    /// Runs DEL for one attachment, and removes its record if the DEL succeeds.
    async fn release(&self, id: &str) -> Result<(), CniError> {
        let Some(del_lock) = self
            .entries
            .lock()
            .get(id)
            .map(|entry| entry.del_lock.clone())
        else {
            return Ok(());
        };
        let _del_guard = del_lock.lock().await;
        let record = self.entries.lock().get_mut(id).map(|entry| {
            entry.record.released = true;
            entry.record.clone()
        });
        // Another DEL has removed the attachment while this one waited for the lock.
        let Some(mut record) = record else {
            return Ok(());
        };
        let _shared = self.operations.read().await;
        let (failed_plugins, errors): (Vec<_>, Vec<_>) =
            chain::delete(&record, self.settings.timeout)
                .await
                .into_iter()
                .unzip();
        let unmounted =
            blocking(|| netns::remove(&record.netns)).map_err(failed("remove", &record.netns));
        let first_error = errors.into_iter().next().or(unmounted.err());
        let Some(error) = first_error else {
            self.forget(id);
            return Ok(());
        };
        // Keep only the plugins whose DEL failed, so that a retry skips the others.
        if record.network.plugins != failed_plugins {
            record.network.plugins = failed_plugins;
            // If saving fails, a restarted daemon merely runs DEL again for plugins that succeeded.
            let _ = record.save(&self.directory);
            if let Some(entry) = self.entries.lock().get_mut(id) {
                entry.record = record;
            }
        }
        Err(error)
    }

    fn forget(&self, id: &str) {
        let _ = blocking(|| std::fs::remove_file(Record::path(&self.directory, id)));
        self.entries.lock().remove(id);
    }

    /// Runs DEL for every released attachment. Returns the failures, each with its pod as
    /// `namespace/name`.
    pub async fn retry_deletions(&self) -> Vec<(String, CniError)> {
        let due = self.filter_map_records(|record| {
            record.released.then(|| {
                (
                    record.container_id.clone(),
                    format!("{}/{}", record.namespace, record.name),
                )
            })
        });
        let retries = futures::stream::iter(due).map(|(id, pod)| self.retry(id, pod));
        let outcomes: Vec<_> = retries.buffered(PARALLEL_RETRIES).collect().await;
        outcomes.into_iter().flatten().collect()
    }

    async fn retry(&self, id: String, pod: String) -> Option<(String, CniError)> {
        let Err(error) = self.release(&id).await else {
            return None;
        };
        let retries = self.entries.lock().get_mut(&id).map(|entry| {
            entry.retries += 1;
            entry.retries
        });
        if retries.is_some_and(|retries| retries >= MAX_RETRIES) {
            tracing::warn!(pod, %error, "giving up on a CNI DEL: the plugin may keep the pod's address");
            self.forget(&id);
        }
        Some((pod, error))
    }

    /// Runs STATUS, which fails if the plugins cannot connect pods. It always succeeds before
    /// version 1.1.0 of the specification.
    pub async fn status(&self, network: &Network) -> Result<(), CniError> {
        chain::status(network, &self.settings.bin_dirs, STATUS_TIMEOUT).await
    }

    /// Runs GC, so that the plugins release what belongs to no recorded attachment. Returns `None`
    /// if an ADD or a DEL is running.
    pub async fn collect_garbage(&self, network: &Network) -> Option<Result<(), CniError>> {
        if network.disable_gc || !network.is_at_least("1.1.0") {
            return Some(Ok(()));
        }
        let _exclusive = self.operations.try_write().ok()?;
        let valid = self
            .filter_map_records(|record| (!record.released).then(|| record.container_id.clone()));
        Some(chain::collect_garbage(network, &self.settings.bin_dirs, &valid, GC_TIMEOUT).await)
    }
}

/// Checks the addresses that an ADD returned. Plugins that are chained after the built-in network
/// must keep that network's addresses. Standalone plugins must return at least one address, and no
/// address may belong to the node or to another pod.
fn check_addresses(
    record: &Record,
    node_addresses: &[IpAddr],
    entries: &BTreeMap<String, Entry>,
) -> Result<(), CniError> {
    if let Some(link) = &record.builtin {
        let is_replaced = |own: &IpAddr| {
            record
                .addresses
                .iter()
                .any(|ip| ip.is_ipv4() == own.is_ipv4() && ip != own)
        };
        let replaced = link.addresses.iter().map(|(ip, _)| *ip).find(is_replaced);
        return replaced.map_or(Ok(()), |ip| Err(CniError::Replaced(ip)));
    }
    if record.addresses.is_empty() {
        return Err(CniError::NoAddress);
    }
    for &address in &record.addresses {
        let mut others = entries.values().map(|entry| &entry.record);
        let other_pod = others.find(|other| other.is_live() && other.addresses.contains(&address));
        if let Some(other) = other_pod {
            // Identify the pod by UID, not by name, because another tenant may read the message.
            let holder = format!("the pod with the UID {}", other.uid);
            return Err(CniError::Duplicate { address, holder });
        }
        if node_addresses.contains(&address) {
            let holder = "the node".to_owned();
            return Err(CniError::Duplicate { address, holder });
        }
    }
    Ok(())
}
