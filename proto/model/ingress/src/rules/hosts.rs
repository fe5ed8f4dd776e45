//! Compiles the parts of an Ingress that concern whole hosts into items for the routing table:
//!
//! - `Alias`: a further host from `server-alias` or `from-to-www-redirect`.
//! - `CatchAll`: matches every request, so that a redirect or a snippet applies where no path does.
//! - `LeftOut`: returns 403 for guarded rules that cannot be served.
//!
//! A *guard* is an annotation that can keep a request from its backend: authentication, an
//! allowlist, a redirect, or a *snippet* (nginx configuration) that blocks or rewrites requests.
//! The host `ANY` stands for rules without a host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressRule, IngressSpec};

use super::left_out::Entries;
use super::{
    ANY, Backend, Compiler, Item, Kind, NO_SERVICE, Port, WITHOUT_DEFAULT_BACKEND, wildcard_of,
};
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

    /// Records the hosts that both a rule and `tls` cover. Either may cover a host by its name, by
    /// its wildcard, or by naming no host.
    pub(super) fn add_tls_hosts(&mut self, spec: &IngressSpec) {
        let mut listed = BTreeSet::new();
        for entry in spec.tls.iter().flatten() {
            let hosts = entry.hosts.as_deref().unwrap_or_default();
            listed.extend(hosts.iter().map(String::as_str));
            listed.extend(hosts.is_empty().then_some(ANY));
        }
        let served: BTreeSet<&str> = self.hosts.keys().copied().collect();
        let covers = |hosts: &BTreeSet<&str>, name: &str| {
            hosts.contains(name)
                || hosts.contains(ANY)
                || wildcard_of(name).is_some_and(|wildcard| hosts.contains(wildcard.as_str()))
        };
        let covered = served
            .union(&listed)
            .filter(|name| covers(&served, name) && covers(&listed, name));
        let shared = |name: &&str| match self.hosts.get(*name) {
            Some((host, _)) => host.clone(),
            None => Arc::from(*name),
        };
        self.compiled.tls_hosts = covered.map(shared).collect();
        self.compiled.tls_hosts.shrink_to_fit();
    }

    /// Adds a catch-all to each host of `spec_rules` that needs one:
    ///
    /// - A host without paths needs one if the proxy can respond by itself, as with a redirect.
    /// - Every host needs one if the `server-snippet` is a guard, because that snippet also applies
    ///   to requests that match no path.
    pub(super) fn add_catch_alls(&mut self, spec_rules: &'a [IngressRule]) {
        let options = self.compiled.options.clone();
        let features = options.features.as_ref();
        let responds_without_backend = options.redirect().is_some()
            || options.guarding_snippet().is_some()
            || features.is_some_and(|enabled| {
                enabled.app_root.is_some()
                    || enabled.rewrite.as_ref().is_some_and(|to| to.is_redirect())
            });
        let has_guarding_server_snippet = options
            .server_snippet()
            .is_some_and(|snippet| snippet.restricts);
        if options.canary().is_some() || !(responds_without_backend || has_guarding_server_snippet)
        {
            return;
        }
        let host_of = |rule: &'a IngressRule| rule.host.as_deref().filter(|host| *host != ANY);
        let hosts_with_paths = BTreeSet::from_iter(
            spec_rules
                .iter()
                .filter(|rule| rule.http.is_some())
                .filter_map(host_of),
        );
        for name in BTreeSet::from_iter(spec_rules.iter().filter_map(host_of)) {
            let has_paths = hosts_with_paths.contains(name);
            if has_guarding_server_snippet || !has_paths {
                self.add_without_service(name, Kind::CatchAll { has_paths });
            }
        }
    }

    /// Adds an item that routes to no Service, ranked by the Ingress's creation time. All such
    /// items share one placeholder backend.
    fn add_without_service(&mut self, host: &'a str, kind: Kind) {
        let host = self.add_host(host, WITHOUT_DEFAULT_BACKEND);
        let compiled = &mut self.compiled;
        compiled.items.push(Item {
            host,
            rank: compiled.created,
            kind,
        });
        compiled.no_service.get_or_insert_with(|| {
            Box::new(Backend {
                ingress: compiled.name.clone(),
                service: String::new(),
                port: Port::First,
                options: compiled.options.clone(),
                index: NO_SERVICE,
            })
        });
    }

    /// Refuses the requests for guarded rules that are not served. Otherwise an unguarded `/` could
    /// serve the requests for a guarded `/admin`.
    ///
    /// `served_count` is the number of `spec.rules` that fit into the namespace's memory budget, or
    /// `None` if no part of the Ingress is served.
    pub(super) fn add_left_out_items(
        &mut self,
        ingress: &'a Ingress,
        options: &Options,
        served_count: Option<usize>,
    ) {
        // A canary routes nothing by itself, so it has no requests to refuse.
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
        let spec_rules = spec.rules.as_deref().unwrap_or_default();
        let default_backend = spec.default_backend.as_ref();
        // A default backend that is not a Service is never served.
        let has_unsupported_default =
            default_backend.is_some_and(|backend| backend.service.is_none());
        if spec_rules.is_empty() && (has_unsupported_default || served_count.is_none()) {
            // The Ingress has only a default backend, which is left out.
            refuse_unmatched(&mut entries, ANY);
        }
        for (index, rule) in spec_rules.iter().enumerate() {
            let host = rule.host.as_deref().unwrap_or(ANY);
            let is_within_budget = served_count.is_some_and(|count| index < count);
            if is_within_budget {
                // The rule's paths are served, so only the default backend can be missing.
                if has_unsupported_default {
                    refuse_unmatched(&mut entries, host);
                }
            } else if options.guards_hosts() {
                // The rule is over the budget, and its guard would have covered the whole host.
                refuse_whole_host(&mut entries, host);
            } else {
                // The rule is over the budget. Refuse its paths, and also the requests that a
                // default backend or a catch-all would have got.
                if default_backend.is_some() || rule.http.is_none() {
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
            self.compiled.items.push(Item {
                host: host.into(),
                rank: self.compiled.created,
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
