//! A sorted index that finds the Ingresses which claim a host, a path or a certificate. Adding an
//! Ingress touches only that Ingress's entries.
//!
//! An Ingress is compiled into [`Rules`], a list of [`Item`]s such as one path on one host. The
//! index files each item under a [`Slot`], the host or path that the item competes for. There the
//! item is a [`Claimant`]. Slots named `With...` are *lists* instead. Nothing competes for them:
//! they only find the Ingresses that have some property.
//!
//! ```text
//! slot                                 claimants
//! Host("a.test")                       shop/web (revision 5), blog/web (revision 9)
//! Exact(("shop", "a.test"), "/cart")   shop/web (created in January)
//! WithRoutes(("shop", "a.test"))       shop/web (created in January)
//! ```
//!
//! Claimants are sorted by [`Rank`], the earliest first. A rank is either the creation time of the
//! Ingress, or the datastore revision that added the item. Creation times sort before revisions.
//!
//! - A *hostless* rule names no host: its host is `ANY`.
//! - A *guard* is an annotation that restricts access.
//! - A *left-out* rule is a guarded one that is not served, because it is invalid or exceeds the
//!   namespace's memory budget.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, Hash, RandomState};

use std::sync::{Arc, LazyLock};

use imbl::OrdSet;

use super::Table;
use super::route::Route;
use crate::rules::{ANY, Item, Kind, MAX_PATH, Rules, wildcard_of};
use crate::tenancy::claims::{Claim, Rank};

/// A heading under which the index files claimants.
#[derive(Clone, Copy, Hash)]
pub(super) enum Slot<'a> {
    /// A host that is not a wildcard. [`Slot::host`] chooses between `Host` and `Wildcard`.
    Host(&'a str),
    /// A wildcard host, by its parent domain.
    Wildcard(&'a str),
    /// Lists the Ingresses that name this wildcard, such as `*.a.test`, or a host that it matches.
    WithHostInDomain(&'a str),
    /// Lists the Ingresses with hostless paths.
    WithHostlessPaths,
    /// Lists the Ingresses with hostless paths that have this first segment.
    WithFirstSegment(&'a str),
    /// Lists the Ingresses with paths or a default backend.
    WithRoutes(Scope<'a>),
    /// Lists the Ingresses with regular expressions.
    WithPatterns(Scope<'a>),
    /// Lists the Ingresses that make ingress-nginx treat every path as a regular expression.
    WithRegexHost(Scope<'a>),
    /// Lists the Ingresses that have the host under `tls`.
    WithTls(Scope<'a>),
    /// Lists the Ingresses with guarded paths.
    WithGuardedPaths(Scope<'a>),
    /// Lists the Ingresses with a host-wide guard that the proxy cannot enforce.
    WithClosedHost(Scope<'a>),
    /// Lists the Ingresses with a `server-snippet`. Here alone, the rank is not a time but the
    /// snippet's hash, so that equal snippets are adjacent and duplicates can be skipped.
    WithServerSnippet(Scope<'a>),
    /// Lists a namespace's Ingresses that [have guards](Rules::has_guards), on any host.
    WithAnyGuard(&'a str),
    /// Lists a namespace's Ingresses with left-out rules, on any host.
    WithLeftOutRules(&'a str),
    /// The left-out rules of one host.
    LeftOut(Scope<'a>),
    /// An additional host name from the annotation `server-alias`.
    Alias(Scope<'a>),
    /// A route without a Service, for requests that match no path. Unlike a default backend, it
    /// only redirects or runs a snippet. The flag says whether its Ingress has paths on the host.
    CatchAll(Scope<'a>, bool),
    /// A regular expression in a rule with a host. Here and in `Canary`, the [`Claim`] only holds
    /// the rule's path and path type.
    Pattern(Scope<'a>, Claim<'a>),
    /// A path of a canary Ingress, which takes a part of another Ingress's traffic.
    Canary(Scope<'a>, Claim<'a>),
    /// A path of the type `Exact`.
    Exact(Scope<'a>, &'a str),
    /// Holds no claimants. Paths of the type `Prefix` have no variant of their own:
    /// [`Scope::prefix_keys`] computes their keys by hashing their segments onto this seed.
    PrefixSeed(Scope<'a>),
    /// The default backend.
    Default(Scope<'a>),
    Certificate(Scope<'a>),
    /// Lists a namespace's Ingresses that share a host or a path with other namespaces. The key is
    /// the slot of that host or path.
    WithSharedClaim(&'a str, Key),
}

/// A namespace and a host, within which items compete.
#[derive(Clone, Copy, Hash)]
pub(super) struct Scope<'a>(&'a str, &'a str);

/// The hash of a [`Slot`], which the index stores instead of the slot. The hasher is seeded
/// randomly, so that no tenant can cause a collision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

/// An item of an Ingress in one slot. On a list, the item only represents its Ingress.
#[derive(Clone, Copy)]
pub(super) struct Claimant<'a> {
    pub key: Key,
    pub rank: Rank,
    pub ingress: &'a Rules,
    pub item: &'a Item,
}

impl<'a> Claimant<'a> {
    pub fn namespace(&self) -> &'a str {
        &self.ingress.name.namespace
    }

    pub fn route(&self, table: &'a Table) -> Option<Route<'a>> {
        Route::new(table, self.ingress, self.item)
    }
}

#[derive(Clone, Default)]
pub(super) struct Index(OrdSet<Entry>);

/// The stored form of a [`Claimant`]. The order is by slot, rank, namespace, the Ingress's age and
/// name, and item. A *probe* is an entry that is never stored, and only marks where a search
/// starts.
#[derive(Clone)]
struct Entry {
    key: Key,
    rank: Rank,
    /// The entry's Ingress. It is `None` in a probe, which then sorts before all Ingresses.
    ingress: Option<Arc<Rules>>,
    item_index: u32,
    /// Set only in a probe, which then sorts after all Ingresses of the same rank and namespace.
    sorts_last: bool,
}

impl Index {
    pub fn insert(&mut self, ingress: &Arc<Rules>) {
        self.0.extend(entries(ingress));
    }

    pub fn remove(&mut self, ingress: &Arc<Rules>) {
        for entry in entries(ingress) {
            self.0.remove(&entry);
        }
    }

    pub fn first(&self, slot: impl Into<Key>) -> Option<Claimant<'_>> {
        self.first_entry(slot.into())?.claimant()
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
            // Build a probe just after `last`, or after all of its duplicates.
            let mut probe = Entry::clone(last);
            probe.item_index += 1;
            probe.sorts_last = skips_duplicates;
            self.0.get_next(&probe).filter(|next| next.key == key)
        };
        // Advance only on demand. Most callers stop at the first entry, and each further step
        // clones an `Arc`, whose reference count all cores contend for.
        let mut last = None;
        std::iter::from_fn(move || {
            let entry = match last {
                None => self.first_entry(key)?,
                Some(previous) => next(previous)?,
            };
            last = Some(entry);
            Some(entry)
        })
        .filter_map(Entry::claimant)
    }

    fn first_entry(&self, key: Key) -> Option<&Entry> {
        let probe = Entry::before(key);
        self.0.get_next(&probe).filter(|first| first.key == key)
    }
}

/// Returns an Ingress's entries: those of its items, and one for each list that it is on.
fn entries(ingress: &Arc<Rules>) -> impl Iterator<Item = Entry> {
    let namespace = &ingress.name.namespace;
    // An entry that stands for the whole Ingress points at its first item.
    const FIRST_ITEM: u32 = 0;
    // Both collections pair a slot's key with a rank and an index into the items. `list_entries` is
    // a map, so that the Ingress is on each list only once.
    let mut item_entries = Vec::new();
    let mut list_entries: HashMap<Key, (Rank, u32)> = HashMap::new();
    // `closes_hosts` means that the Ingress has a host-wide guard that the proxy cannot enforce. As
    // in ingress-nginx, the host-wide annotations of a canary are ignored.
    let closes_hosts = ingress.options.closes_hosts && ingress.options.canary().is_none();
    // The snippet's hash serves as its rank: see `Slot::WithServerSnippet`.
    let snippet_rank = ingress
        .options
        .server_snippet()
        .map(|snippet| Rank::Revision(Key::of(&snippet.text).0));
    // Do not index the snippet or the host-wide guards under an alias's name, where they would also
    // affect any rules that the name has of its own. An alias inherits them from its target host.
    let aliases = ingress
        .items
        .iter()
        .filter(|item| matches!(item.kind, Kind::Alias(_)));
    let alias_hosts: HashSet<&str> = aliases.map(|item| &*item.host).collect();
    for (item_index, item) in (0..).zip(&ingress.items) {
        let (key, rank_and_item) = (item.slot(namespace), (item.rank, item_index));
        item_entries.push((key, rank_and_item));
        // Only a host or a hostless item can be shared with other namespaces.
        if !ingress.shared_with.is_empty() && (item.kind == Kind::Host || *item.host == *ANY) {
            item_entries.push((Slot::WithSharedClaim(namespace, key).into(), rank_and_item));
        }
        let is_alias = alias_hosts.contains(&*item.host);
        if !is_alias && let Some(rank) = snippet_rank {
            list_entries.insert(
                Slot::WithServerSnippet(Scope::in_namespace(namespace, &item.host)).into(),
                (rank, FIRST_ITEM),
            );
        }
        let mut item_lists = item.lists(namespace);
        if closes_hosts && !is_alias {
            item_lists
                .push(Slot::WithClosedHost(Scope::in_namespace(namespace, &item.host)).into());
        }
        // If several items put the Ingress on one list, the earliest of them represents it.
        for list in item_lists {
            let lowest = list_entries.entry(list).or_insert(rank_and_item);
            *lowest = rank_and_item.min(*lowest);
        }
    }
    // On the remaining lists, the Ingress ranks by its creation time.
    let scope = |host| Scope::in_namespace(namespace, host);
    let by_age = (ingress.created, FIRST_ITEM);
    for path in &ingress.guarded {
        let host = &ingress.items[path.item].host;
        list_entries.insert(Slot::WithGuardedPaths(scope(host)).into(), by_age);
    }
    for host in &ingress.regex_hosts {
        list_entries.insert(Slot::WithRegexHost(scope(host)).into(), by_age);
    }
    if !ingress.items.is_empty() {
        for host in &ingress.tls_hosts {
            list_entries.insert(Slot::WithTls(scope(host)).into(), by_age);
        }
    }
    if ingress.has_guards() && !ingress.items.is_empty() {
        list_entries.insert(Slot::WithAnyGuard(namespace).into(), by_age);
    }
    let all = item_entries.into_iter().chain(list_entries);
    all.map(|(key, (rank, item_index))| Entry {
        key,
        rank,
        ingress: Some(ingress.clone()),
        item_index,
        sorts_last: false,
    })
}

impl Item {
    /// The slot for which this item competes.
    pub(super) fn slot(&self, namespace: &str) -> Key {
        let scope = Scope::competing(namespace, &self.host);
        let rule = || self.kind.path_and_type().unwrap_or(Claim::DefaultBackend);
        match &self.kind {
            Kind::Host => Slot::host(&self.host).into(),
            Kind::Exact(path, _) => Slot::Exact(scope, path).into(),
            Kind::Prefix(path, _) => scope.prefix_key(path),
            Kind::Pattern(pattern, _) if *self.host == *ANY => scope.prefix_key(pattern.segments()),
            Kind::Pattern(..) => Slot::Pattern(scope, rule()).into(),
            Kind::Canary(_) => {
                Slot::Canary(Scope::in_namespace(namespace, &self.host), rule()).into()
            }
            Kind::Default(_) => Slot::Default(scope).into(),
            Kind::Certificate(_) => Slot::Certificate(scope).into(),
            Kind::Alias(_) => Slot::Alias(scope).into(),
            Kind::CatchAll { has_paths } => Slot::CatchAll(scope, *has_paths).into(),
            Kind::LeftOut(_) => Slot::LeftOut(Scope::in_namespace(namespace, &self.host)).into(),
        }
    }

    /// The item's path. For a regular expression, this is its leading segments of plain text, such
    /// as `/a` for `/a/v[0-9]`.
    pub(crate) fn literal_path(&self) -> Option<&str> {
        match &self.kind {
            Kind::Exact(path, _) | Kind::Prefix(path, _) => Some(path),
            Kind::Pattern(pattern, _) => Some(pattern.segments()),
            _ => None,
        }
    }

    /// Returns the keys of the lists that this item puts its Ingress on.
    fn lists(&self, namespace: &str) -> Vec<Key> {
        let scope = Scope::in_namespace(namespace, &self.host);
        let mut lists = match (&self.kind, self.literal_path()) {
            (Kind::Host, _) => Vec::from_iter(
                wildcard_of(&self.host).map(|name| Slot::WithHostInDomain(&name).into()),
            ),
            // These items do not count as routes of the host.
            (Kind::Certificate(_) | Kind::Canary(_) | Kind::Alias(_), _) => Vec::new(),
            (Kind::LeftOut(_), _) => vec![Slot::WithLeftOutRules(namespace).into()],
            (_, Some(path)) if *self.host == *ANY => {
                vec![
                    Slot::WithHostlessPaths.into(),
                    first_segment_list(path).into(),
                    Slot::WithRoutes(scope).into(),
                ]
            }
            _ => vec![Slot::WithRoutes(scope).into()],
        };
        if matches!(self.kind, Kind::Pattern(..)) {
            lists.push(Slot::WithPatterns(scope).into());
        }
        lists
    }
}

/// The list for the first segment of `path`, such as `a` for `/a/b`.
pub(super) fn first_segment_list(path: &str) -> Slot<'_> {
    Slot::WithFirstSegment(path.split('/').nth(1).unwrap_or_default())
}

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
            Claim::PathPrefix(text) => (scope.prefix_key(text), text),
            _ => return vec![Slot::Default(scope).into()],
        };
        // A hostless expression is filed under its literal prefix, such as `/a` for `/a/v[0-9]`.
        let Scope(_, host) = scope;
        let hostless = scope.prefix_keys(text).filter(|_| host == ANY);
        let patterns = hostless.chain([Slot::Pattern(scope, rule).into()]);
        patterns.chain([literal]).collect()
    }
}

impl<'a> Scope<'a> {
    pub const HOSTLESS: Self = Self("", ANY);

    /// The scope in which an item competes. The hostless items of all namespaces compete with each
    /// other, so they get the one scope `HOSTLESS`.
    pub fn competing(namespace: &'a str, host: &'a str) -> Self {
        Self(if host == ANY { "" } else { namespace }, host)
    }

    /// The scope of one namespace, even for hostless items. It is for slots that namespaces do not
    /// compete for: lists, canaries and left-out rules.
    pub fn in_namespace(namespace: &'a str, host: &'a str) -> Self {
        Self(namespace, host)
    }

    /// Returns the keys of the prefixes that match `path`, the shortest first. Each key is the hash
    /// of the previous key and one more segment. `/a/b` yields the keys of `/`, `/a` and `/a/b`.
    pub fn prefix_keys(self, path: &str) -> impl Iterator<Item = Key> {
        let start = (Key::from(Slot::PrefixSeed(self)), 0);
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
    pub fn prefix_key(self, path: &str) -> Key {
        let last = self.prefix_keys(path).last();
        last.unwrap_or_else(|| Slot::PrefixSeed(self).into())
    }
}

impl Entry {
    /// The probe that sorts before all entries of a slot.
    fn before(key: Key) -> Self {
        Self {
            key,
            rank: Rank::Created(i64::MIN),
            ingress: None,
            item_index: 0,
            sorts_last: false,
        }
    }

    fn claimant(&self) -> Option<Claimant<'_>> {
        let ingress = self.ingress.as_deref()?;
        Some(Claimant {
            key: self.key,
            rank: self.rank,
            ingress,
            item: ingress.items.get(self.item_index as usize)?,
        })
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        fn within_rank(entry: &Entry) -> impl Ord {
            let ingress = entry.ingress.as_deref()?;
            let (namespace, name) = (&ingress.name.namespace, &ingress.name.name);
            Some((
                namespace,
                entry.sorts_last,
                ingress.created,
                name,
                entry.item_index,
            ))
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
