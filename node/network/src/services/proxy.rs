//! Keeps the kernel's rules at what was last compiled.

use super::{Firewall, FirewallError, RuleSet, diff};

/// The rules last applied, and where.
pub struct ServiceProxy<F> {
    firewall: F,
    applied: Option<RuleSet>,
}

impl<F: Firewall> ServiceProxy<F> {
    /// Nothing is known of the kernel's rules yet: the first `sync` replaces them whole.
    pub fn new(firewall: F) -> Self {
        Self {
            firewall,
            applied: None,
        }
    }

    /// Makes the rules `wanted`; tells whether anything had to change. After a refused change the next
    /// call starts over with the whole table.
    pub fn sync(&mut self, wanted: RuleSet) -> Result<bool, FirewallError> {
        let before = self.applied.take();
        let change = diff(before.as_ref(), &wanted);
        if !change.is_empty() {
            self.firewall.apply(&change)?;
        }
        // Also where no rule changed: an ending endpoint leaves the rules first, and keeps its flows until it is gone.
        let before = before.unwrap_or_default().udp;
        let mut changed = wanted.udp.clone();
        changed.retain(|to, endpoints| before.get(to) != Some(endpoints));
        changed.extend(
            before
                .into_keys()
                .filter(|to| !wanted.udp.contains_key(to))
                .map(|to| (to, Default::default())),
        );
        if !changed.is_empty()
            && let Err(error) = self.firewall.forget_stale(&changed)
        {
            tracing::warn!(%error, "UDP flows to former endpoints not removed");
        }
        self.applied = Some(wanted);
        Ok(!change.is_empty())
    }

    /// Returns whether our table is still there; if not, the next `sync` makes it anew.
    pub fn check(&mut self) -> Result<bool, FirewallError> {
        let present = self.firewall.present()?;
        if !present {
            self.invalidate();
        }
        Ok(present)
    }

    /// Another process changed the table: the next `sync` replaces it whole.
    pub fn invalidate(&mut self) {
        self.applied = None;
    }
}
