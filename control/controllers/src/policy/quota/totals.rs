//! Running totals of what each namespace's objects use, so that a quota's reconcile reads no pod.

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

/// The usage of all objects of kind `K`: by namespace, by what a quota's scopes can tell apart, and by resource name.
///
/// Terminating pods count in full, since a view knows no clock.
#[derive(Clone)]
pub struct Totals<K>(OrdMap<(String, ScopeFacts, String), Sum>, PhantomData<K>);

/// Exact, unlike a sum of quantities, which saturates and so cannot be undone.
#[derive(Clone, Copy, Default)]
struct Sum {
    nanos: i128,
    terms: i128,
    /// Terms written in powers of two, as `1Gi`.
    binary_terms: i128,
}

impl Sum {
    fn quantity(self) -> Quantity {
        let whole = i64::try_from(self.nanos / NANO).unwrap_or(i64::MAX);
        let fraction = self.nanos % NANO;
        if self.binary_terms > 0 && fraction == 0 {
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
    /// What a quota with these scopes covers.
    pub fn of(&self, namespace: &str, scopes: &[Scope]) -> ResourceList {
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

    fn charge(&mut self, entry: &Arc<Entry>, sign: i128) {
        let (facts, used) = match entry.decode::<K>() {
            Ok(object) => (ScopeFacts::of(&*object), in_full(&*object)),
            Err(_) => (ScopeFacts::Other, usage::of_count(K::resource_type(), 1)),
        };
        self.book(&entry.meta.namespace, &facts, used, sign);
    }

    fn book(&mut self, namespace: &str, facts: &ScopeFacts, used: ResourceList, sign: i128) {
        for (name, amount) in used {
            let key = (namespace.to_owned(), facts.clone(), name);
            let mut sum = self.0.get(&key).copied().unwrap_or_default();
            sum.nanos += sign * amount.nanos();
            sum.terms += sign;
            sum.binary_terms += sign * i128::from(amount.canonical().ends_with('i'));
            if sum.terms == 0 {
                self.0.remove(&key);
            } else {
                self.0.insert(key, sum);
            }
        }
    }
}

/// What an object uses before any grace period has expired.
fn in_full<K: Kind>(object: &K) -> ResourceList {
    usage::of_object(K::resource_type(), object, Timestamp::MIN)
}

/// Whether two revisions of a pod surely use the same. In its first generation, its spec has not changed and it is not being resized.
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
        self.charge(entry, 1);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.charge(entry, -1);
    }

    fn replace(&mut self, old: &Arc<Entry>, new: &Arc<Entry>) {
        if K::resource_type() != Pod::resource_type() || !is_same_usage(old, new) {
            self.remove(old);
            self.add(new);
        }
    }
}

impl Totals<Pod> {
    /// Stops counting a pod whose grace period has expired, as anything but an object.
    pub fn release(&mut self, entry: &Arc<Entry>) {
        let Ok(pod) = entry.decode::<Pod>() else {
            return;
        };
        self.remove(entry);
        let count = usage::of_count(Pod::resource_type(), 1);
        self.book(&entry.meta.namespace, &ScopeFacts::of(&*pod), count, 1);
    }
}
