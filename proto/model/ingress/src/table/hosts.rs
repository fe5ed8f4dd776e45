//! Applies the ingress-nginx annotations that affect a whole host: aliases (`server-alias` and
//! `from-to-www-redirect`), `server-snippet` and `ssl-passthrough`. One Ingress sets them for all
//! rules of its namespace on that host.
//!
//! The namespace that first named a host in an Ingress owns it, and may share it with others.

use super::Table;
use super::index::{Claimant, Scope, Slot};
use super::route::Route;
use crate::options::NGINX;
use crate::options::path_pattern::Refusal;
use crate::options::snippet::Snippet;
use crate::problem::Problem;
use crate::rules::{Kind, Rules};

/// The most distinct server snippets of one namespace on one host. With more, every request gets
/// 403 (`Refusal::Closed`).
const MAX_SNIPPETS: usize = 8;

impl Table {
    /// Returns the Ingress that declares `owner`'s host to be an alias. A [`Claimant`] is an
    /// Ingress (`rules`) with one of its hosts or paths (`item`). Only the owner's namespace is
    /// searched. As in ingress-nginx, a host with rules of its own is not an alias.
    pub(super) fn alias(&self, owner: Claimant<'_>) -> Option<Claimant<'_>> {
        let scope = Scope::in_namespace(owner.namespace(), &owner.item.host);
        let alias = self.index.first(Slot::Alias(scope))?;
        (!self.has_own_rules(scope)).then_some(alias)
    }

    /// Whether the host has any rule other than a *solver*, which cert-manager adds for an ACME
    /// challenge.
    pub(super) fn has_own_rules(&self, scope: Scope<'_>) -> bool {
        self.index
            .all(Slot::Routed(scope))
            .any(|claimant| !claimant.item.is_solver())
    }

    /// Routes a request for an alias by the rules of its target host. An alias of an alias is not
    /// followed.
    ///
    /// If the alias's namespace owns the target host, the rules of the namespaces with which it
    /// shares that host apply too. Otherwise only the rules of the alias's namespace apply.
    pub(super) fn follow_alias<'a>(
        &'a self,
        claimant: Claimant<'a>,
        path: &str,
    ) -> Option<Route<'a>> {
        let host = match &claimant.item.kind {
            Kind::Alias(alias) if !alias.redirects => &*alias.of,
            // An alias from `from-to-www-redirect` is itself the route, which redirects.
            _ => return claimant.route(self),
        };
        let namespace = claimant.namespace();
        let owner = self
            .owner(host)
            .filter(|owner| owner.namespace() == namespace);
        let namespaces =
            owner.map_or_else(|| vec![namespace], |owner| self.served_namespaces(owner));
        let route = self
            .match_path(&namespaces, host, path)
            .or_else(|| self.default_of(&namespaces, host))?;
        Some(Route {
            // The settings of the target host apply to the request.
            ingress_host: host,
            ..route
        })
    }

    /// All server snippets of a host, oldest first. ingress-nginx would run only the first, but the
    /// others may restrict access too.
    pub(super) fn server_snippets(
        &self,
        namespace: &str,
        host: &str,
    ) -> Result<Vec<&Snippet>, Refusal> {
        // Ingresses with equal snippets count only once. If there are too many snippets, requests
        // are refused, because skipping a snippet could lift an access restriction.
        let distinct = self
            .index
            .distinct_claimants(Slot::Snippets(Scope::in_namespace(namespace, host)));
        let mut all = Vec::from_iter(
            distinct
                .take(MAX_SNIPPETS + 1)
                .map(|claimant| claimant.rules),
        );
        if all.len() > MAX_SNIPPETS {
            return Err(Refusal::Closed);
        }
        all.sort_by_key(|&rules| (rules.created, &rules.name));
        Ok(all
            .into_iter()
            .filter_map(|rules| rules.options.server_snippet())
            .collect())
    }

    /// Returns the route to which TLS connections for `host` are passed through undecrypted. The
    /// caller must check the route's `refusal` and its lists of allowed and denied client
    /// addresses.
    ///
    /// The proxy cannot see the requests in such a connection, so it can enforce only those address
    /// lists. If the host has any other *guard* (an annotation that restricts access), this returns
    /// `None` and the proxy terminates TLS.
    pub fn passthrough(&self, host: &str) -> Option<Route<'_>> {
        if self.passthrough_ingress_count == 0 {
            return None;
        }
        let route = self
            .find(host, "/")
            .filter(|route| route.backend.options.ssl_passthrough())?;
        let options = &route.backend.options;
        let namespace = route.backend.ingress.namespace.as_str();
        // All of the host's connections go to one backend, so its rule must cover every path.
        let is_whole_host = route.has_host()
            && matches!(
                route.item.kind,
                Kind::Prefix(..) | Kind::Pattern(..) | Kind::Default(_)
            );
        // Guards are looked up under the requested host and under the rule's host, which may be a
        // wildcard.
        let has_only_address_lists = !options.checks_requests()
            && !self.has_other_guard(&route, host)
            && !self.has_other_guard(&route, &route.item.host);
        // A namespace with which the host is merely shared must not get all of its connections.
        (is_whole_host && has_only_address_lists && self.namespace_of(host) == Some(namespace))
            .then_some(route)
    }

    /// Whether `host` has access restrictions besides those of `route`. They can come from another
    /// Ingress, from a server snippet, or from a rule that is left out as invalid or too large.
    fn has_other_guard(&self, route: &Route<'_>, host: &str) -> bool {
        let options = &route.backend.options;
        let namespace = route.backend.ingress.namespace.as_str();
        // cert-manager gives its ACME solvers an address list that allows everybody. That list
        // restricts nothing, so it does not count as a guard.
        let guards_only_solvers = |rules: &Rules| {
            rules
                .guarded
                .iter()
                .all(|path| rules.items[path.item].is_solver())
        };
        let mut guarded = self
            .index
            .all(Slot::Guarded(Scope::in_namespace(namespace, host)));
        let has_different_guards = guarded.any(|other| {
            !other.rules.options.has_guards_of(options) && !guards_only_solvers(other.rules)
        });
        has_different_guards
            || self.has_restrictive_snippet(namespace, host)
            || self.is_left_out(route, host, None)
    }

    fn has_restrictive_snippet(&self, namespace: &str, host: &str) -> bool {
        match self.server_snippets(namespace, host) {
            Ok(snippets) => snippets.iter().any(|snippet| snippet.restricts),
            // There are too many snippets, so every request is refused.
            Err(_) => true,
        }
    }

    /// Reports the hosts on which the `server-snippet` or `ssl-passthrough` of this Ingress cannot
    /// be applied.
    pub(super) fn host_problems<'a>(&'a self, rules: &'a Rules) -> impl Iterator<Item = Problem> {
        let hosts = rules.items.iter().filter(|item| item.kind == Kind::Host);
        hosts.filter_map(|item| {
            let host = &item.host;
            let namespace = &rules.name.namespace;
            let is_alias = || self.index.first(Slot::Alias(Scope::in_namespace(namespace, host))).is_some();
            let (reason, message) = if rules.options.server_snippet().is_some() && self.server_snippets(namespace, host).is_err() {
                ("IngressClosed", format!("host {host} has more than {MAX_SNIPPETS} different server snippets: every request there gets 403"))
            } else if rules.options.ssl_passthrough() && !is_alias() && self.passthrough(host).is_none() {
                (Problem::PASSTHROUGH_CONFLICT, format!("{NGINX}ssl-passthrough has no effect on host {host}: it needs the path /, and no access rule or rate limit there but its own address lists"))
            } else {
                return None;
            };
            Some(Problem { reason, message })
        })
    }
}
