//! Lets pods' packets pass where the FORWARD policy of iptables is DROP, as Docker sets it.
//!
//! An accept in our own table would not help: a packet must pass every table. The rules are appended, so that the
//! administrator's own come first.

use std::io;
use std::process::Command;

use caravel_net::Family;
use ipnet::IpNet;

const OURS: &str = "-m comment --comment caravel-pods -j ACCEPT";

/// Adds the rules that are missing. A machine without iptables needs none.
pub fn allow(pods: IpNet) -> io::Result<()> {
    let family = Family::of(pods.addr());
    missing(&iptables(family, "-S FORWARD").unwrap_or_default(), pods)
        .iter()
        .try_for_each(|rule| iptables(family, rule).map(drop))
}

pub(crate) fn remove() {
    for family in Family::BOTH {
        let chain = iptables(family, "-S FORWARD").unwrap_or_default();
        for rule in chain.lines().filter(|rule| rule.ends_with(OURS)) {
            let _ = iptables(family, &rule.replacen("-A", "-D", 1));
        }
    }
}

fn missing(chain: &str, pods: IpNet) -> Vec<String> {
    let wanted = ["-s", "-d"].map(|side| format!("-A FORWARD {side} {} {OURS}", pods.trunc()));
    wanted
        .into_iter()
        .filter(|rule| chain.contains("-P FORWARD DROP") && !chain.contains(rule))
        .collect()
}

fn iptables(family: Family, arguments: &str) -> io::Result<String> {
    let program = match family {
        Family::V4 => "iptables",
        Family::V6 => "ip6tables",
    };
    let output = Command::new(program)
        .args(["-w", "5"])
        .args(arguments.split(' '))
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_added_once_and_only_under_a_policy_that_drops() {
        let pods = "10.42.0.0/16".parse().unwrap();
        assert!(missing("-P FORWARD ACCEPT", pods).is_empty());
        let added = missing("-P FORWARD DROP", pods);
        assert_eq!(added.len(), 2);
        assert!(missing(&format!("-P FORWARD DROP\n{}", added.join("\n")), pods).is_empty());
    }
}
