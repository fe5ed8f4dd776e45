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
        // An empty path counts as `/`.
        let path_length = decoded(text).len().max(1);
        self.add(host, path_prefix, path_length);
    }

    pub fn add(&mut self, host: &'a str, path_prefix: &str, path_length: usize) {
        let host_suffix = host.trim_start_matches('*').into();
        let path_prefix = decoded(path_prefix)
            .iter()
            .take(MAX_PREFIX_BYTES)
            .copied()
            .collect();
        let mut entry_host = host;
        let mut entry = LeftOut {
            host_suffix,
            path_prefix,
            path_length,
        };
        if self.0.len() == MAX_ENTRIES {
            // Merge all entries into the new one.
            for (other_host, other) in self.0.drain(..) {
                entry.widen_to_cover(&other);
                if other_host != entry_host {
                    entry_host = SEVERAL_HOSTS;
                }
            }
        }
        self.0.push((entry_host, entry));
    }
}

impl LeftOut {
    /// Keeps only the path prefix and the host suffix that this entry shares with `other`.
    fn widen_to_cover(&mut self, other: &LeftOut) {
        let common_prefix = count_equal(self.path_prefix.iter(), other.path_prefix.iter());
        self.path_prefix.truncate(common_prefix);
        let common_suffix = count_equal(
            self.host_suffix.iter().rev(),
            other.host_suffix.iter().rev(),
        );
        let suffix_start = self.host_suffix.len() - common_suffix;
        self.host_suffix.drain(..suffix_start);
        self.path_length = self.path_length.max(other.path_length);
    }
}

/// How many leading bytes are equal.
fn count_equal<'a>(a: impl Iterator<Item = &'a u8>, b: impl Iterator<Item = &'a u8>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}
