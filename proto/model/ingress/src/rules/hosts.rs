//! Compiles the parts of an Ingress that concern whole hosts into items for the routing table:
//!
//! - Aliases, which are further hosts from `server-alias` or `from-to-www-redirect`.
//! - Catch-all items, for redirects and nginx snippets that apply even if no path matches.
//! - `LeftOut` items, which return 403 for protected rules that cannot be served.
//!
//! The result is collected in `self.rules`. The host `ANY` stands for rules without a host.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::{Ingress, IngressRule};

use super::left_out::Entries;
use super::{ANY, Backend, Compiler, Item, Kind, NO_SERVICE, Port};
use crate::options::Options;
use crate::options::aliases::Alias;
use crate::tenancy::claims::{Claim, Rank};

impl<'a> Compiler<'a> {
    pub(super) fn add_aliases(
        &mut self,
        aliases: &'a BTreeMap<String, Alias>,
        ranks: &BTreeMap<String, Rank>,
    ) {
        for (name, alias) in aliases {
            // If several namespaces claim a host, the claim with the lowest rank wins. Until the
            // API server has recorded an alias's rank, the alias loses to every other claim.
            let rank = ranks.get(name).copied().unwrap_or(Rank::LAST);
            self.ranks.entry(Claim::Host(name)).or_insert(rank);
            self.add_without_service(name, Kind::Alias(alias.clone().into()));
        }
    }

    /// Adds a catch-all item for each host that has no paths, if the proxy can respond without a
    /// backend, as with a redirect. With a restrictive `server-snippet`, every host gets one,
    /// because that snippet also applies to requests that match no path.
    pub(super) fn add_unmatched(&mut self, rules: &'a [IngressRule]) {
        let options = self.rules.options.clone();
        let features = options.features.as_ref();
        // `guarding_snippet` is a `configuration-snippet` that may block or rewrite a request.
        let responds_without_backend = options.redirect().is_some()
            || options.guarding_snippet().is_some()
            || features.is_some_and(|enabled| {
                enabled.app_root.is_some()
                    || enabled.rewrite.as_ref().is_some_and(|to| to.is_redirect())
            });
        let has_restrictive_snippet = options
            .server_snippet()
            .is_some_and(|snippet| snippet.restricts);
        if options.canary().is_some() || !(responds_without_backend || has_restrictive_snippet) {
            return;
        }
        let host_of = |rule: &'a IngressRule| rule.host.as_deref().filter(|host| *host != ANY);
        let with_paths = BTreeSet::from_iter(
            rules
                .iter()
                .filter(|rule| rule.http.is_some())
                .filter_map(host_of),
        );
        for name in BTreeSet::from_iter(rules.iter().filter_map(host_of)) {
            let has_paths = with_paths.contains(name);
            if has_restrictive_snippet || !has_paths {
                self.add_without_service(name, Kind::Unmatched { has_paths });
            }
        }
    }

    /// Adds an item that routes to no Service. All such items share one placeholder backend.
    fn add_without_service(&mut self, host: &'a str, kind: Kind) {
        let has_rule = false;
        let host = self.host(host, has_rule);
        let rules = &mut self.rules;
        rules.items.push(Item {
            host,
            rank: rules.created,
            kind,
        });
        rules.no_service.get_or_insert_with(|| {
            Box::new(Backend {
                ingress: rules.name.clone(),
                service: String::new(),
                port: Port::First,
                options: rules.options.clone(),
                index: NO_SERVICE,
            })
        });
    }

    /// Refuses the requests for rules that have a *guard* (an access restriction) but are not
    /// served. Otherwise an unprotected `/` could serve the requests for a protected `/admin`.
    ///
    /// `served_count` is the number of rules that fit into the namespace's memory budget, or `None`
    /// if no part of the Ingress is served.
    pub(super) fn add_left_out_items(
        &mut self,
        ingress: &'a Ingress,
        options: &Options,
        served_count: Option<usize>,
    ) {
        // `guards_hosts` means that the restriction covers whole hosts, and not only the listed
        // paths. A canary routes nothing by itself, so it has no requests to refuse.
        let has_guard =
            (options.is_guarded() || options.guards_hosts()) && options.canary().is_none();
        if !has_guard {
            return;
        }
        let Some(spec) = &ingress.spec else {
            return;
        };
        // Each entry describes requests to refuse, and becomes one `LeftOut` item. The list already
        // has the guarded paths that were too long or had no usable backend.
        let mut entries = std::mem::take(&mut self.left_out);
        let rules = spec.rules.as_deref().unwrap_or_default();
        let default = spec.default_backend.as_ref();
        // A default backend that is not a Service is never served.
        let has_unsupported_default = default.is_some_and(|backend| backend.service.is_none());
        if rules.is_empty() && (has_unsupported_default || served_count.is_none()) {
            // The Ingress has only a default backend, which is left out.
            refuse_unmatched(&mut entries, ANY);
        }
        for (number, rule) in rules.iter().enumerate() {
            let host = rule.host.as_deref().unwrap_or(ANY);
            let is_within_budget = served_count.is_some_and(|count| number < count);
            if is_within_budget {
                // The rule's paths are served, so only the default backend can be missing.
                if has_unsupported_default {
                    refuse_unmatched(&mut entries, host);
                }
            } else if options.guards_hosts() {
                // The rule is over the budget, and its guard would have covered the whole host.
                refuse_whole_host(&mut entries, host);
            } else {
                // The rule is over the budget. Refuse its catch-all, if it has one, and its paths.
                if default.is_some() || rule.http.is_none() {
                    refuse_unmatched(&mut entries, host);
                }
                for path in rule.http.iter().flat_map(|http| &http.paths) {
                    entries.add_path(host, path);
                }
            }
        }
        let entries_by_host = entries.0;
        if !entries_by_host.is_empty() {
            let message = "a rule that is not served has an access rule: requests that it may protect get 403";
            self.report("PathClosed", message.into());
        }
        for (host, entry) in entries_by_host {
            self.rules.items.push(Item {
                host: host.into(),
                rank: self.rules.created,
                kind: Kind::LeftOut(entry.into()),
            });
        }
    }
}

/// Refuses the requests to `host` that match no served path. A served path overrides an entry if it
/// is longer than the entry's `path_length`, so every path overrides this one.
fn refuse_unmatched<'a>(entries: &mut Entries<'a>, host: &'a str) {
    let (path_prefix, path_length) = ("", 0);
    entries.add(host, path_prefix, path_length);
}

/// Refuses every request to `host`. No served path is long enough to override this entry.
fn refuse_whole_host<'a>(entries: &mut Entries<'a>, host: &'a str) {
    let (path_prefix, path_length) = ("", usize::MAX);
    entries.add(host, path_prefix, path_length);
}
