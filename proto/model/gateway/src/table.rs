//! The routing table of all Gateways, by listener, hostname and path.
//!
//! Each match of a route is a *candidate*, and is stored in the *bucket* for its listener, hostname
//! and path. A request tries the buckets from the most specific to the least. Precedence follows
//! the Gateway API: hostname, path, method, headers, query, age, name, and the order of the rules.
//!
//! The cost of an update depends only on the size of the changed route. Clones of the table share
//! memory.
//!
//! A *guard* is a rule that sends its requests to no backend, for example to hide `/admin`. No
//! request may bypass a guard. So a route that was not accepted stays in the table with only its
//! guards, as a *closed* route. It hides those paths only from the routes of its own namespace. If
//! a closed route of the namespace `a` guards `/admin`, a request for `/admin` gets:
//!
//! ```text
//! with a route for / in namespace a   the closed route's guard
//! with a route for / in namespace b   that route
//! with no other route                 no match
//! ```
//!
//! Regular expressions make matching costly, so each namespace has its own CPU budget for a
//! request. A match that exceeds it fails with `TooCostly`.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, LazyLock};

use crate::config::{Match, Path, Route, Rule};
use crate::hostname;
use crate::matcher::{MatchError, Matcher, Request};
use crate::path::normal;
use crate::pattern::{CpuBudget, CpuBudgets, TooCostly};

/// The CRDs' limit for a path.
const MAX_PATH: usize = 1024;

pub struct Table<T> {
    /// Each bucket's candidates, in order of precedence.
    buckets: imbl::HashMap<Key, Arc<Vec<Candidate<T>>>>,
    /// The number of candidates for each hostname of a listener.
    candidates_per_host: imbl::HashMap<Key, usize>,
}

/// A route that is ready to be matched. `T` is the proxy's own data for the route.
pub struct Compiled<T> {
    pub route: Route,
    pub targets: T,
    /// Indexed by rule, then by match.
    matchers: Vec<Vec<Matcher>>,
}

/// The rule that matches a request, and its route.
pub struct Found<'a, T> {
    pub compiled: &'a Compiled<T>,
    pub rule: &'a Rule,
    /// The length of the matched prefix within the normalized path.
    pub prefix: usize,
}

struct Candidate<T> {
    compiled: Arc<Compiled<T>>,
    rule_index: usize,
    match_index: usize,
}

/// The place of a candidate in the table, and in its route.
struct Placement {
    host_key: Key,
    bucket_key: Key,
    rule_index: usize,
    match_index: usize,
}

/// A hash with a secret key, so that no tenant can cause a collision.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key(u64);

/// The part of a bucket's key that stands for the path.
#[derive(Hash)]
enum PathKey<'a> {
    Exact(&'a str),
    Regex,
    Prefix(&'a str),
}

impl<T> Table<T> {
    /// The rule for a request to a Gateway's listener. `host` is in lower case and has no port.
    ///
    /// The three loops go over hostnames, then over each hostname's buckets, then over a bucket's
    /// candidates. For a request to `a.test/x/y`, the order is:
    ///
    /// ```text
    /// hostnames   a.test, *.test, no hostname
    /// buckets     exact /x/y, regular expressions, prefix /x/y, prefix /x, prefix /
    /// ```
    ///
    /// The first matching candidate of an accepted route wins. On the way to it, the search may
    /// pass a closed route that matches, or a match that is too costly. It remembers the first of
    /// these in each namespace as an *override*. If the winner's namespace has an override, that is
    /// returned in place of the winner.
    ///
    /// # Errors
    /// Matching the request would take too long, either for a guard or for a rule of the namespace
    /// that would serve the request.
    pub fn route(
        &self,
        (gateway_uid, listener): (&str, &str),
        host: &str,
        request: Request<'_>,
    ) -> Result<Option<Found<'_, T>>, TooCostly> {
        // `lookup_budget` pays for hashing the path's prefixes to find buckets, by their length.
        let (path, mut lookup_budget) = (request.path, CpuBudget::default());
        // Evaluating a match is charged to the namespace of its route.
        let mut namespace_budgets = CpuBudgets::default();
        // Each namespace's override is the result to return: a closed route's guard, or the error.
        let mut overrides: BTreeMap<&str, Result<Found<'_, T>, TooCostly>> = BTreeMap::new();
        let host_keys = hostname::candidates(host).map(|name| key((gateway_uid, listener, name)));
        for host_key in host_keys.filter(|host_key| self.candidates_per_host.contains_key(host_key))
        {
            for (path_key, prefix_length) in path_keys(path) {
                lookup_budget.spend(prefix_length)?;
                let bucket = self.buckets.get(&key((host_key, path_key)));
                for candidate in bucket.into_iter().flat_map(|bucket| bucket.iter()) {
                    let compiled = &*candidate.compiled;
                    let matcher = &compiled.matchers[candidate.rule_index][candidate.match_index];
                    let rule = &compiled.route.rules[candidate.rule_index];
                    let namespace = compiled.route.name.namespace.as_str();
                    let is_closed = compiled.route.is_closed;
                    let matches = if matcher.is_unconditional() {
                        Ok(true)
                    } else {
                        // The guards of accepted routes have a separate budget, which the
                        // namespace's other rules cannot exhaust.
                        let is_accepted_guard = !is_closed && rule.is_guard();
                        let budget_key = (namespace, is_accepted_guard);
                        namespace_budgets.with_budget_of(budget_key, |cpu_budget| {
                            matcher.matches(request, cpu_budget)
                        })
                    };
                    let found = Found {
                        compiled,
                        rule,
                        prefix: prefix_length,
                    };
                    match matches {
                        Ok(false) => {}
                        // An accepted route has matched, so the search is over.
                        Ok(true) if !is_closed => {
                            return match overrides.remove(namespace) {
                                None => Ok(Some(found)),
                                Some(Ok(closed_guard)) => Ok(Some(closed_guard)),
                                Some(Err(TooCostly)) => Err(TooCostly),
                            };
                        }
                        // An accepted guard hides its path from all namespaces, so the request
                        // fails at once. Otherwise it could bypass the guard by being too costly.
                        Err(TooCostly) if !is_closed && rule.is_guard() => return Err(TooCostly),
                        // The remaining cases concern only this namespace, so the search goes on.
                        Ok(true) => {
                            overrides.entry(namespace).or_insert(Ok(found));
                        }
                        Err(TooCostly) => {
                            overrides.entry(namespace).or_insert(Err(TooCostly));
                        }
                    }
                }
            }
            // Do not fall through to a less specific hostname after a match was too costly. That
            // hostname's route would receive the cookies that are meant for this host.
            if overrides.values().any(Result::is_err) {
                return Err(TooCostly);
            }
        }
        Ok(None)
    }

    pub fn insert(&mut self, compiled: &Arc<Compiled<T>>) {
        for placement in compiled.placements() {
            *self
                .candidates_per_host
                .entry(placement.host_key)
                .or_default() += 1;
            let new = Candidate {
                compiled: compiled.clone(),
                rule_index: placement.rule_index,
                match_index: placement.match_index,
            };
            let bucket = Arc::make_mut(self.buckets.entry(placement.bucket_key).or_default());
            let index = bucket.partition_point(|other| other.rank() < new.rank());
            bucket.insert(index, new);
        }
    }

    /// Removes a route. `compiled` must be the same `Arc` that was inserted.
    pub fn remove(&mut self, compiled: &Arc<Compiled<T>>) {
        // Several candidates can share a bucket, which needs to be cleaned only once.
        let mut cleaned = std::collections::HashSet::new();
        for placement in compiled.placements() {
            match self.candidates_per_host.get_mut(&placement.host_key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.candidates_per_host.remove(&placement.host_key);
                }
            }
            let is_first_visit = cleaned.insert(placement.bucket_key);
            if is_first_visit && let Some(bucket) = self.buckets.get_mut(&placement.bucket_key) {
                Arc::make_mut(bucket)
                    .retain(|candidate| !Arc::ptr_eq(&candidate.compiled, compiled));
                if bucket.is_empty() {
                    self.buckets.remove(&placement.bucket_key);
                }
            }
        }
    }
}

/// The path keys that can match `path`, in order of precedence. Each comes with the length of the
/// prefix that it matches.
fn path_keys(path: &str) -> impl Iterator<Item = (PathKey<'_>, usize)> {
    // A prefix is the whole path, or ends before a slash. The longest comes first.
    let bytes = path.bytes().enumerate().take(MAX_PATH + 1).rev();
    let slashes = bytes.filter_map(|(index, byte)| (byte == b'/').then_some(index));
    let lengths = std::iter::once(path.len()).chain(slashes);
    let prefixes = lengths.map(move |length| (PathKey::Prefix(&path[..length]), length));
    let exact_and_regex = [(PathKey::Exact(path), path.len()), (PathKey::Regex, 0)];
    exact_and_regex.into_iter().chain(prefixes)
}

fn key(value: impl Hash) -> Key {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    Key(HASHER.hash_one(value))
}

impl<T> Compiled<T> {
    /// # Errors
    /// A regular expression or a header name is invalid.
    pub fn new(route: Route, targets: impl FnOnce(&Route) -> T) -> Result<Self, MatchError> {
        let of_rule = |rule: &Rule| {
            rule.matches
                .iter()
                .map(|route_match| Matcher::new(route_match, route.is_closed))
                .collect()
        };
        Ok(Self {
            matchers: route.rules.iter().map(of_rule).collect::<Result<_, _>>()?,
            targets: targets(&route),
            route,
        })
    }

    /// Returns one placement for each listener, hostname and match of the route.
    fn placements(&self) -> Vec<Placement> {
        // The empty hostname stands for any host.
        let any_host = [String::new()];
        let hostnames = if self.route.hostnames.is_empty() {
            &any_host[..]
        } else {
            &self.route.hostnames[..]
        };
        let mut placements = Vec::new();
        for parent in &self.route.parents {
            // The Gateway API forbids an IP address as a hostname. This table accepts an address,
            // but only in routes of the Gateway's own namespace.
            let is_own = parent.gateway.namespace == self.route.name.namespace;
            let names = hostnames.iter();
            for name in names.filter(|name| is_own || !hostname::is_address(name)) {
                // A wildcard such as `*.test` is stored under its suffix, `.test`.
                let host_key = key((
                    &*parent.uid,
                    &*parent.listener,
                    name.trim_start_matches('*'),
                ));
                for (rule_index, rule) in self.route.rules.iter().enumerate() {
                    for (match_index, route_match) in rule.matches.iter().enumerate() {
                        let bucket_key = match &route_match.path {
                            Path::Exact(path) => key((host_key, PathKey::Exact(&normal(path)))),
                            Path::Prefix(path) => key((host_key, PathKey::Prefix(&normal(path)))),
                            Path::Regex(_) => key((host_key, PathKey::Regex)),
                        };
                        placements.push(Placement {
                            host_key,
                            bucket_key,
                            rule_index,
                            match_index,
                        });
                    }
                }
            }
        }
        placements
    }
}

impl<T> Candidate<T> {
    fn route_match(&self) -> &Match {
        &self.compiled.route.rules[self.rule_index].matches[self.match_index]
    }

    /// The sort key within a bucket. The lowest key has the highest precedence.
    fn rank(&self) -> impl Ord {
        let (route_match, route) = (self.route_match(), &self.compiled.route);
        let conditions = (
            route_match.method.is_some(),
            route_match.headers.len(),
            route_match.query.len(),
        );
        (
            Reverse(conditions),
            route.created,
            &route.name,
            route.is_grpc,
            self.rule_index,
            self.match_index,
        )
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            buckets: imbl::HashMap::new(),
            candidates_per_host: imbl::HashMap::new(),
        }
    }
}

impl<T> Clone for Table<T> {
    fn clone(&self) -> Self {
        Self {
            buckets: self.buckets.clone(),
            candidates_per_host: self.candidates_per_host.clone(),
        }
    }
}

impl<T> Clone for Candidate<T> {
    fn clone(&self) -> Self {
        Self {
            compiled: self.compiled.clone(),
            ..*self
        }
    }
}
