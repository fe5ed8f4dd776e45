//! A [`Scan`] is one pass of the health checks over a snapshot of the datastore. The checks read
//! objects through the scan, and add a [`Finding`] to it for each unhealthy one. The scan enforces
//! the size limits of the report, and the permissions of the *viewer*, the user who requested it.
//!
//! The scan also has a budget for its work, in total and for each namespace. Parsing an object is
//! charged to the object's namespace. Once a namespace has used up its budget, its remaining
//! objects are skipped, and the report says so:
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

/// Seconds for which a failure is ignored, because it may be caused by a race between objects that
/// were applied together.
pub(crate) const RACE_GRACE_SECONDS: i64 = 10;
/// Seconds that a controller gets to act on a difference between spec and status.
pub(crate) const CONTROLLER_GRACE_SECONDS: i64 = 60;
/// Seconds that slow start-up work, such as pulling an image or provisioning, may take.
pub(crate) const STARTUP_GRACE_SECONDS: i64 = 120;

/// The budget of a whole scan. Work is counted in bytes of parsed JSON.
const BUDGET: usize = 256 << 20;
const NAMESPACE_BUDGET: usize = 32 << 20;
/// The cost of visiting an object without parsing it.
pub(crate) const VISIT_COST: usize = 64;
/// How many times faster it is to search JSON for a text than to parse it.
const SEARCH_SPEEDUP: usize = 16;
const MAX_FINDINGS: usize = 500;
/// The maximum number of findings of one namespace in a cluster-wide report, so that one tenant
/// cannot crowd out the others.
const MAX_FINDINGS_PER_NAMESPACE: usize = 50;
/// The maximum number of reasons that a report gives for being incomplete.
const MAX_INCOMPLETE: usize = 10;
pub(crate) const MAX_REASON_BYTES: usize = 64;
pub(crate) const MAX_CAUSE_BYTES: usize = 600;
/// The longest valid name of an object.
const MAX_NAME_BYTES: usize = 253;

/// The annotation that suppresses findings about its object. Its value is a comma-separated list of
/// the reasons to suppress.
const SILENCE: &str = "caravel.io/silence";

pub struct Request<'a> {
    /// `None` for the whole cluster.
    pub namespace: Option<&'a str>,
    pub now: Timestamp,
    /// Whether the viewer may list a kind. For a namespaced kind, the check applies to `namespace`.
    pub may_list: &'a dyn Fn(&ResourceType) -> bool,
    /// Whether the scan's deadline has passed, which ends the scan early. A deadline is needed
    /// because the budget does not count all work: a selector that matches nothing is free, for
    /// example.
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

/// One of the datastore's secondary indexes: its name, and the function that returns the terms
/// under which an object is indexed.
pub(crate) type Index = (&'static str, fn(&Arc<Entry>) -> Vec<String>);

struct KindInScope<'a> {
    kind: &'a ResourceType,
    /// The cached result of `Request::may_list`.
    may_list: OnceCell<bool>,
}

pub(crate) struct Scan<'a> {
    pub request: &'a Request<'a>,
    /// The snapshot in the form that the controllers' functions take. A health check that reads
    /// this field bypasses the scan, and so must itself verify the viewer's permissions and charge
    /// the budget.
    pub cluster: Cluster,
    snapshot: &'a Snapshot,
    catalog: &'a Catalog,
    /// The kinds that the scan covers, by resource name, such as `deployments.apps`.
    kinds: BTreeMap<String, KindInScope<'a>>,
    /// The used part of `BUDGET`.
    spent: Cell<usize>,
    spent_by_namespace: RefCell<BTreeMap<&'a str, usize>>,
    /// The findings by namespace, the most severe first.
    findings: RefCell<BTreeMap<String, Vec<Finding>>>,
    /// The objects that have a finding, even if that finding exceeded a limit and was dropped.
    reported: RefCell<BTreeSet<Reference>>,
    /// The objects with a finding that their `SILENCE` annotation suppresses.
    silenced: RefCell<BTreeSet<Reference>>,
    /// The report so far. [`Self::finish`] adds the findings to it.
    report: RefCell<Report>,
}

impl<'a> Scan<'a> {
    pub fn new(snapshot: &'a Snapshot, catalog: &'a Catalog, request: &'a Request<'a>) -> Self {
        let mut kinds = BTreeMap::new();
        for kind in catalog.stored() {
            let resource = kind.group_resource();
            // Nodes are in scope even for one namespace, because a node's state can explain why a
            // pod in that namespace is unhealthy.
            if request.namespace.is_none() || kind.is_namespaced() || resource == "nodes" {
                let may_list = OnceCell::new();
                kinds.insert(resource, KindInScope { kind, may_list });
            }
        }
        Scan {
            request,
            cluster: snapshot.clone().into(),
            snapshot,
            catalog,
            kinds,
            spent: Cell::default(),
            spent_by_namespace: RefCell::default(),
            findings: RefCell::default(),
            reported: RefCell::default(),
            silenced: RefCell::default(),
            report: RefCell::default(),
        }
    }

    /// Returns the seconds since `time`. `None` counts as 1970, and so as very old.
    pub fn age(&self, time: Option<Timestamp>) -> i64 {
        self.request.now.as_second() - time.unwrap_or_default().as_second()
    }

    /// Looks up a resource. Returns `None` if it is not in scope, or if the viewer may not list it.
    fn kind_if_allowed(&self, resource: &str) -> Option<&'a ResourceType> {
        let in_scope = self.kinds.get(resource)?;
        let ask = || (self.request.may_list)(in_scope.kind);
        let is_allowed = *in_scope.may_list.get_or_init(ask);
        is_allowed.then_some(in_scope.kind)
    }

    /// Like `kind_if_allowed`, but also notes a missing permission in the report.
    pub fn listable_kind(&self, resource: &str) -> Option<&'a ResourceType> {
        let kind = self.kind_if_allowed(resource);
        let is_forbidden = kind.is_none() && self.kinds.contains_key(resource);
        if is_forbidden {
            let mut report = self.report.borrow_mut();
            report.forbidden.insert(resource.to_owned());
        }
        kind
    }

    /// The kinds that have objects and that the viewer may list, except Events.
    pub fn visible_kinds(&self) -> impl Iterator<Item = &'a ResourceType> {
        let with_objects = self.kinds.iter().filter(|(resource, in_scope)| {
            *resource != "events" && self.entries(in_scope.kind).next().is_some()
        });
        with_objects.filter_map(|(resource, _)| self.kind_if_allowed(resource))
    }

    /// All objects of a kind in the scan's scope. The caller has checked the viewer's permission.
    pub fn entries(&self, kind: &ResourceType) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let namespace = if kind.is_namespaced() {
            self.request.namespace
        } else {
            None
        };
        self.snapshot.list(&kind.prefix(namespace))
    }

    /// The objects of a resource, except those that are being deleted.
    pub fn list(&self, resource: &str) -> impl Iterator<Item = &'a Arc<Entry>> {
        let entries = self
            .listable_kind(resource)
            .into_iter()
            .flat_map(|kind| self.entries(kind));
        entries.filter(|entry| !self.is_being_deleted(entry))
    }

    /// Like [`Self::list`], but also parses each object. Those that are not parsed are skipped.
    pub fn objects<T: DeserializeOwned>(
        &self,
        resource: &str,
    ) -> impl Iterator<Item = (&'a Arc<Entry>, T)> {
        self.list(resource)
            .filter_map(|entry| Some((entry, self.parse(entry)?)))
    }

    /// Like [`Self::objects`], but parses only the objects whose JSON contains `text`. This is much
    /// cheaper if the text is rare.
    pub fn objects_containing<T: DeserializeOwned>(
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
        self.try_charge(entry, entry.json.len() / SEARCH_SPEEDUP)
            && std::str::from_utf8(&entry.json).is_ok_and(|json| json.contains(text))
    }

    /// Whether `namespace` is in the scope of this scan.
    pub fn covers(&self, namespace: &str) -> bool {
        self.request.namespace.is_none_or(|own| own == namespace)
    }

    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<&'a Arc<Entry>> {
        let kind = self.kind_if_allowed(resource)?;
        if kind.is_namespaced() && !self.covers(namespace) {
            return None;
        }
        self.snapshot
            .list(&caravel_api::KeyRange::one(&kind.key(namespace, name)))
            .next()
    }

    /// The objects in the namespace of `charged_to` that match `selector`. The work is charged to
    /// that namespace. Returns `None` if the viewer may not list the objects, or if the budget is
    /// spent.
    pub fn select(
        &self,
        resource: &str,
        charged_to: &'a Entry,
        selector: &Selector,
    ) -> Option<Vec<&'a Arc<Entry>>> {
        let range = self
            .listable_kind(resource)?
            .prefix(Some(&charged_to.meta.namespace));
        let mut selected = Vec::new();
        for entry in self.snapshot.select(&range, selector) {
            if !self.try_charge(charged_to, VISIT_COST) {
                return None;
            }
            selected.push(entry);
        }
        Some(selected)
    }

    /// The objects that an index lists under `term`.
    pub fn search(
        &self,
        resource: &str,
        namespace: Option<&str>,
        index: Index,
        term: &str,
    ) -> Vec<&'a Arc<Entry>> {
        let (index_name, terms_of) = index;
        let in_scope = self.request.namespace.is_none() || self.request.namespace == namespace;
        match self.listable_kind(resource) {
            Some(kind) if in_scope => self
                .snapshot
                .search(&kind.prefix(namespace), index_name, &terms_of, term)
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the object or its namespace is being deleted.
    pub fn is_being_deleted(&self, entry: &Entry) -> bool {
        let namespaces = self.catalog.by_resource("", "v1", "namespaces");
        let namespace =
            namespaces.and_then(|kind| self.snapshot.entry(&kind.key("", &entry.meta.namespace)));
        entry.meta.is_terminating()
            || namespace.is_some_and(|namespace| namespace.meta.is_terminating())
    }

    pub fn pods_on(&self, node: &str) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let pods = self
            .listable_kind("pods")
            .map(|kind| kind.prefix(self.request.namespace));
        self.snapshot
            .on_node(node)
            .filter(move |entry| pods.as_ref().is_some_and(|pods| pods.contains(&entry.key)))
    }

    pub fn is_exhausted(&self) -> bool {
        self.spent.get() >= BUDGET || (self.request.is_overdue)()
    }

    /// Charges work to the object's namespace. Returns false if the work must not be done.
    pub fn try_charge(&self, entry: &'a Entry, cost: usize) -> bool {
        let namespace = entry.meta.namespace.as_str();
        let mut by_namespace = self.spent_by_namespace.borrow_mut();
        let spent = by_namespace.entry(namespace).or_default();
        if self.is_exhausted() {
            self.note_incomplete("there are too many objects for one report".to_owned());
            return false;
        }
        // Cluster-scoped objects are limited only by the budget of the whole scan.
        if *spent >= NAMESPACE_BUDGET && !namespace.is_empty() {
            self.note_incomplete(format!("namespace {namespace} has too many objects"));
            return false;
        }
        *spent += cost;
        self.spent.set(self.spent.get() + cost);
        true
    }

    pub fn parse<T: DeserializeOwned>(&self, entry: &'a Entry) -> Option<T> {
        if !self.try_charge(entry, entry.json.len()) {
            return None;
        }
        let parsed = serde_json::from_slice(&entry.json).ok();
        // Report only built-in kinds, because a custom resource need not have the fields and types
        // that `T` expects.
        if parsed.is_none() && caravel_api::kinds::by_key(&entry.key).is_some() {
            self.note_incomplete(format!("{} cannot be parsed", entry.key.as_str()));
        }
        parsed
    }

    /// As [`Self::parse`], for code that needs the whole typed object.
    pub fn decode<K: Kind>(&self, entry: &'a Arc<Entry>) -> Option<Arc<K>> {
        if !self.try_charge(entry, entry.json.len()) {
            return None;
        }
        entry
            .decode()
            .inspect_err(|_| {
                self.note_incomplete(format!("{} cannot be parsed", entry.key.as_str()))
            })
            .ok()
    }

    /// Charges the memory of an object that stays decoded until the scan ends. Returns false if the
    /// budget is spent.
    pub fn try_charge_memory(&self, entry: &'a Entry) -> bool {
        self.try_charge(entry, entry.decoded_size())
    }

    /// Ends the scan without its findings. The report's `forbidden` and `incomplete` list the
    /// objects that the scan could not read.
    pub fn into_unread_report(self) -> Report {
        self.report.into_inner()
    }

    fn note_incomplete(&self, why: String) {
        let incomplete = &mut self.report.borrow_mut().incomplete;
        if incomplete.len() < MAX_INCOMPLETE {
            incomplete.insert(why);
        }
    }

    /// The resource name of a kind, such as `deployments.apps` for `apps/v1` and `Deployment`.
    pub fn resource_of(&self, api_version: &str, kind: &str) -> Option<String> {
        let resource_type = self.catalog.by_api_version(api_version, kind)?;
        Some(resource_type.group_resource())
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

    /// Returns the workload that controls the object, or else the object itself. For a Deployment's
    /// pod, it returns the Deployment and not the ReplicaSet.
    pub fn workload_of(&self, entry: &Entry) -> Reference {
        self.controlling_workload(entry)
            .unwrap_or_else(|| self.reference(entry))
    }

    fn controlling_workload(&self, entry: &Entry) -> Option<Reference> {
        let owner = entry.meta.controller()?;
        // Any other controller, such as a custom resource, does not count as a workload.
        let is_workload = matches!(owner.api_version.as_str(), "apps/v1" | "batch/v1")
            || (owner.api_version == "v1" && owner.kind == "ReplicationController");
        if !is_workload {
            return None;
        }
        let (kind, name) = match deployment_name(entry) {
            Some(name) => ("Deployment", name),
            None => (owner.kind.as_str(), owner.name.as_str()),
        };
        Some(Reference {
            resource: self.resource_of(&owner.api_version, kind)?,
            namespace: entry.meta.namespace.clone(),
            name: truncated(name, MAX_NAME_BYTES),
            kind: kind.to_owned(),
        })
    }

    /// Whether the object already has a finding. A silenced finding counts too, because it still
    /// explains the object's other symptoms.
    pub fn is_reported(&self, about: &Reference) -> bool {
        self.reported.borrow().contains(about) || self.silenced.borrow().contains(about)
    }

    /// Counts a pod or workload that is still starting or stopping.
    pub fn count_in_progress(&self) {
        self.report.borrow_mut().in_progress += 1;
    }

    fn is_silenced(&self, finding: &Finding) -> bool {
        let Some(reasons) = self.silence_annotation(&finding.about) else {
            return false;
        };
        reasons
            .split(',')
            .any(|reason| reason.trim() == finding.reason)
    }

    fn silence_annotation(&self, about: &Reference) -> Option<String> {
        let entry = self.get(&about.resource, &about.namespace, &about.name)?;
        if !self.mentions(entry, SILENCE) {
            return None;
        }
        // Only the metadata is needed, so the spec and the status are skipped.
        let mut object = self.parse::<Object<IgnoredAny, IgnoredAny>>(entry)?;
        object.metadata.annotations.remove(SILENCE)
    }

    /// Adds a finding, unless it is silenced or its object already has a finding.
    pub fn add(&self, mut finding: Finding) {
        if self.is_silenced(&finding) {
            self.silenced.borrow_mut().insert(finding.about);
            return;
        }
        let is_first_for_object = self.reported.borrow_mut().insert(finding.about.clone());
        if !is_first_for_object {
            return;
        }
        finding.reason = truncated(&finding.reason, MAX_REASON_BYTES);
        finding.cause = truncated(&finding.cause, MAX_CAUSE_BYTES);
        let is_requested_namespace =
            self.request.namespace == Some(finding.about.namespace.as_str());
        let mut findings = self.findings.borrow_mut();
        let of_namespace = findings.entry(finding.about.namespace.clone()).or_default();
        // Keep the namespace's findings sorted by severity, so that the limit drops warnings first.
        let position = of_namespace.partition_point(|other| other.severity <= finding.severity);
        of_namespace.insert(position, finding);
        of_namespace.truncate(if is_requested_namespace {
            MAX_FINDINGS
        } else {
            MAX_FINDINGS_PER_NAMESPACE
        });
    }

    pub fn finish(self) -> Report {
        let mut report = self.report.take();
        for kind in self.visible_kinds() {
            report.kinds += 1;
            report.objects += self.entries(kind).count();
        }
        report.findings = most_important(self.findings.take());
        report
            .findings
            .sort_by(|a, b| (a.severity, &a.about).cmp(&(b.severity, &b.about)));
        report.silenced = self.silenced.borrow().len();
        report.omitted = self.reported.borrow().len() - report.findings.len();
        report
    }
}

/// The name of a pod's Deployment. A Deployment names its ReplicaSets after itself and the
/// template's hash, so a pod with the owner `web-abc` and the hash `abc` belongs to `web`.
fn deployment_name(pod: &Entry) -> Option<&str> {
    let owner = pod.meta.controller()?;
    if owner.api_version != "apps/v1" || owner.kind != "ReplicaSet" {
        return None;
    }
    let hash = pod.meta.labels.get("pod-template-hash")?;
    owner.name.strip_suffix(hash.as_str())?.strip_suffix('-')
}

/// Chooses up to `MAX_FINDINGS` findings, the most severe first. Within a severity, the namespaces
/// take turns.
fn most_important(by_namespace: BTreeMap<String, Vec<Finding>>) -> Vec<Finding> {
    let mut all: Vec<(usize, Finding)> = Vec::new();
    for of_namespace in by_namespace.into_values() {
        all.extend(of_namespace.into_iter().enumerate());
    }
    all.sort_by_key(|(position_in_namespace, finding)| (finding.severity, *position_in_namespace));
    all.truncate(MAX_FINDINGS);
    all.into_iter().map(|(_, finding)| finding).collect()
}
