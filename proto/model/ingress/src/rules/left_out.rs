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
const MAX_PREFIX_BYTES: usize = 128;
/// The host of an entry that was merged from entries for different hosts.
pub(crate) const SEVERAL_HOSTS: &str = "*";

/// One entry, which describes the requests to refuse.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeftOut {
    /// The suffix of the hosts that the entry covers.
    pub host_suffix: Vec<u8>,
    /// The prefix of the decoded paths that the entry covers, ignoring case.
    pub path_prefix: Vec<u8>,
    /// The length of the left-out rule's path. A served rule with a longer path is not affected,
    /// because it would have taken precedence anyway.
    pub path_length: usize,
}

/// The entries, each with its host.
#[derive(Default)]
pub(super) struct Entries<'a>(pub Vec<(&'a str, LeftOut)>);

impl<'a> Entries<'a> {
    pub fn add_path(&mut self, host: &'a str, path: &HTTPIngressPath) {
        let text = path.path.as_deref().unwrap_or("/");
        let path_prefix = if looks_like_regex(text) {
            // Use the literal text with which the regular expression starts.
            literal_start(text)
        } else {
            text.trim_end_matches('/')
        };
        self.add(host, path_prefix, decoded(text).len().max(1));
    }

    pub fn add(&mut self, host: &'a str, path_prefix: &str, path_length: usize) {
        let host_suffix = host.trim_start_matches('*').into();
        let path_prefix = decoded(path_prefix)
            .iter()
            .take(MAX_PREFIX_BYTES)
            .copied()
            .collect();
        let mut entry = (
            host,
            LeftOut {
                host_suffix,
                path_prefix,
                path_length,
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
    let common_prefix_len = one
        .path_prefix
        .iter()
        .zip(&other.path_prefix)
        .take_while(is_same)
        .count();
    let common_suffix_len = one
        .host_suffix
        .iter()
        .rev()
        .zip(other.host_suffix.iter().rev())
        .take_while(is_same)
        .count();
    one.path_prefix.truncate(common_prefix_len);
    one.host_suffix
        .drain(..one.host_suffix.len() - common_suffix_len);
    one.path_length = one.path_length.max(other.path_length);
    (
        if host == other_host {
            host
        } else {
            SEVERAL_HOSTS
        },
        one,
    )
}
