//! Compiles the parts of an Ingress that concern whole hosts into items for the routing table:
//!
//! - Aliases, which are further hosts from `server-alias` or `from-to-www-redirect`.
//! - Catch-all items, for redirects and nginx snippets that apply even if no path matches.
//! - `LeftOut` items. Each stands for rules that have a *guard* (an access restriction) but are not
//!   served, for example because they exceed the namespace's budget. Their requests get 403, so
//!   that no less specific rule serves them without the guard.
//!
//! A `Compiler` compiles one Ingress, and collects the result in `self.rules`. The host `ANY`
//! stands for rules without a host.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::{Ingress, IngressRule};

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

    /// Adds the catch-all items. A host without any path gets such an item if the proxy can respond
    /// without a backend, as with a redirect. With a restrictive `server-snippet`, every host gets
    /// one, because that snippet also applies to requests that match no path.
    pub(super) fn add_unmatched(&mut self, rules: &'a [IngressRule]) {
        let options = self.rules.options.clone();
        let features = options.features.as_ref();
        let responds = options.redirect().is_some()
            || options.guarding_snippet().is_some()
            || features.is_some_and(|enabled| {
                enabled.app_root.is_some()
                    || enabled.rewrite.as_ref().is_some_and(|to| to.is_redirect())
            });
        let has_restrictive_snippet = options
            .server_snippet()
            .is_some_and(|snippet| snippet.restricts);
        if options.canary().is_some() || !(responds || has_restrictive_snippet) {
            return;
        }
        let host = |rule: &'a IngressRule| rule.host.as_deref().filter(|host| *host != ANY);
        let with_paths = BTreeSet::from_iter(
            rules
                .iter()
                .filter(|rule| rule.http.is_some())
                .filter_map(host),
        );
        for name in BTreeSet::from_iter(rules.iter().filter_map(host)) {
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

    /// Adds `LeftOut` items for guarded rules that are not served. `served` is the number of rules
    /// within the budget, or `None` if no part of the Ingress is served.
    pub(super) fn add_left_out_items(
        &mut self,
        ingress: &'a Ingress,
        options: &Options,
        served: Option<usize>,
    ) {
        // `guards_hosts` means that the restriction covers whole hosts, and not only the listed
        // paths.
        let has_guard =
            (options.is_guarded() || options.guards_hosts()) && options.canary().is_none();
        let Some(spec) = ingress.spec.as_ref().filter(|_| has_guard) else {
            return;
        };
        // The arguments of `entries.add` are a host, the path prefix to refuse, and a path length.
        // A served rule takes precedence over the entry if its path is longer than that. So the
        // length 0 refuses only what a default backend would have received, and `usize::MAX`
        // refuses the whole host.
        let mut entries = std::mem::take(&mut self.left_out);
        let rules = spec.rules.as_deref().unwrap_or_default();
        let default = spec.default_backend.as_ref();
        // A default backend that is not a Service is never served.
        let is_unsupported = default.is_some_and(|backend| backend.service.is_none());
        if rules.is_empty() && (is_unsupported || served.is_none()) {
            entries.add(ANY, "", 0);
        }
        for (number, rule) in rules.iter().enumerate() {
            let host = rule.host.as_deref().unwrap_or(ANY);
            if served.is_some_and(|served| number < served) {
                if is_unsupported {
                    entries.add(host, "", 0);
                }
            } else if options.guards_hosts() {
                entries.add(host, "", usize::MAX);
            } else {
                if default.is_some() || rule.http.is_none() {
                    entries.add(host, "", 0);
                }
                for path in rule.http.iter().flat_map(|http| &http.paths) {
                    entries.add_path(host, path);
                }
            }
        }
        if !entries.0.is_empty() {
            let message = "a rule that is not served has an access rule: requests that it may protect get 403";
            self.report("PathClosed", message.into());
        }
        for (host, entry) in entries.0 {
            self.rules.items.push(Item {
                host: host.into(),
                rank: self.rules.created,
                kind: Kind::LeftOut(entry.into()),
            });
        }
    }
}
