//! Decides whether a host is *under `tls`*: an Ingress asks for HTTPS on it, with or without a
//! Secret. The proxy redirects such a host's plain HTTP requests.

use super::Table;
use super::index::{Scope, Slot};
use super::route::Route;
use crate::rules::{ANY, Rules};

impl Table {
    /// Whether `host` is under `tls` for a request that a rule of `ingress` serves. `rule_host` is
    /// that rule's host: `host` itself, a wildcard, the target of an alias, or empty.
    ///
    /// Only the rule's namespace and the host's owner decide this, so that no other tenant can
    /// redirect a site. An entry without hosts applies only to the rules of its own Ingress.
    pub fn is_under_tls(&self, ingress: &Rules, rule_host: &str, host: &str) -> bool {
        let lists = |namespace: &str, name: &str| {
            let slot = Slot::WithTls(Scope::in_namespace(namespace, name));
            name != ANY && self.index.first(slot).is_some()
        };
        let namespace = ingress.name.namespace.as_str();
        // The hosts are sorted, so `ANY` comes first.
        let covers_hostless = ingress.tls_hosts.first().is_some_and(|name| **name == *ANY);
        if (rule_host == ANY && covers_hostless)
            || lists(namespace, host)
            || (rule_host != host && lists(namespace, rule_host))
        {
            return true;
        }
        let mut owner = None;
        self.winners_of_host_and_wildcard(host).any(|winner| {
            let is_owner = *owner.get_or_insert(winner.namespace()) == winner.namespace();
            is_owner && lists(winner.namespace(), &winner.item.host)
        })
    }
}

impl Route<'_> {
    /// [`Table::is_under_tls`] for this rule and the request's `host`.
    pub fn is_under_tls(&self, host: &str) -> bool {
        self.table.is_under_tls(self.ingress, &self.item.host, host)
    }
}
