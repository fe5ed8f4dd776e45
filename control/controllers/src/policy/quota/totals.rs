//! Running totals of the resources that each namespace's objects use, so that the ResourceQuota
//! controller does not have to read every pod. The totals are a `View`: the store updates them at
//! each change to an object.

use std::marker::PhantomData;
use std::sync::Arc;

use caravel_api::{Kind, Quantity};
use caravel_pod::resources::{self, ResourceList};
use caravel_registry::policy::usage::{self, ScopeFacts};
use caravel_store::{Entry, View};
use imbl::OrdMap;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ScopedResourceSelectorRequirement as Scope};

use crate::query::mentions;

const NANO: i128 = 1_000_000_000;
/// The signs with which usage enters the totals.
const ADD: i128 = 1;
const SUBTRACT: i128 = -1;

/// The usage of all objects of kind `K`, keyed by namespace, `ScopeFacts` and resource name.
/// `ScopeFacts` are the properties of an object that a quota's scopes select on, such as a pod's
/// priority class.
///
/// Terminating pods count in full, because a view cannot depend on the time. Code that reads the
/// totals calls [`Totals::release`] for each pod whose grace period has expired.
#[derive(Clone)]
pub struct Totals<K>(OrdMap<(String, ScopeFacts, String), Sum>, PhantomData<K>);

/// An exact sum of quantities. `Quantity` itself saturates on overflow, after which a summand could
/// not be subtracted correctly.
#[derive(Clone, Copy, Default)]
struct Sum {
    nanos: i128,
    summands: i128,
    /// The number of summands with a binary suffix, such as `1Gi`. If there are any, the sum is
    /// formatted with a binary suffix too.
    binary_summands: i128,
}

impl Sum {
    fn quantity(self) -> Quantity {
        let whole = i64::try_from(self.nanos / NANO).unwrap_or(i64::MAX);
        let fraction = self.nanos % NANO;
        if self.binary_summands > 0 && fraction == 0 {
            return Quantity::from_bytes(whole);
        }
        let fraction = Quantity::parse(&format!("{fraction}n")).unwrap_or(Quantity::ZERO);
        Quantity::from_value(whole).add(&fraction)
    }
}

impl<K> Default for Totals<K> {
    fn default() -> Self {
        Totals(OrdMap::new(), PhantomData)
    }
}

impl<K: Kind> Totals<K> {
    /// The namespace's usage that a quota with these scopes covers.
    pub fn of(&self, namespace: &str, scopes: &[Scope]) -> ResourceList {
        // `ScopeFacts::Other` sorts first, so this is the namespace's lowest key.
        let first = (namespace.to_owned(), ScopeFacts::Other, String::new());
        let sums = self.0.range(first..);
        let mut used = ResourceList::new();
        for ((_, facts, name), sum) in sums.take_while(|((at, ..), _)| at == namespace) {
            if facts.covered_by(scopes) {
                resources::add(
                    &mut used,
                    &ResourceList::from([(name.clone(), sum.quantity())]),
                );
            }
        }
        used
    }

    /// Adds an object's usage to the totals, or subtracts it if `sign` is `SUBTRACT`.
    fn charge(&mut self, entry: &Arc<Entry>, sign: i128) {
        let (facts, used) = match entry.decode::<K>() {
            Ok(object) => (ScopeFacts::of(&*object), full_usage(&*object)),
            Err(_) => (ScopeFacts::Other, usage::of_count(K::resource_type(), 1)),
        };
        self.add_usage(&entry.meta.namespace, &facts, used, sign);
    }

    fn add_usage(&mut self, namespace: &str, facts: &ScopeFacts, used: ResourceList, sign: i128) {
        for (name, amount) in used {
            let key = (namespace.to_owned(), facts.clone(), name);
            let mut sum = self.0.get(&key).copied().unwrap_or_default();
            sum.nanos += sign * amount.nanos();
            sum.summands += sign;
            sum.binary_summands += sign * i128::from(amount.canonical().ends_with('i'));
            if sum.summands == 0 {
                self.0.remove(&key);
            } else {
                self.0.insert(key, sum);
            }
        }
    }
}

/// Returns an object's usage as of the earliest possible time, so that a terminating pod counts in
/// full.
fn full_usage<K: Kind>(object: &K) -> ResourceList {
    usage::of_object(K::resource_type(), object, Timestamp::MIN)
}

/// Whether two revisions of a pod certainly have the same usage, judged without decoding them. A
/// pod that still has generation 1 was never resized.
pub fn is_same_usage(old: &Entry, new: &Entry) -> bool {
    let is_plain = |pod: &Entry| {
        pod.meta.generation == 1
            && !pod.meta.is_terminating()
            && !mentions::terminal_phase(pod)
            && !mentions::resource_claim(pod)
    };
    old.meta.uid == new.meta.uid && is_plain(old) && is_plain(new)
}

impl<K: Kind> View for Totals<K> {
    type Kind = K;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.charge(entry, ADD);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.charge(entry, SUBTRACT);
    }

    fn replace(&mut self, old: &Arc<Entry>, new: &Arc<Entry>) {
        if K::resource_type() != Pod::resource_type() || !is_same_usage(old, new) {
            self.remove(old);
            self.add(new);
        }
    }
}

impl Totals<Pod> {
    /// Stops counting the resources of a pod whose grace period has expired. The pod still counts
    /// towards the number of pod objects.
    pub fn release(&mut self, entry: &Arc<Entry>) {
        let Ok(pod) = entry.decode::<Pod>() else {
            return;
        };
        self.remove(entry);
        let count = usage::of_count(Pod::resource_type(), 1);
        self.add_usage(&entry.meta.namespace, &ScopeFacts::of(&*pod), count, ADD);
    }
}
