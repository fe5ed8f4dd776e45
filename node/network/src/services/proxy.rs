//! Keeps the kernel's nftables rules in sync with the Services and EndpointSlices in a [`Catalog`].

use std::collections::BTreeMap;

use super::dataplane::diff::{RuleDiff, diff};
use super::rules::base::base;
use super::table::{Problem, Table};
use super::turns::Turns;
use super::{Catalog, Firewall, FirewallError, HostPort, NodeProperties, UdpRoutes};
use crate::nftables::syntax::{Syntax as _, removal};

pub struct ServiceProxy<F> {
    pub catalog: Catalog,
    pub(super) firewall: F,
    /// The nftables table of each IP family, as the kernel has it. The list is empty while the
    /// kernel's state is unknown.
    tables: Vec<Table>,
    /// Decides which large changes wait for a later transaction, so that small ones are not
    /// delayed.
    turns: Turns,
    problems: Vec<Problem>,
}

impl<F: Firewall> ServiceProxy<F> {
    /// Creates a proxy that knows nothing of the kernel's rules, so its first `sync` replaces them
    /// completely.
    pub fn new(firewall: F) -> Self {
        Self {
            catalog: Catalog::default(),
            firewall,
            tables: Vec::new(),
            turns: Turns::default(),
            problems: Vec::new(),
        }
    }

    /// Applies the pending changes as one transaction, and returns whether any rule changed. After
    /// an error, the next call replaces the tables. Costly changes take several calls: see
    /// [`Self::has_backlog`].
    pub fn sync(
        &mut self,
        machine: &NodeProperties,
        host_ports: &[HostPort],
    ) -> Result<bool, FirewallError> {
        let mut old_tables = std::mem::take(&mut self.tables);
        // Costly changes may wait for a later sync, but not if a table must be rebuilt: a postponed
        // Service could be missing from the new table, and would lose its traffic.
        let keeps_tables =
            !old_tables.is_empty() && old_tables.iter().all(|table| table.can_be_kept(machine));
        let postponed_services = if keeps_tables {
            self.turns.postponed(&self.catalog, machine)
        } else {
            Vec::new()
        };
        // Hide the changes of these Services from this sync. `synced`, below, queues them again.
        let postponed_changes = self.catalog.postpone(postponed_services);

        let mut script = String::new();
        let mut tables = Vec::new();
        let mut problems = Vec::new();
        let mut changed_udp = UdpRoutes::new();
        for family in machine.cluster_cidr.families() {
            let name = format!("{} caravel", family.ip());
            let reusable = old_tables
                .iter()
                .position(|table| table.family == family && table.can_be_kept(machine));
            let mut table = if let Some(index) = reusable {
                old_tables.remove(index)
            } else {
                // Replace the kernel's table with one that has only the base rules.
                script += &format!(
                    "{}add table {name}\n{}",
                    removal(&name),
                    base(machine, family)
                );
                Table::new(family, machine)
            };
            let (old_rules, new_rules) = table.advance(&self.catalog, machine, host_ports);
            script += &diff(&name, &old_rules, &new_rules);
            collect_udp_changes(&old_rules.udp, new_rules.udp, &mut changed_udp);
            problems.append(&mut table.new_problems);
            tables.push(table);
        }
        self.catalog.synced(postponed_changes);

        let change = RuleDiff { script };
        if !change.is_empty() {
            self.firewall.apply(&change)?;
        }
        if !changed_udp.is_empty()
            && let Err(error) = self.firewall.delete_stale_udp_flows(&changed_udp)
        {
            tracing::warn!(%error, "UDP flows may not have followed their endpoints");
        }
        self.tables = tables;
        self.problems = problems;
        Ok(!change.is_empty())
    }

    /// Whether changes wait for the next `sync`.
    pub fn has_backlog(&self) -> bool {
        !self.catalog.queue.is_empty()
    }

    /// Returns the problems that the last `sync` found for the first time.
    pub fn take_problems(&mut self) -> Vec<Problem> {
        std::mem::take(&mut self.problems)
    }

    /// Returns the Services that this node does not fully serve, as `NAMESPACE/NAME`, each with the
    /// cause. A Service that is unserved in both IP families has the cause of the first.
    pub fn unserved(&self) -> BTreeMap<&str, &str> {
        let mut unserved = BTreeMap::new();
        for (key, cause) in self.tables.iter().flat_map(|table| &table.unserved) {
            unserved.entry(key.as_str()).or_insert(cause.as_str());
        }
        unserved
    }

    /// Returns whether Caravel's tables still exist. If not, the next `sync` recreates them.
    pub fn tables_exist(&mut self, cluster: caravel_net::Cidrs) -> Result<bool, FirewallError> {
        for family in cluster.families() {
            if !self.firewall.has_table(family)? {
                self.invalidate();
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the next `sync` replace the tables, after another process has changed one.
    pub fn invalidate(&mut self) {
        self.tables.clear();
    }
}

/// Adds to `changed` the UDP destinations whose endpoints differ between `old` and `new`, so that
/// their stale conntrack entries are deleted. A removed destination is added without endpoints.
///
/// This is needed even if no rule changed: a terminating endpoint leaves the rules first, but keeps
/// its flows until it is removed from its EndpointSlice.
fn collect_udp_changes(old: &UdpRoutes, new: UdpRoutes, changed: &mut UdpRoutes) {
    for address in old.keys() {
        if !new.contains_key(address) {
            changed.insert(*address, Default::default());
        }
    }
    for (address, endpoints) in new {
        if old.get(&address) != Some(&endpoints) {
            changed.insert(address, endpoints);
        }
    }
}
