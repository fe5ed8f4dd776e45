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
//! guards, as a *closed* route. It hides those paths only from the routes of its own namespace.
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

/// A route that is ready to be matched. `T` is the proxy's own data for the route.
pub struct Compiled<T> {
    pub route: Route,
    pub targets: T,
    /// Indexed by rule, then by match.
    matchers: Vec<Vec<Matcher>>,
}

pub struct Table<T> {
    /// Each bucket's candidates, in order of precedence.
    buckets: imbl::HashMap<Key, Arc<Vec<Candidate<T>>>>,
    /// The number of candidates for each hostname of a listener.
    hosts: imbl::HashMap<Key, usize>,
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
    rule: usize,
    /// The index of the match within the rule.
    position: usize,
}

/// The place of a candidate in the table, and in its route.
struct Placement {
    host_key: Key,
    bucket_key: Key,
    rule: usize,
    /// The index of the match within the rule.
    position: usize,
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

fn key(value: impl Hash) -> Key {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    Key(HASHER.hash_one(value))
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
                for (number, rule) in self.route.rules.iter().enumerate() {
                    for (position, route_match) in rule.matches.iter().enumerate() {
                        let bucket_key = match &route_match.path {
                            Path::Exact(path) => key((host_key, PathKey::Exact(&normal(path)))),
                            Path::Prefix(path) => key((host_key, PathKey::Prefix(&normal(path)))),
                            Path::Regex(_) => key((host_key, PathKey::Regex)),
                        };
                        placements.push(Placement {
                            host_key,
                            bucket_key,
                            rule: number,
                            position,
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
        &self.compiled.route.rules[self.rule].matches[self.position]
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
            self.rule,
            self.position,
        )
    }
}

impl<T> Table<T> {
    pub fn insert(&mut self, compiled: &Arc<Compiled<T>>) {
        for placement in compiled.placements() {
            *self.hosts.entry(placement.host_key).or_default() += 1;
            let new = Candidate {
                compiled: compiled.clone(),
                rule: placement.rule,
                position: placement.position,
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
            match self.hosts.get_mut(&placement.host_key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.hosts.remove(&placement.host_key);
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

    /// The rule for a request to a listener of the Gateway with `uid`. `host` is in lower case and
    /// has no port.
    ///
    /// The three loops go over hostnames, then over each hostname's buckets, then over a bucket's
    /// candidates. For a request to `a.test/x/y`, the order is:
    ///
    /// ```text
    /// hostnames   a.test, *.test, no hostname
    /// buckets     exact /x/y, regular expressions, prefix /x/y, prefix /x, prefix /
    /// ```
    ///
    /// The first candidate that matches wins, unless it is of a closed route. Such a match only
    /// *blocks* its namespace, and the search goes on. If the winner is from that namespace, the
    /// closed route's guard is returned instead. A match that is too costly blocks its namespace in
    /// the same way, and the error is returned instead.
    ///
    /// # Errors
    /// Matching the request would take too long, either for a guard or for a rule of the namespace
    /// that would serve the request.
    pub fn route(
        &self,
        (uid, listener): (&str, &str),
        host: &str,
        request: Request<'_>,
    ) -> Result<Option<Found<'_, T>>, TooCostly> {
        let (path, mut lookup_budget) = (request.path, CpuBudget::default());
        // `lookup_budget` pays for hashing the path's prefixes to find buckets, by their length.
        // Evaluating a match is charged to the namespace of its route instead.
        let mut namespace_budgets = CpuBudgets::default();
        // The first cause that has blocked each namespace: a closed route's rule, or `TooCostly`.
        let mut blocked: BTreeMap<&str, Result<Found<'_, T>, TooCostly>> = BTreeMap::new();
        let host_keys = hostname::candidates(host).map(|name| key((uid, listener, name)));
        for host_key in host_keys.filter(|host_key| self.hosts.contains_key(host_key)) {
            for (path_key, prefix) in path_keys(path) {
                lookup_budget.spend(prefix)?;
                let bucket = self.buckets.get(&key((host_key, path_key)));
                for candidate in bucket.into_iter().flat_map(|bucket| bucket.iter()) {
                    let compiled = &*candidate.compiled;
                    let matcher = &compiled.matchers[candidate.rule][candidate.position];
                    let rule = &compiled.route.rules[candidate.rule];
                    let namespace = compiled.route.name.namespace.as_str();
                    let is_closed = compiled.route.is_closed;
                    let matches = if matcher.is_unconditional() {
                        Ok(true)
                    } else {
                        // The guards of accepted routes have a separate budget, which the
                        // namespace's other rules cannot exhaust.
                        let budget_key = (namespace, !is_closed && rule.is_guard());
                        namespace_budgets.charge(budget_key, |cpu_budget| {
                            matcher.matches(request, cpu_budget)
                        })
                    };
                    let found = Found {
                        compiled,
                        rule,
                        prefix,
                    };
                    match matches {
                        Ok(false) => {}
                        // This rule wins. If its namespace is blocked, return the cause instead.
                        Ok(true) if !is_closed => {
                            return match blocked.remove(namespace) {
                                None => Ok(Some(found)),
                                Some(Ok(closed_rule)) => Ok(Some(closed_rule)),
                                Some(Err(TooCostly)) => Err(TooCostly),
                            };
                        }
                        // A guard may hide a path that another namespace serves, so a request must
                        // not bypass the guard by being too costly to match.
                        Err(TooCostly) if !is_closed && rule.is_guard() => return Err(TooCostly),
                        // A closed route has matched.
                        Ok(true) => {
                            blocked.entry(namespace).or_insert(Ok(found));
                        }
                        Err(TooCostly) => {
                            blocked.entry(namespace).or_insert(Err(TooCostly));
                        }
                    }
                }
            }
            // Do not fall through to a less specific hostname after a match was too costly. That
            // hostname's route would receive the cookies that are meant for this host.
            if blocked.values().any(Result::is_err) {
                return Err(TooCostly);
            }
        }
        Ok(None)
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            buckets: imbl::HashMap::new(),
            hosts: imbl::HashMap::new(),
        }
    }
}

impl<T> Clone for Table<T> {
    fn clone(&self) -> Self {
        Self {
            buckets: self.buckets.clone(),
            hosts: self.hosts.clone(),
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
