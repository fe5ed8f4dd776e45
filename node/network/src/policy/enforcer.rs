//! Keeps the kernel's policy tables at what was last compiled. They stay in force when the daemon exits.

use super::table::{Table, removal};
use super::{Compiled, TABLE};
use crate::services::{Firewall, FirewallError, RuleDiff};

pub struct Enforcer<F> {
    firewall: F,
    /// `None` while the kernel's state is unknown.
    applied: Option<Vec<Table>>,
}

impl<F: Firewall> Enforcer<F> {
    pub fn new(firewall: F) -> Self {
        Self {
            firewall,
            applied: None,
        }
    }

    /// Applies the difference in one transaction and returns whether there was one. After an error the previous rules are still in
    /// force, and the next call replaces them whole.
    pub fn sync(&mut self, wanted: Compiled) -> Result<bool, FirewallError> {
        let (before, wanted) = (self.applied.take(), wanted.tables);
        let changed = before.as_ref() != Some(&wanted);
        if changed && wanted.is_empty() {
            self.apply(removal("ip"))?;
            // A kernel without one of these families has no such table, and needs none until there is a policy.
            for family in ["ip6", "bridge"] {
                let _ = self.apply(removal(family));
            }
        } else if changed {
            let old = |family| before.iter().flatten().find(|it| it.family == family);
            let script = wanted.iter().map(|table| table.script(old(table.family)));
            self.apply(script.collect())?;
        }
        self.applied = Some(wanted);
        Ok(changed)
    }

    /// Finds tables that were deleted without a notification.
    pub fn check(&mut self) {
        let tables = self.applied.iter().flatten();
        let list = |table: &Table| format!("list chain {} {TABLE} to-pod\n", table.family);
        let scripts: Vec<String> = tables.map(list).collect();
        if scripts.into_iter().any(|it| self.apply(it).is_err()) {
            self.invalidate();
        }
    }

    /// Another process changed a table: the next `sync` replaces them.
    pub fn invalidate(&mut self) {
        self.applied = None;
    }

    fn apply(&mut self, script: String) -> Result<(), FirewallError> {
        self.firewall.apply(&RuleDiff { script })
    }
}
