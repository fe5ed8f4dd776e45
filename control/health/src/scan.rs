//! A [`Scan`] is one pass of the checks over a snapshot. Checks read objects and add findings only through it, so that
//! it can enforce the viewer's permissions, the work budget and the report's limits.
//!
//! The *budget* bounds the work of a scan, in total and for each namespace. Parsing an object is charged to its
//! namespace. Once a namespace has used up its budget, its other objects are skipped, and the report says so:
//!
//! ```text
//! incomplete: namespace shop has too many objects
//! ```

use crate::object::Object;
use crate::report::{Finding, Reference, Report, truncated};
use caravel_api::{Catalog, Kind, ObjectName, ResourceType, Selector};
use caravel_controllers::Cluster;
use caravel_store::{Entry, Snapshot};
use jiff::Timestamp;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Seconds for which a failure is ignored, because it may be a race between objects that were applied together.
pub(crate) const BRIEF: i64 = 10;
/// Seconds that a controller gets to act on a difference between spec and status.
pub(crate) const GRACE: i64 = 60;
/// Seconds that pulling an image, or provisioning something, can take.
pub(crate) const STARTING: i64 = 120;

/// The budget of a whole scan. Work is counted in bytes of parsed JSON.
const BUDGET: usize = 256 << 20;
const NAMESPACE_BUDGET: usize = 32 << 20;
/// The cost of visiting an object without parsing it.
pub(crate) const VISIT: usize = 64;
/// How many times faster it is to search JSON for a text than to parse it.
const SEARCH_SPEEDUP: usize = 16;
const MAX_FINDINGS: usize = 500;
/// The most findings of one namespace in a cluster-wide report, so that one tenant's do not hide the others'.
const MAX_OF_A_NAMESPACE: usize = 50;
const MAX_INCOMPLETE: usize = 10;
pub(crate) const MAX_REASON: usize = 64;
pub(crate) const MAX_CAUSE: usize = 600;

/// The annotation that lists, with commas, the reasons of the findings that are intended for its object.
const SILENCE: &str = "caravel.io/silence";

pub struct Request<'a> {
    /// `None` for the whole cluster.
    pub namespace: Option<&'a str>,
    pub now: Timestamp,
    /// Whether the viewer may list a kind: in `namespace`, if the kind is namespaced.
    pub may_list: &'a dyn Fn(&ResourceType) -> bool,
    /// Ends the scan early once it returns true. The budget misses some work, such as a selector that matches nothing.
    pub is_overdue: &'a dyn Fn() -> bool,
    pub certificates: &'a [Certificate],
    /// The Services for which every proxied request of the last minute got a 5xx response.
    pub failing_services: &'a BTreeSet<ObjectName>,
    pub built_ins: BuiltIns,
}

/// Which built-in components are enabled.
#[derive(Clone, Copy)]
pub struct BuiltIns {
    pub dns: bool,
    pub ingress: bool,
    pub load_balancer: bool,
    pub local_storage: bool,
}

impl BuiltIns {
    pub const ALL: Self = Self {
        dns: true,
        ingress: true,
        load_balancer: true,
        local_storage: true,
    };
}

/// The certificate of a TLS Secret. Times are seconds since 1970.
pub struct Certificate {
    pub secret: ObjectName,
    pub not_before: i64,
    pub not_after: i64,
}

/// The name of one of the store's incremental indexes, and the terms of an object in it.
pub(crate) type Index = (&'static str, fn(&Arc<Entry>) -> Vec<String>);

pub(crate) struct Scan<'a> {
    pub request: &'a Request<'a>,
    /// The snapshot, for the controllers' functions. Their caller checks the viewer's permissions and charges the work.
    pub cluster: Cluster,
    snapshot: &'a Snapshot,
    catalog: &'a Catalog,
    /// The kinds in scope by resource name, each with the cached result of `may_list`.
    kinds: BTreeMap<String, (&'a ResourceType, OnceCell<bool>)>,
    spent: Cell<usize>,
    spent_by_namespace: RefCell<BTreeMap<&'a str, usize>>,
    findings: RefCell<BTreeMap<String, Vec<Finding>>>,
    reported: RefCell<BTreeSet<Reference>>,
    silenced: RefCell<BTreeSet<Reference>>,
    report: RefCell<Report>,
}

impl<'a> Scan<'a> {
    pub fn new(snapshot: &'a Snapshot, catalog: &'a Catalog, request: &'a Request<'a>) -> Self {
        // Nodes are in scope even for one namespace, because their state explains that of its pods.
        let in_scope = catalog.stored().filter(|kind| {
            request.namespace.is_none() || kind.is_namespaced() || kind.group_resource() == "nodes"
        });
        Scan {
            request,
            cluster: snapshot.clone().into(),
            snapshot,
            catalog,
            kinds: in_scope
                .map(|kind| (kind.group_resource(), (&**kind, OnceCell::new())))
                .collect(),
            spent: Cell::default(),
            spent_by_namespace: RefCell::default(),
            findings: RefCell::default(),
            reported: RefCell::default(),
            silenced: RefCell::default(),
            report: RefCell::default(),
        }
    }

    /// Seconds since `time`. An unknown time is long ago.
    pub fn age(&self, time: Option<Timestamp>) -> i64 {
        self.request.now.as_second() - time.unwrap_or_default().as_second()
    }

    fn if_allowed(&self, resource: &str) -> Option<&'a ResourceType> {
        let (kind, is_allowed) = self.kinds.get(resource)?;
        is_allowed
            .get_or_init(|| (self.request.may_list)(kind))
            .then_some(*kind)
    }

    /// `None` if the kind is not installed, or if the viewer may not list it. The latter is noted in the report.
    pub fn kind(&self, resource: &str) -> Option<&'a ResourceType> {
        let kind = self.if_allowed(resource);
        if kind.is_none() && self.kinds.contains_key(resource) {
            self.report
                .borrow_mut()
                .forbidden
                .insert(resource.to_owned());
        }
        kind
    }

    /// The kinds that have objects, and that the viewer may list.
    pub fn visible_kinds(&self) -> impl Iterator<Item = &'a ResourceType> {
        let used = self.kinds.iter().filter(|(resource, (kind, _))| {
            *resource != "events" && self.entries(kind).next().is_some()
        });
        used.filter_map(|(resource, _)| self.if_allowed(resource))
    }

    pub fn entries(&self, kind: &ResourceType) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        self.snapshot
            .list(&kind.prefix(self.request.namespace.filter(|_| kind.is_namespaced())))
    }

    /// The objects of a resource, except those that are being deleted.
    pub fn list(&self, resource: &str) -> impl Iterator<Item = &'a Arc<Entry>> {
        let entries = self
            .kind(resource)
            .into_iter()
            .flat_map(|kind| self.entries(kind));
        entries.filter(|entry| !self.is_leaving(entry))
    }

    pub fn objects<T: DeserializeOwned>(
        &self,
        resource: &str,
    ) -> impl Iterator<Item = (&'a Arc<Entry>, T)> {
        self.list(resource)
            .filter_map(|entry| Some((entry, self.parse(entry)?)))
    }

    /// As [`Self::objects`], but parses only those whose JSON contains a rare text.
    pub fn mentioning<T: DeserializeOwned>(
        &self,
        resource: &str,
        text: &str,
    ) -> Vec<(&'a Arc<Entry>, T)> {
        self.list(resource)
            .filter(|&entry| self.mentions(entry, text))
            .filter_map(|entry| Some((entry, self.parse(entry)?)))
            .collect()
    }

    fn mentions(&self, entry: &'a Entry, text: &str) -> bool {
        self.spend(entry, entry.json.len() / SEARCH_SPEEDUP)
            && std::str::from_utf8(&entry.json).is_ok_and(|json| json.contains(text))
    }

    pub fn covers(&self, namespace: &str) -> bool {
        self.request.namespace.is_none_or(|own| own == namespace)
    }

    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<&'a Arc<Entry>> {
        let kind = self
            .if_allowed(resource)
            .filter(|kind| !kind.is_namespaced() || self.covers(namespace))?;
        self.snapshot
            .list(&caravel_api::KeyRange::one(&kind.key(namespace, name)))
            .next()
    }

    /// The objects in the namespace of `beside` that match `selector`. `None` if the viewer may not list them, or the
    /// budget is spent.
    pub fn select(
        &self,
        resource: &str,
        beside: &'a Entry,
        selector: &Selector,
    ) -> Option<Vec<&'a Arc<Entry>>> {
        let range = self.kind(resource)?.prefix(Some(&beside.meta.namespace));
        let selected = self.snapshot.select(&range, selector);
        selected
            .map(|entry| self.spend(beside, VISIT).then_some(entry))
            .collect()
    }

    pub fn search(
        &self,
        resource: &str,
        namespace: Option<&str>,
        (name, terms): Index,
        term: &str,
    ) -> Vec<&'a Arc<Entry>> {
        let in_scope = self.request.namespace.is_none() || self.request.namespace == namespace;
        match self.kind(resource) {
            Some(kind) if in_scope => self
                .snapshot
                .search(&kind.prefix(namespace), name, &terms, term)
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the object or its namespace is being deleted.
    pub fn is_leaving(&self, entry: &Entry) -> bool {
        let namespaces = self.catalog.by_resource("", "v1", "namespaces");
        let namespace =
            namespaces.and_then(|kind| self.snapshot.entry(&kind.key("", &entry.meta.namespace)));
        entry.meta.is_terminating()
            || namespace.is_some_and(|namespace| namespace.meta.is_terminating())
    }

    pub fn pods_on(&self, node: &str) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let pods = self
            .kind("pods")
            .map(|kind| kind.prefix(self.request.namespace));
        self.snapshot
            .on_node(node)
            .filter(move |entry| pods.as_ref().is_some_and(|pods| pods.contains(&entry.key)))
    }

    pub fn is_exhausted(&self) -> bool {
        self.spent.get() >= BUDGET || (self.request.is_overdue)()
    }

    /// Charges work to the object's namespace. Returns false if the work must not be done.
    pub fn spend(&self, entry: &'a Entry, cost: usize) -> bool {
        let namespace = entry.meta.namespace.as_str();
        let mut by_namespace = self.spent_by_namespace.borrow_mut();
        let spent = by_namespace.entry(namespace).or_default();
        if self.is_exhausted() {
            self.incomplete("there are too many objects for one report".to_owned());
            return false;
        }
        if *spent >= NAMESPACE_BUDGET && !namespace.is_empty() {
            self.incomplete(format!("namespace {namespace} has too many objects"));
            return false;
        }
        *spent += cost;
        self.spent.set(self.spent.get() + cost);
        true
    }

    pub fn parse<T: DeserializeOwned>(&self, entry: &'a Entry) -> Option<T> {
        if !self.spend(entry, entry.json.len()) {
            return None;
        }
        let parsed = serde_json::from_slice(&entry.json).ok();
        // A custom resource need not follow the conventions.
        if parsed.is_none() && caravel_api::kinds::by_key(&entry.key).is_some() {
            self.incomplete(format!("{} cannot be parsed", entry.key.as_str()));
        }
        parsed
    }

    /// As [`Self::parse`], for code that needs the whole typed object.
    pub fn decode<K: Kind>(&self, entry: &'a Arc<Entry>) -> Option<Arc<K>> {
        if !self.spend(entry, entry.json.len()) {
            return None;
        }
        entry
            .decode()
            .inspect_err(|_| self.incomplete(format!("{} cannot be parsed", entry.key.as_str())))
            .ok()
    }

    /// Charges the memory of an object that stays decoded until the scan ends. False if it does not fit.
    pub fn may_keep(&self, entry: &'a Entry) -> bool {
        self.spend(entry, entry.decoded_size())
    }

    /// A report without findings, in which `forbidden` and `incomplete` are filled in.
    pub fn into_gaps(self) -> Report {
        self.report.into_inner()
    }

    fn incomplete(&self, why: String) {
        let incomplete = &mut self.report.borrow_mut().incomplete;
        if incomplete.len() < MAX_INCOMPLETE {
            incomplete.insert(why);
        }
    }

    pub fn resource_of(&self, api_version: &str, kind: &str) -> Option<String> {
        Some(
            self.catalog
                .by_api_version(api_version, kind)?
                .group_resource(),
        )
    }

    pub fn reference(&self, entry: &Entry) -> Reference {
        let kind = self.catalog.by_key(&entry.key);
        Reference {
            namespace: entry.meta.namespace.clone(),
            name: entry.meta.name.clone(),
            kind: kind.map(|kind| kind.kind.to_string()).unwrap_or_default(),
            resource: kind.map(|kind| kind.group_resource()).unwrap_or_default(),
        }
    }

    /// The workload that controls the object, or else the object itself. For a Deployment's pod, it is the Deployment.
    pub fn workload_of(&self, entry: &Entry) -> Reference {
        let workload = entry.meta.controller().and_then(|owner| {
            let hash = entry.meta.labels.get("pod-template-hash");
            let deployment =
                hash.and_then(|hash| owner.name.strip_suffix(hash.as_str())?.strip_suffix('-'));
            let (kind, name) = match (owner.api_version.as_str(), owner.kind.as_str(), deployment) {
                ("apps/v1", "ReplicaSet", Some(deployment)) => ("Deployment", deployment),
                ("apps/v1" | "batch/v1", kind, _) | ("v1", kind @ "ReplicationController", _) => {
                    (kind, owner.name.as_str())
                }
                _ => return None,
            };
            Some(Reference {
                resource: self.resource_of(&owner.api_version, kind)?,
                namespace: entry.meta.namespace.clone(),
                name: truncated(name, 253),
                kind: kind.to_owned(),
            })
        });
        workload.unwrap_or_else(|| self.reference(entry))
    }

    /// Whether the object has a finding, also a silenced one, which explains its other symptoms.
    pub fn is_reported(&self, about: &Reference) -> bool {
        self.reported.borrow().contains(about) || self.silenced.borrow().contains(about)
    }

    pub fn count_in_progress(&self) {
        self.report.borrow_mut().in_progress += 1;
    }

    fn is_silenced(&self, Finding { about, reason, .. }: &Finding) -> bool {
        self.get(&about.resource, &about.namespace, &about.name)
            .filter(|&entry| self.mentions(entry, SILENCE))
            .and_then(|entry| self.parse::<Object<IgnoredAny, IgnoredAny>>(entry))
            .and_then(|mut object| object.metadata.annotations.remove(SILENCE))
            .is_some_and(|reasons| reasons.split(',').any(|listed| listed.trim() == reason))
    }

    /// Adds a finding, unless it is silenced, or there already is one about the same object.
    pub fn add(&self, mut finding: Finding) {
        if self.is_silenced(&finding) {
            self.silenced.borrow_mut().insert(finding.about);
            return;
        }
        if !self.reported.borrow_mut().insert(finding.about.clone()) {
            return;
        }
        finding.reason = truncated(&finding.reason, MAX_REASON);
        finding.cause = truncated(&finding.cause, MAX_CAUSE);
        let is_requested_namespace =
            self.request.namespace == Some(finding.about.namespace.as_str());
        let mut findings = self.findings.borrow_mut();
        let of_namespace = findings.entry(finding.about.namespace.clone()).or_default();
        let position = of_namespace.partition_point(|other| other.severity <= finding.severity);
        of_namespace.insert(position, finding);
        of_namespace.truncate(if is_requested_namespace {
            MAX_FINDINGS
        } else {
            MAX_OF_A_NAMESPACE
        });
    }

    pub fn finish(self) -> Report {
        let mut report = self.report.take();
        for kind in self.visible_kinds() {
            report.kinds += 1;
            report.objects += self.entries(kind).count();
        }
        // The report's limited places go round-robin to the namespaces, problems first.
        let mut ranked = Vec::from_iter(
            self.findings
                .take()
                .into_values()
                .flat_map(|findings| findings.into_iter().enumerate()),
        );
        ranked.sort_by_key(|(turn, finding)| (finding.severity, *turn));
        report.findings = ranked
            .into_iter()
            .take(MAX_FINDINGS)
            .map(|(_, finding)| finding)
            .collect();
        report
            .findings
            .sort_by(|a, b| (a.severity, &a.about).cmp(&(b.severity, &b.about)));
        report.silenced = self.silenced.borrow().len();
        report.omitted = self.reported.borrow().len() - report.findings.len();
        report
    }
}
