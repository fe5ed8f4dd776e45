//! A sorted index that finds the Ingresses which claim a host, a path or a certificate. Adding an
//! Ingress touches only that Ingress's entries.
//!
//! An Ingress is compiled into [`Rules`], a list of [`Item`]s such as one path on one host. The
//! index files each item under a [`Slot`], the host or path that the item competes for. Within a
//! slot, the earliest item comes first (it has the lowest [`Rank`]):
//!
//! ```text
//! slot                                 entries
//! Host("a.test")                       shop/web (revision 5), blog/web (revision 9)
//! Exact(("shop", "a.test"), "/cart")   shop/web (revision 5)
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

/// A heading under which the index files entries. Some slots are things that items compete for,
/// such as a host or a path. The others are *lists*, which only find the Ingresses that have some
/// property.
///
/// A *hostless* rule names no host: its host is `ANY`. A *guard* is an annotation that restricts
/// access.
#[derive(Clone, Copy, Hash)]
pub(super) enum Slot<'a> {
    /// A host that is not a wildcard. [`Slot::host`] chooses between `Host` and `Wildcard`.
    Host(&'a str),
    /// A wildcard host, by its parent domain.
    Wildcard(&'a str),
    /// Lists the Ingresses that name this wildcard, such as `*.a.test`, or a host that it matches.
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
    /// Lists the Ingresses with a host-wide guard that the proxy cannot enforce.
    Closed(Scope<'a>),
    /// Lists the Ingresses with a `server-snippet`. These entries are ranked by the snippet's hash,
    /// not by age, so that equal snippets are adjacent and duplicates can be skipped.
    Snippets(Scope<'a>),
    /// Lists a namespace's Ingresses that [have guards](Rules::has_guards).
    Guards(&'a str),
    /// Lists a namespace's Ingresses with guarded rules that are not served.
    HasLeftOut(&'a str),
    /// The guarded rules on one host that are *left out*, which means not served.
    LeftOut(Scope<'a>),
    /// An additional host name from the annotation `server-alias`.
    Alias(Scope<'a>),
    /// The requests that no other rule of the host matches. The flag says whether the Ingress has
    /// paths on that host.
    Unmatched(Scope<'a>, bool),
    /// A regular expression in a rule with a host. The [`Claim`] is the rule's path and path type.
    Pattern(Scope<'a>, Claim<'a>),
    /// A path of a canary Ingress, which takes a part of another Ingress's traffic.
    Canary(Scope<'a>, Claim<'a>),
    /// A path of the type `Exact`.
    Exact(Scope<'a>, &'a str),
    /// The seed from which [`Scope::prefixes`] computes the key of each path of the type `Prefix`.
    Prefixes(Scope<'a>),
    /// The default backend.
    Default(Scope<'a>),
    Certificate(Scope<'a>),
    /// Lists a namespace's Ingresses that share a host or a path with other namespaces. The key is
    /// the slot of that host or path.
    Sharing(&'a str, Key),
}

/// A namespace and a host, within which items compete. [`Scope::new`] leaves the namespace empty
/// for hostless rules, so that those of all namespaces compete with each other.
#[derive(Clone, Copy, Hash)]
pub(super) struct Scope<'a>(&'a str, &'a str);

/// The hash of a [`Slot`], which the index stores instead of the slot. The hasher is seeded
/// randomly, so that no tenant can cause a collision.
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

    /// Returns all slots that can hold a rule with the same path as `rule`, either as a literal
    /// path or as a regular expression.
    pub fn rivals(scope: Scope<'a>, rule: Claim<'a>) -> Vec<Key> {
        let (literal, text) = match rule {
            Claim::ExactPath(text) => (Slot::Exact(scope, text).into(), text),
            Claim::PathPrefix(text) => (scope.prefix(text), text),
            _ => return vec![Slot::Default(scope).into()],
        };
        // A hostless expression is filed under its literal prefix, such as `/a` for `/a/v[0-9]`.
        let Scope(_, host) = scope;
        let hostless = scope.prefixes(text).filter(|_| host == ANY);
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
    pub fn in_namespace(namespace: &'a str, host: &'a str) -> Self {
        Self(namespace, host)
    }

    /// Returns the keys of the prefixes that match `path`, the shortest first. Each key is the hash
    /// of the previous key and one more segment. `/a/b` yields the keys of `/`, `/a` and `/a/b`.
    pub fn prefixes(self, path: &str) -> impl Iterator<Item = Key> {
        let start = (Key::from(Slot::Prefixes(self)), 0);
        // Stop where no rule can match any more. A rule's path has at most `MAX_PATH` bytes, and so
        // at most half as many segments. Percent-encoding can triple its length.
        path.split('/')
            .take(MAX_PATH / 2 + 1)
            .scan(start, |(key, length), segment| {
                *length += segment.len() + 1;
                if *length > 3 * MAX_PATH + 1 {
                    return None;
                }
                *key = Key::of((*key, segment));
                Some(*key)
            })
    }

    /// The key of the prefix rule for exactly `path`.
    pub fn prefix(self, path: &str) -> Key {
        let last = self.prefixes(path).last();
        last.unwrap_or_else(|| Slot::Prefixes(self).into())
    }
}

impl Item {
    /// The slot for which this item competes.
    pub(super) fn slot(&self, namespace: &str) -> Key {
        let scope = Scope::new(namespace, &self.host);
        let rule = || self.kind.rule().unwrap_or(Claim::DefaultBackend);
        match &self.kind {
            Kind::Host => Slot::host(&self.host).into(),
            Kind::Exact(path, _) => Slot::Exact(scope, path).into(),
            Kind::Prefix(path, _) => scope.prefix(path),
            Kind::Pattern(pattern, _) if *self.host == *ANY => scope.prefix(pattern.segments()),
            Kind::Pattern(..) => Slot::Pattern(scope, rule()).into(),
            Kind::Canary(_) => {
                Slot::Canary(Scope::in_namespace(namespace, &self.host), rule()).into()
            }
            Kind::Default(_) => Slot::Default(scope).into(),
            Kind::Certificate(_) => Slot::Certificate(scope).into(),
            Kind::Alias(_) => Slot::Alias(scope).into(),
            Kind::Unmatched { has_paths } => Slot::Unmatched(scope, *has_paths).into(),
            Kind::LeftOut(_) => Slot::LeftOut(Scope::in_namespace(namespace, &self.host)).into(),
        }
    }

    pub(crate) fn path(&self) -> Option<&str> {
        match &self.kind {
            Kind::Exact(path, _) | Kind::Prefix(path, _) => Some(path),
            Kind::Pattern(pattern, _) => Some(pattern.segments()),
            _ => None,
        }
    }

    /// Returns the keys of the lists that this item puts its Ingress on, such as `Slot::Hostless`.
    fn lists(&self, namespace: &str) -> Vec<Key> {
        let scope = Scope::in_namespace(namespace, &self.host);
        let mut lists = match (&self.kind, self.path()) {
            (Kind::Host, _) => {
                Vec::from_iter(wildcard_of(&self.host).map(|name| Slot::Domain(&name).into()))
            }
            // These items do not count as routes of the host.
            (Kind::Certificate(_) | Kind::Canary(_) | Kind::Alias(_), _) => Vec::new(),
            (Kind::LeftOut(_), _) => vec![Slot::HasLeftOut(namespace).into()],
            (_, Some(path)) if *self.host == *ANY => {
                vec![
                    Slot::Hostless.into(),
                    segment_of(path).into(),
                    Slot::Routed(scope).into(),
                ]
            }
            _ => vec![Slot::Routed(scope).into()],
        };
        if matches!(self.kind, Kind::Pattern(..)) {
            lists.push(Slot::Patterns(scope).into());
        }
        lists
    }
}

pub(super) fn segment_of(path: &str) -> Slot<'_> {
    Slot::Segment(path.split('/').nth(1).unwrap_or_default())
}

/// One item of an Ingress in one slot. The order is by slot, rank, namespace, the Ingress's age and
/// name, and item. A *search key* is an entry that is never stored, and only marks a position.
#[derive(Clone)]
struct Entry {
    key: Key,
    rank: Rank,
    /// The entry's Ingress. It is `None` in a search key, which then sorts before all Ingresses.
    rules: Option<Arc<Rules>>,
    /// An index into `rules.items`.
    item: u32,
    /// Set only in a search key, which then sorts after all Ingresses of the same rank and
    /// namespace.
    sorts_last: bool,
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        fn within_rank(entry: &Entry) -> impl Ord {
            let rules = entry.rules.as_deref()?;
            let (namespace, name) = (&rules.name.namespace, &rules.name.name);
            Some((namespace, entry.sorts_last, rules.created, name, entry.item))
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

    /// Whether `claimant` is the last of its slot.
    pub fn is_last(&self, claimant: Claimant<'_>) -> bool {
        // The slot's last entry is the one just before the next higher key.
        let next_slot = Entry::before(Key(claimant.key.0.wrapping_add(1)));
        let last = self.0.get_prev(&next_slot).and_then(Entry::claimant);
        last.is_some_and(|last| std::ptr::eq(last.item, claimant.item))
    }

    /// All claimants of a slot, the lowest rank first.
    pub fn all(&self, slot: impl Into<Key>) -> impl Iterator<Item = Claimant<'_>> {
        self.walk(slot.into(), false)
    }

    /// As [`Index::all`], but only the first claimant for each rank and namespace.
    pub fn distinct_claimants(&self, slot: impl Into<Key>) -> impl Iterator<Item = Claimant<'_>> {
        self.walk(slot.into(), true)
    }

    /// Iterates over a slot. If `skips_duplicates` is set, each step skips the remaining entries
    /// that have the same rank and namespace.
    fn walk(&self, key: Key, skips_duplicates: bool) -> impl Iterator<Item = Claimant<'_>> {
        let next = move |last: &Entry| {
            // Build a search key just after `last`, or after all of its duplicates.
            let mut after = Entry::clone(last);
            after.item += 1;
            after.sorts_last = skips_duplicates;
            self.0.get_next(&after).filter(|next| next.key == key)
        };
        // Advance only on demand. Most callers stop at the first entry, and each further step
        // clones an `Arc`, whose reference count all cores contend for.
        let mut last = None;
        std::iter::from_fn(move || {
            let entry = match last {
                None => self.start(key)?,
                Some(previous) => next(previous)?,
            };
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
    /// The search key that sorts before all entries of a slot.
    fn before(key: Key) -> Self {
        Self {
            key,
            rank: Rank::Created(i64::MIN),
            rules: None,
            item: 0,
            sorts_last: false,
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

/// Returns an Ingress's entries: those of its items, and one for each list that it is on.
fn entries(rules: &Arc<Rules>) -> impl Iterator<Item = Entry> {
    let namespace = &rules.name.namespace;
    // An entry that stands for the whole Ingress points at its first item.
    const FIRST_ITEM: u32 = 0;
    // Both collections pair a slot's key with a rank and an index into the items. `lists` is a map,
    // so that the Ingress is on each list only once.
    let mut item_entries = Vec::new();
    let mut lists: HashMap<Key, (Rank, u32)> = HashMap::new();
    // `closes_hosts` means that the Ingress has a host-wide guard that the proxy cannot enforce. As
    // in ingress-nginx, the host-wide annotations of a canary are ignored.
    let closes_hosts = rules.options.closes_hosts && rules.options.canary().is_none();
    // The snippet's hash serves as its rank: see `Slot::Snippets`.
    let snippet_rank = rules
        .options
        .server_snippet()
        .map(|snippet| Rank::Revision(Key::of(&snippet.text).0));
    // Do not index the snippet or the host-wide guards under an alias's name, where they would also
    // affect any rules that the name has of its own. An alias inherits them from its target host.
    let aliases = rules
        .items
        .iter()
        .filter(|item| matches!(item.kind, Kind::Alias(_)));
    let aliases: HashSet<&str> = aliases.map(|item| &*item.host).collect();
    for (number, item) in (0..).zip(&rules.items) {
        let (key, rank_and_item) = (item.slot(namespace), (item.rank, number));
        item_entries.push((key, rank_and_item));
        // Only a host or a hostless item can be shared with other namespaces.
        if !rules.shared_with.is_empty() && (item.kind == Kind::Host || *item.host == *ANY) {
            item_entries.push((Slot::Sharing(namespace, key).into(), rank_and_item));
        }
        let is_alias = aliases.contains(&*item.host);
        if !is_alias && let Some(rank) = snippet_rank {
            lists.insert(
                Slot::Snippets(Scope::in_namespace(namespace, &item.host)).into(),
                (rank, FIRST_ITEM),
            );
        }
        let mut item_lists = item.lists(namespace);
        if closes_hosts && !is_alias {
            item_lists.push(Slot::Closed(Scope::in_namespace(namespace, &item.host)).into());
        }
        // If several items put the Ingress on one list, the earliest of them represents it.
        for list in item_lists {
            let lowest = lists.entry(list).or_insert(rank_and_item);
            *lowest = rank_and_item.min(*lowest);
        }
    }
    // On the remaining lists, the Ingress ranks by its creation time.
    let scope = |host| Scope::in_namespace(namespace, host);
    let by_age = (rules.created, FIRST_ITEM);
    for path in &rules.guarded {
        let host = &rules.items[path.item].host;
        lists.insert(Slot::Guarded(scope(host)).into(), by_age);
    }
    for host in &rules.regex_hosts {
        lists.insert(Slot::RegexHost(scope(host)).into(), by_age);
    }
    if rules.has_guards() && !rules.items.is_empty() {
        lists.insert(Slot::Guards(namespace).into(), by_age);
    }
    let all = item_entries.into_iter().chain(lists);
    all.map(|(key, (rank, item))| Entry {
        key,
        rank,
        rules: Some(rules.clone()),
        item,
        sorts_last: false,
    })
}
