//! Removes the interfaces and firewall rules of kube-proxy, flannel and the reference CNI plugins.
//! If one of those programs is started again, it recreates its own interfaces and rules.

use super::program::{is_missing, run};
use crate::installation::Installation;
use anyhow::Result;

const LINKS: [&str; 6] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "flannel-wg-v6",
    "kube-ipvs0",
];
/// The nftables tables, each as its family and its name.
const TABLES: [&str; 4] = [
    "ip kube-proxy",
    "ip6 kube-proxy",
    "ip flannel-ipv4",
    "ip6 flannel-ipv6",
];
/// The prefixes of the iptables chains.
const CHAIN_PREFIXES: [&str; 3] = ["KUBE-", "CNI-", "FLANNEL-"];

/// Cleans up after `installation`, the old Kubernetes distribution on this machine.
pub async fn remove(installation: &Installation) -> Result<()> {
    let exists = |link: &&str| nix::net::if_::if_nametoindex(*link).is_ok();
    for link in LINKS.into_iter().filter(exists) {
        run(installation, &["ip", "link", "delete", link], "").await?;
    }
    for family in ["iptables", "ip6tables"] {
        for backend in ["", "-nft", "-legacy"] {
            // Skip this variant if its program is not installed, or if the kernel does not support
            // it.
            let Ok(saved) = run(installation, &[&format!("{family}{backend}-save")], "").await
            else {
                continue;
            };
            if let Some(rules) = without_old_chains(&saved) {
                run(
                    installation,
                    &[&format!("{family}{backend}-restore")],
                    &rules,
                )
                .await?;
            }
        }
    }
    let tables = match run(installation, &["nft", "list", "tables"], "").await {
        Err(error) if is_missing(&error) => String::new(),
        listed => listed?,
    };
    for table in tables
        .lines()
        .filter_map(|line| line.strip_prefix("table "))
    {
        if TABLES.contains(&table) {
            run(installation, &["nft", "delete", "table", table], "").await?;
        }
    }
    Ok(())
}

/// Removes the chains with one of the `CHAIN_PREFIXES` from the output of `iptables-save`, and the
/// rules that jump to them. Returns `None` if there is nothing to remove.
fn without_old_chains(saved: &str) -> Option<String> {
    let is_old = |line: &&str| {
        let mut words = line.split(' ').map(|word| word.trim_start_matches(':'));
        words.any(|word| CHAIN_PREFIXES.iter().any(|prefix| word.starts_with(prefix)))
    };
    let rules: String = saved
        .split_inclusive('\n')
        .filter(|line| !is_old(line))
        .collect();
    (rules != saved).then_some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_other_programs_are_kept() {
        let others = "*nat\n:PREROUTING ACCEPT [0:0]\n:MY-KUBE-RULES - [0:0]\n-A PREROUTING -j MY-KUBE-RULES\n";
        let old = ":KUBE-SERVICES - [0:0]\n-A PREROUTING -j KUBE-SERVICES\n-A CNI-DN-1 -j DNAT\n-A POSTROUTING -j FLANNEL-POSTRTG\n";
        assert_eq!(
            without_old_chains(&format!("{others}{old}COMMIT\n")),
            Some(format!("{others}COMMIT\n"))
        );
        assert_eq!(without_old_chains(others), None);
    }
}
