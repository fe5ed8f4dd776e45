//! Summarizes the rules of an Ingress that restrict access but are *left out*: they are not served,
//! because they are invalid or exceed the namespace's memory budget.
//!
//! If a protected `/admin` were simply dropped, an unprotected `/` would serve its requests. With
//! this summary they get 403 instead. The summary is not charged to the budget, so it has a fixed
//! maximum size. It has one *entry* for each left-out rule. When entries have to be merged, the
//! merged entry refuses more requests, never fewer.

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::literal_start;
use k8s_openapi::api::networking::v1::HTTPIngressPath;

use crate::options::path_pattern::looks_like_regex;

/// The most entries of one Ingress. Beyond that, they are merged into one.
const MAX_ENTRIES: usize = 8;
/// The most bytes of a path prefix that an entry keeps.
const MAX_START: usize = 128;
/// The host of an entry that was merged from entries for different hosts.
pub(crate) const SEVERAL_HOSTS: &str = "*";

/// One entry, which describes the requests to refuse.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeftOut {
    /// The suffix of the hosts that the entry covers.
    pub host_end: Vec<u8>,
    /// The prefix of the decoded paths that the entry covers, ignoring case.
    pub start: Vec<u8>,
    /// The length of the left-out rule's path. A served rule with a longer path is not affected,
    /// because it would have taken precedence anyway.
    pub length: usize,
}

/// The entries, each with its host.
#[derive(Default)]
pub(super) struct Entries<'a>(pub Vec<(&'a str, LeftOut)>);

impl<'a> Entries<'a> {
    pub fn add_path(&mut self, host: &'a str, path: &HTTPIngressPath) {
        let text = path.path.as_deref().unwrap_or("/");
        let start = if looks_like_regex(text) {
            // Use the literal text with which the regular expression starts.
            literal_start(text)
        } else {
            text.trim_end_matches('/')
        };
        self.add(host, start, decoded(text).len().max(1));
    }

    pub fn add(&mut self, host: &'a str, start: &str, length: usize) {
        let host_end = host.trim_start_matches('*').into();
        let start = decoded(start).iter().take(MAX_START).copied().collect();
        let mut entry = (
            host,
            LeftOut {
                host_end,
                start,
                length,
            },
        );
        if self.0.len() == MAX_ENTRIES {
            entry = self.0.drain(..).fold(entry, merge);
        }
        self.0.push(entry);
    }
}

/// Merges two entries into one that covers both, with their common path prefix and host suffix.
fn merge<'a>(
    (host, mut one): (&'a str, LeftOut),
    (other_host, other): (&'a str, LeftOut),
) -> (&'a str, LeftOut) {
    let is_same = |(one, other): &(&u8, &u8)| one == other;
    let start = one
        .start
        .iter()
        .zip(&other.start)
        .take_while(is_same)
        .count();
    let end = one
        .host_end
        .iter()
        .rev()
        .zip(other.host_end.iter().rev())
        .take_while(is_same)
        .count();
    one.start.truncate(start);
    one.host_end.drain(..one.host_end.len() - end);
    one.length = one.length.max(other.length);
    (
        if host == other_host {
            host
        } else {
            SEVERAL_HOSTS
        },
        one,
    )
}
