//! Finds the other programs' nftables chains that may drop pods' packets, and builds the commands
//! that an administrator can run to make those chains accept the packets. [`Needs`] describes the
//! traffic that must be allowed: the pod CIDRs, the pods' bridge, and the address of cluster DNS.

use std::net::IpAddr;
use std::process::Command;

use caravel_net::Family;
use serde_json::Value;

use super::Needs;
use crate::nftables::syntax::Syntax as _;

/// The most chains for which commands are suggested. It limits the length of the message, which is
/// stored in the Node's status.
const MAX_CHAINS: usize = 4;

/// A netfilter hook at which the pods' packets can be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// The hook for packets from pods to cluster DNS and the API load balancer.
    Input,
    /// The hook for packets from pods to each other and to the outside.
    Forward,
}

/// A base chain of another program.
struct Chain {
    /// The table's family and name, such as `inet filter`.
    table: String,
    name: String,
    hook: Hook,
    /// The output of `nft list table`, which includes the table's other chains.
    table_listing: String,
}

/// Returns the commands to suggest after a probe has shown that pods' packets are dropped at
/// `hooks`. Blocks while it runs `nft`.
pub fn remedy(needs: &Needs, hooks: &[Hook]) -> String {
    let mut chains = foreign_chains();
    chains.retain(|chain| hooks.contains(&chain.hook) && chain.can_drop());
    if chains.is_empty() {
        // `nft` does not list the legacy tables of iptables, so assume that a legacy table drops
        // the packets.
        chains.extend(hooks.iter().map(|&hook| Chain {
            table: "ip filter".to_owned(),
            name: format!("{hook:?}").to_uppercase(),
            hook,
            table_listing: String::new(),
        }));
    }
    advice(needs, &chains)
}

/// Returns the commands to suggest for the chains that probably block pods, without running a
/// probe. Blocks while it runs `nft`.
pub fn suspects(needs: &Needs) -> Option<String> {
    let mut chains = foreign_chains();
    chains.retain(|chain| chain.is_suspect(needs));
    (!chains.is_empty()).then(|| advice(needs, &chains))
}

fn nft(arguments: &[&str]) -> String {
    let output = Command::new("nft").args(arguments).output();
    output.map_or(String::new(), |output| {
        String::from_utf8_lossy(&output.stdout).into_owned()
    })
}

fn foreign_chains() -> Vec<Chain> {
    let listed: Value =
        serde_json::from_str(&nft(&["--json", "list", "chains"])).unwrap_or_default();
    let read = |object: &Value| {
        let field = |name: &str| object["chain"][name].as_str();
        let hook = match field("hook")? {
            "input" => Hook::Input,
            "forward" => Hook::Forward,
            _ => return None,
        };
        let (family, table) = (field("family")?, field("table")?);
        let is_foreign = !table.starts_with("caravel") && field("type")? == "filter";
        is_foreign.then(|| Chain {
            table: format!("{family} {table}"),
            name: field("name").unwrap_or_default().to_owned(),
            hook,
            table_listing: nft(&["--terse", "--stateless", "list", "table", family, table]),
        })
    };
    listed["nftables"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(read)
        .collect()
}

impl Chain {
    fn belongs_to_iptables(&self) -> bool {
        matches!(&*self.table, "ip filter" | "ip6 filter")
            && matches!(&*self.name, "INPUT" | "FORWARD")
    }

    fn belongs_to_firewalld(&self) -> bool {
        self.table == "inet firewalld"
    }

    fn belongs_to_ufw(&self) -> bool {
        self.table_listing.contains("jump ufw")
    }

    fn can_drop(&self) -> bool {
        let rules = self.table_listing.to_lowercase();
        rules.contains("drop") || rules.contains("reject")
    }

    /// Whether the chain probably blocks pods: it drops by default, and its table mentions neither
    /// the pods' bridge nor their CIDR. The chains of iptables are exempt, because the node adds
    /// its own accept rules to them.
    fn is_suspect(&self, needs: &Needs) -> bool {
        let start = format!("chain {} {{", self.name);
        let lines = self
            .table_listing
            .lines()
            .skip_while(|line| line.trim() != start);
        let drops_by_default = lines.take_while(|line| *line != "\t}").any(|line| {
            let rule = line.trim().trim_start_matches("counter ");
            rule.contains("policy drop") || rule.starts_with("drop") || rule.starts_with("reject")
        });
        let mentions_pods = self.table_listing.contains(&needs.bridge)
            || needs
                .pods
                .iter()
                .any(|pods| self.table_listing.contains(&pods.trunc().to_string()));
        drops_by_default && !mentions_pods && !self.belongs_to_iptables()
    }

    /// Returns the commands that make this chain accept the pods' packets.
    fn accept_commands(&self, needs: &Needs) -> Vec<String> {
        let mut commands = Vec::new();
        for cidr in needs.pods.iter().map(|cidr| cidr.trunc()) {
            let family = Family::of(cidr.addr());
            let cidr = cidr.to_string();
            if self.belongs_to_firewalld() {
                commands.extend(firewalld_commands(family, &cidr));
                continue;
            }
            let is_for_other_family = self.table.starts_with(&format!("{} ", family.other().ip()));
            if is_for_other_family {
                continue;
            }
            match self.hook {
                Hook::Input if family.has(needs.dns) => {
                    commands.push(self.input_command(family, &cidr, needs.dns))
                }
                Hook::Input => {}
                Hook::Forward => commands.extend(self.forward_commands(family, &cidr)),
            }
        }
        commands
    }

    /// Returns the command that accepts packets from the pods in `cidr` to `dns`.
    fn input_command(&self, family: Family, cidr: &str, dns: IpAddr) -> String {
        let Self { table, name, .. } = self;
        // This is the keyword `ip` or `ip6`.
        let ip = family.ip();
        if self.belongs_to_ufw() {
            format!("ufw prepend allow from {cidr} to {dns}")
        } else if self.belongs_to_iptables() {
            format!("{ip}tables -I INPUT -s {cidr} -d {dns} -j ACCEPT")
        } else {
            format!("nft insert rule {table} {name} {ip} saddr {cidr} {ip} daddr {dns} accept")
        }
    }

    /// Returns the commands that accept forwarded packets from and to the pods in `cidr`.
    fn forward_commands(&self, family: Family, cidr: &str) -> [String; 2] {
        let Self { table, name, .. } = self;
        let ip = family.ip();
        if self.belongs_to_ufw() {
            ["from", "to"].map(|side| format!("ufw route prepend allow {side} {cidr}"))
        } else if self.belongs_to_iptables() {
            ["-s", "-d"].map(|side| format!("{ip}tables -I FORWARD {side} {cidr} -j ACCEPT"))
        } else {
            ["saddr", "daddr"]
                .map(|side| format!("nft insert rule {table} {name} {ip} {side} {cidr} accept"))
        }
    }
}

/// The zone accepts packets from the pods in `cidr`. The policy accepts packets from other nodes to
/// those pods.
fn firewalld_commands(family: Family, cidr: &str) -> [String; 5] {
    let family_name = family.name().to_lowercase();
    let rule = format!("rule family={family_name} destination address={cidr} accept");
    let options = [
        format!("--zone=trusted --add-source={cidr}"),
        "--new-policy=caravel".to_owned(),
        "--policy=caravel --add-ingress-zone=ANY".to_owned(),
        "--policy=caravel --add-egress-zone=ANY".to_owned(),
        format!("--policy=caravel --add-rich-rule='{rule}'"),
    ];
    options.map(|options| format!("firewall-cmd --permanent {options}"))
}

/// Joins the commands for `chains` into one sentence for the administrator.
fn advice(needs: &Needs, chains: &[Chain]) -> String {
    let mut commands = Vec::new();
    for command in chains
        .iter()
        .take(MAX_CHAINS)
        .flat_map(|chain| chain.accept_commands(needs))
    {
        if !commands.contains(&command) {
            commands.push(command);
        }
    }
    // Rules that `nft` or `iptables` add are lost at a reboot, unlike those of ufw and firewalld.
    let is_transient = |command: &String| command.starts_with("nft") || command.starts_with("ip");
    let persist_hint = if commands.iter().any(is_transient) {
        ", and add the same to the firewall's configuration"
    } else {
        ""
    };
    if chains.iter().any(Chain::belongs_to_firewalld) {
        commands.push("firewall-cmd --reload".to_owned());
    }
    format!("run `{}`{persist_hint}", commands.join(" && "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_firewall_gets_its_own_commands() {
        let needs = Needs {
            pods: "10.42.0.0/16".parse().unwrap(),
            bridge: "caravel0".into(),
            dns: [10, 43, 0, 10].into(),
            api_port: 6444,
        };
        // Columns: the table, the chain, its hook and its rules, whether it probably blocks pods,
        // and a part of the expected commands.
        #[rustfmt::skip] // a table
        let cases = [
            ("inet firewalld", "filter_FORWARD", Hook::Forward, "reject with icmpx admin-prohibited", true,
                "`firewall-cmd --permanent --zone=trusted --add-source=10.42.0.0/16 && "),
            ("inet firewalld", "filter_FORWARD", Hook::Forward, "reject with icmpx admin-prohibited", true,
                "'rule family=ipv4 destination address=10.42.0.0/16 accept' && firewall-cmd --reload`"),
            ("inet filter", "input", Hook::Input, "type filter hook input priority filter; policy drop;", true,
                "`nft insert rule inet filter input ip saddr 10.42.0.0/16 ip daddr 10.43.0.10 accept`, and"),
            ("inet filter", "forward", Hook::Forward, "ip saddr 10.42.0.0/16 accept\ncounter drop", false,
                "nft insert rule inet filter forward ip daddr 10.42.0.0/16 accept"),
            ("inet f2b", "in", Hook::Input, "ip saddr @banned reject", false, "nft insert rule inet f2b in"),
            ("ip filter", "INPUT", Hook::Input, "policy drop;\njump ufw-before-input", false,
                "`ufw prepend allow from 10.42.0.0/16 to 10.43.0.10`"),
            ("ip filter", "FORWARD", Hook::Forward, "drop", false, "iptables -I FORWARD -s 10.42.0.0/16 -j ACCEPT &&"),
        ];
        for (table, name, hook, rules, is_suspect, expected) in cases {
            let chain = Chain {
                table: table.into(),
                name: name.into(),
                hook,
                table_listing: format!(
                    "\tchain {name} {{\n{rules}\n\t}}\n\tchain other {{\ndrop\n\t}}"
                ),
            };
            assert_eq!(chain.is_suspect(&needs), is_suspect, "{rules}");
            let commands = advice(&needs, &[chain]);
            assert!(commands.contains(expected), "{commands}");
        }
    }
}
