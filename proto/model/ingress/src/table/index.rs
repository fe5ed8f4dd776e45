//! An index of the items of all Ingresses. Adding an Ingress touches only its own entries.
//!
//! - An *item* is one part of an Ingress on one host, such as a path or a certificate.
//! - A *slot* is something that items compete for, such as a host or one path on it. Some slots are
//!   only lists, with one entry for each Ingress that has some property.
//! - A *claimant* is an item in a slot. Its *rank* says when it was added, usually as a revision.
//! - A *hostless* rule names no host, and a *guard* is an annotation that restricts access.
//!
//! Entries are sorted by slot and then by rank, so the earliest claimant is the first. Here the
//! Ingress shop/web has named a.test at revision 5, before blog/web:
//!
//! ```text
//! Host("a.test")                     r5 shop/web, r9 blog/web
//! Exact(("shop", "a.test"), "/cart") shop/web
//! ```

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, Hash, RandomState};

use std::sync::{Arc, LazyLock};

use imbl::OrdSet;

use super::Table;
use super::route::Route;
use crate::rules::{ANY, Item, Kind, MAX_PATH, Rules, wildcard_of};
use crate::tenancy::claims::{Claim, Rank};

/// What entries compete for. Only its hash is stored, which has a secret key so that no tenant can
/// cause a collision.
#[derive(Clone, Copy, Hash)]
pub(super) enum Slot<'a> {
    /// A host that is not a wildcard. [`Slot::host`] chooses between this variant and the next.
    Host(&'a str),
    /// A wildcard host, by its parent domain.
    Wildcard(&'a str),
    /// Lists the Ingresses that name this wildcard or a host that it matches.
    Domain(&'a str),
    /// Lists the Ingresses with hostless paths.
    Hostless,
    /// Lists the Ingresses with hostless paths that have this first segment.
    Segment(&'a str),
    /// Lists the Ingresses with paths or a default backend.
    Routed(Scope<'a>),
    /// Lists the Ingresses with regular expressions.
    Patterns(Scope<'a>),
    /// Lists the Ingresses that make ingress-nginx treat every path as a regular expression.
    RegexHost(Scope<'a>),
    /// Lists the Ingresses with guarded paths.
    Guarded(Scope<'a>),
    /// Lists the Ingresses with a guard for the whole host that the proxy cannot enforce.
    Closed(Scope<'a>),
    /// Lists the Ingresses with a `server-snippet`. The rank is the snippet's hash, so
    /// [`Index::contenders`] yields equal snippets only once.
    Snippets(Scope<'a>),
    /// Lists a namespace's Ingresses that [have guards](Rules::has_guards).
    Guards(&'a str),
    /// Lists a namespace's Ingresses with guarded rules that are not served.
    HasLeftOut(&'a str),
    /// Those guarded rules on one host.
    LeftOut(Scope<'a>),
    Alias(Scope<'a>),
    /// A catch-all item. The flag says whether the Ingress has paths on that host.
    Unmatched(Scope<'a>, bool),
    /// A regular expression in a rule with a host. A hostless expression competes in the slot of a
    /// prefix instead, which consists of the literal segments that it begins with.
    Pattern(Scope<'a>, Claim<'a>),
    Canary(Scope<'a>, Claim<'a>),
    Exact(Scope<'a>, &'a str),
    /// The seed of the hash chain in [`Scope::prefixes`].
    Prefixes(Scope<'a>),
    Default(Scope<'a>),
    Certificate(Scope<'a>),
    /// Lists a namespace's Ingresses that let other namespaces use the host or path in the slot
    /// with this key.
    Sharing(&'a str, Key),
}

/// A namespace and a host. The hostless rules of all namespaces form a single scope.
#[derive(Clone, Copy, Hash)]
pub(super) struct Scope<'a>(&'a str, &'a str);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

impl Key {
    fn of(value: impl Hash) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one(value))
    }
}

impl From<Slot<'_>> for Key {
    fn from(slot: Slot<'_>) -> Self {
        Self::of(slot)
    }
}

impl<'a> Slot<'a> {
    pub fn host(name: &'a str) -> Self {
        name.strip_prefix("*.")
            .map_or(Self::Host(name), Self::Wildcard)
    }

    /// All slots that can hold a rule with this path, whether it is literal or a regular
    /// expression.
    pub fn rivals(scope: Scope<'a>, rule: Claim<'a>) -> Vec<Key> {
        let (literal, text) = match rule {
            Claim::ExactPath(text) => (Slot::Exact(scope, text).into(), text),
            Claim::PathPrefix(text) => (scope.prefix(text), text),
            _ => return vec![Slot::Default(scope).into()],
        };
        let hostless = scope.prefixes(text).filter(|_| scope.1 == ANY);
        let patterns = hostless.chain([Slot::Pattern(scope, rule).into()]);
        patterns.chain([literal]).collect()
    }
}

impl<'a> Scope<'a> {
    pub const HOSTLESS: Self = Self("", ANY);

    pub fn new(namespace: &'a str, host: &'a str) -> Self {
        Self(if host == ANY { "" } else { namespace }, host)
    }

    /// Like `new`, but it keeps the namespace for hostless rules too.
    pub fn own(namespace: &'a str, host: &'a str) -> Self {
        Self(namespace, host)
    }

    /// The slots of the prefixes that match `path`, the shortest first.
    pub fn prefixes(self, path: &str) -> impl Iterator<Item = Key> {
        let start = (Key::from(Slot::Prefixes(self)), 0);
        // Stop where no rule can match any more. A rule's path has at most `MAX_PATH` bytes, and so
        // half as many segments. Percent-encoding makes it at most three times as long.
        path.split('/')
            .take(MAX_PATH / 2 + 1)
            .scan(start, |(key, length), segment| {
                *length += segment.len() + 1;
                (*length <= 3 * MAX_PATH + 1).then(|| {
                    *key = Key::of((*key, segment));
                    *key
                })
            })
    }

    pub fn prefix(self, path: &str) -> Key {
        let last = self.prefixes(path).last();
        last.unwrap_or_else(|| Slot::Prefixes(self).into())
    }
}

impl Item {
    pub(super) fn slot(&self, namespace: &str) -> Key {
        let scope = Scope::new(namespace, &self.host);
        let rule = || self.kind.rule().unwrap_or(Claim::DefaultBackend);
        match &self.kind {
            Kind::Host => Slot::host(&self.host).into(),
            Kind::Exact(path, _) => Slot::Exact(scope, path).into(),
            Kind::Prefix(path, _) => scope.prefix(path),
            Kind::Pattern(pattern, _) if *self.host == *ANY => scope.prefix(pattern.segments()),
            Kind::Pattern(..) => Slot::Pattern(scope, rule()).into(),
            Kind::Canary(_) => Slot::Canary(Scope::own(namespace, &self.host), rule()).into(),
            Kind::Default(_) => Slot::Default(scope).into(),
            Kind::Certificate(_) => Slot::Certificate(scope).into(),
            Kind::Alias(_) => Slot::Alias(scope).into(),
            Kind::Unmatched { has_paths } => Slot::Unmatched(scope, *has_paths).into(),
            Kind::LeftOut(_) => Slot::LeftOut(Scope::own(namespace, &self.host)).into(),
        }
    }

    pub(crate) fn path(&self) -> Option<&str> {
        match &self.kind {
            Kind::Exact(path, _) | Kind::Prefix(path, _) => Some(path),
            Kind::Pattern(pattern, _) => Some(pattern.segments()),
            _ => None,
        }
    }

    /// The list slots in which this item represents its whole Ingress.
    fn groups(&self, namespace: &str) -> Vec<Key> {
        let own = Scope::own(namespace, &self.host);
        let mut groups = match (&self.kind, self.path()) {
            (Kind::Host, _) => {
                Vec::from_iter(wildcard_of(&self.host).map(|name| Slot::Domain(&name).into()))
            }
            (Kind::Certificate(_) | Kind::Canary(_) | Kind::Alias(_), _) => Vec::new(),
            (Kind::LeftOut(_), _) => vec![Slot::HasLeftOut(namespace).into()],
            (_, Some(path)) if *self.host == *ANY => {
                vec![
                    Slot::Hostless.into(),
                    segment_of(path).into(),
                    Slot::Routed(own).into(),
                ]
            }
            _ => vec![Slot::Routed(own).into()],
        };
        if matches!(self.kind, Kind::Pattern(..)) {
            groups.push(Slot::Patterns(own).into());
        }
        groups
    }
}

pub(super) fn segment_of(path: &str) -> Slot<'_> {
    Slot::Segment(path.split('/').nth(1).unwrap_or_default())
}

#[derive(Clone)]
struct Entry {
    key: Key,
    rank: Rank,
    /// The entry's Ingress. It is `None` in a search key, which then sorts before all Ingresses.
    rules: Option<Arc<Rules>>,
    item: u32,
    /// Set only in a search key, which then sorts after all Ingresses of the same rank and
    /// namespace.
    is_end: bool,
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        fn within_rank(entry: &Entry) -> impl Ord {
            let rules = entry.rules.as_deref()?;
            let (namespace, name) = (&rules.name.namespace, &rules.name.name);
            Some((namespace, entry.is_end, rules.created, name, entry.item))
        }
        let order = (self.key, self.rank).cmp(&(other.key, other.rank));
        order.then_with(|| within_rank(self).cmp(&within_rank(other)))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}

/// An item of an Ingress, as it competes in one slot.
#[derive(Clone, Copy)]
pub(super) struct Claimant<'a> {
    pub key: Key,
    pub rank: Rank,
    pub rules: &'a Rules,
    pub item: &'a Item,
}

impl<'a> Claimant<'a> {
    pub fn namespace(&self) -> &'a str {
        &self.rules.name.namespace
    }

    pub fn route(&self, table: &'a Table) -> Option<Route<'a>> {
        Route::new(table, self.rules, self.item)
    }
}

#[derive(Clone, Default)]
pub(super) struct Index(OrdSet<Entry>);

impl Index {
    pub fn insert(&mut self, rules: &Arc<Rules>) {
        self.0.extend(entries(rules));
    }

    pub fn remove(&mut self, rules: &Arc<Rules>) {
        for entry in entries(rules) {
            self.0.remove(&entry);
        }
    }

    pub fn first(&self, slot: impl Into<Key>) -> Option<Claimant<'_>> {
        self.start(slot.into())?.claimant()
    }

    pub fn is_last(&self, claimant: Claimant<'_>) -> bool {
        let next_slot = Entry::before(Key(claimant.key.0.wrapping_add(1)));
        let last = self.0.get_prev(&next_slot).and_then(Entry::claimant);
        last.is_some_and(|last| std::ptr::eq(last.item, claimant.item))
    }

    /// All claimants of a slot, the lowest rank first.
    pub fn all(&self, slot: impl Into<Key>) -> impl Iterator<Item = Claimant<'_>> {
        self.walk(slot.into(), false)
    }

    /// As [`Index::all`], but only the first claimant for each rank and namespace.
    pub fn contenders(&self, slot: impl Into<Key>) -> impl Iterator<Item = Claimant<'_>> {
        self.walk(slot.into(), true)
    }

    /// Iterates over a slot. With `is_end`, each step skips the rest of the same rank and
    /// namespace.
    fn walk(&self, key: Key, is_end: bool) -> impl Iterator<Item = Claimant<'_>> {
        let next = move |last: &Entry| {
            let mut after = Entry::clone(last);
            (after.item, after.is_end) = (after.item + 1, is_end);
            self.0.get_next(&after).filter(|next| next.key == key)
        };
        // Advance only on demand. Most callers stop at the first entry, and each further step
        // clones an `Arc`, whose reference count all cores contend for.
        let mut last = None;
        std::iter::from_fn(move || {
            let entry = last.map_or_else(|| self.start(key), next)?;
            last = Some(entry);
            Some(entry)
        })
        .filter_map(Entry::claimant)
    }

    fn start(&self, key: Key) -> Option<&Entry> {
        let start = Entry::before(key);
        self.0.get_next(&start).filter(|first| first.key == key)
    }
}

impl Entry {
    fn before(key: Key) -> Self {
        Self {
            key,
            rank: Rank::Created(i64::MIN),
            rules: None,
            item: 0,
            is_end: false,
        }
    }

    fn claimant(&self) -> Option<Claimant<'_>> {
        let rules = self.rules.as_deref()?;
        Some(Claimant {
            key: self.key,
            rank: self.rank,
            rules,
            item: rules.items.get(self.item as usize)?,
        })
    }
}

fn entries(rules: &Arc<Rules>) -> impl Iterator<Item = Entry> {
    let namespace = &rules.name.namespace;
    let (mut own, mut groups) = (Vec::new(), HashMap::new());
    // ingress-nginx ignores a canary's annotations for the host.
    let closes_hosts = rules.options.closes_hosts && rules.options.canary().is_none();
    let snippet = rules
        .options
        .host_snippet()
        .map(|snippet| Rank::Revision(Key::of(&snippet.text).0));
    // An alias, a further host from `server-alias`, gets the snippet and the host's guards from its
    // target host. They are not indexed under the alias's name. If that name has rules of its own,
    // the alias is ignored, and those rules must not be affected.
    let aliases = rules
        .items
        .iter()
        .filter(|item| matches!(item.kind, Kind::Alias(_)));
    let aliases: HashSet<&str> = aliases.map(|item| &*item.host).collect();
    for (number, item) in (0..).zip(&rules.items) {
        let (key, position) = (item.slot(namespace), (item.rank, number));
        own.push((key, position));
        if !rules.shared_with.is_empty() && (item.kind == Kind::Host || *item.host == *ANY) {
            own.push((Slot::Sharing(namespace, key).into(), position));
        }
        let is_alias = aliases.contains(&*item.host);
        if let Some(rank) = snippet.filter(|_| !is_alias) {
            groups.insert(
                Slot::Snippets(Scope::own(namespace, &item.host)).into(),
                (rank, 0),
            );
        }
        let closed = (closes_hosts && !is_alias)
            .then(|| Slot::Closed(Scope::own(namespace, &item.host)).into());
        for group in item.groups(namespace).into_iter().chain(closed) {
            let lowest = groups.entry(group).or_insert(position);
            *lowest = position.min(*lowest);
        }
    }
    let scope = |host| Scope::own(namespace, host);
    let guarded =
        (rules.guarded.iter()).map(|path| Slot::Guarded(scope(&rules.items[path.item].host)));
    let regex_hosts = (rules.regex_hosts.iter()).map(|host| Slot::RegexHost(scope(host)));
    groups.extend(
        guarded
            .chain(regex_hosts)
            .chain(
                (rules.has_guards() && !rules.items.is_empty()).then_some(Slot::Guards(namespace)),
            )
            .map(|slot| (slot.into(), (rules.created, 0))),
    );
    let all = own.into_iter().chain(groups);
    all.map(|(key, (rank, item))| Entry {
        key,
        rank,
        rules: Some(rules.clone()),
        item,
        is_end: false,
    })
}
