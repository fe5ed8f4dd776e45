//! Lets pod traffic through iptables, by adding two chains of accept rules. INPUT jumps to one
//! chain, and FORWARD to the other. The chains are added even if nothing drops packets yet, because
//! Docker or ufw may start later.
//!
//! Each jump comes as late as possible, so that the administrator's own rules still apply, but
//! before the first rule that drops everything:
//!
//! ```text
//! -A FORWARD -d 192.0.2.0/24 -j DROP    drops only some packets, and applies to pods too
//! -A FORWARD -j CARAVEL-FORWARD         the jump is inserted here
//! -A FORWARD -j DROP                    drops everything
//! ```
//!
//! `allow` lists the current rules, and applies the commands that `plan` computes from the listing.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};

use caravel_net::Family;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT, PROBE_PORT};
use ipnet::IpNet;

use super::Needs;

/// The built-in chains that jump to Caravel's chains.
const HOOKS: [&str; 2] = ["INPUT", "FORWARD"];
/// The suffix of the rules that release 0.3.0 added.
const LEGACY_SUFFIX: &str = "-m comment --comment caravel-pods -j ACCEPT";
/// The number of nested jumps that `drops` follows.
const MAX_DEPTH: usize = 4;

#[derive(Debug, thiserror::Error)]
#[error("{program}: {source}")]
pub struct IptablesError {
    program: String,
    source: io::Error,
}

/// Adds the accept rules for the pod ranges, the DNS address and the API port in `needs`. Returns
/// the resulting output of `iptables -S`, so that a caller can compare successive results to notice
/// changes. Does nothing on a machine without iptables.
pub fn allow(needs: &Needs) -> Result<String, IptablesError> {
    let mut listings = String::new();
    let mut failure = None;
    for pods in needs.pods.iter() {
        for program in programs(Family::of(pods.addr())) {
            match change(program, |listing| plan(listing, &accept_rules(needs, pods))) {
                Ok(listing) => listings += &listing,
                // The program is not installed.
                Err(error) if error.source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => failure = Some(error),
            }
        }
    }
    match failure {
        Some(error) => Err(error),
        None => Ok(listings),
    }
}

/// Removes all of Caravel's rules and chains. Errors are ignored.
pub(crate) fn remove() {
    for program in Family::BOTH.into_iter().flat_map(programs) {
        drop(change(program, removal));
    }
}

/// Returns the iptables programs to run. Once any program has loaded the legacy `filter` table,
/// packets must pass both that table and the nftables rules, so `iptables-legacy` is needed too.
fn programs(family: Family) -> Vec<&'static str> {
    let (default, legacy, tables) = match family {
        Family::V4 => ("iptables", "iptables-legacy", "ip_tables_names"),
        Family::V6 => ("ip6tables", "ip6tables-legacy", "ip6_tables_names"),
    };
    let loaded = std::fs::read_to_string(format!("/proc/thread-self/net/{tables}"));
    if loaded.is_ok_and(|names| names.lines().any(|name| name == "filter")) {
        vec![default, legacy]
    } else {
        vec![default]
    }
}

/// Lists the rules, applies the `commands_for` that listing as one transaction, and returns the new
/// listing.
fn change(
    program: &str,
    commands_for: impl Fn(&str) -> Vec<String>,
) -> Result<String, IptablesError> {
    let listing = run(program, "-S", "")?;
    let commands = commands_for(&listing);
    if commands.is_empty() {
        return Ok(listing);
    }
    let script = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
    run(&format!("{program}-restore"), "--noflush", &script)?;
    run(program, "-S", "")
}

fn run(program: &str, argument: &str, input: &str) -> Result<String, IptablesError> {
    let execute = || {
        // `-w 5` waits up to five seconds for the lock that all iptables programs share.
        let mut child = Command::new(program)
            .args(["-w", "5", argument])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes())?;
        }
        let output = child.wait_with_output()?;
        if !output.status.success() {
            return Err(io::Error::other(
                String::from_utf8_lossy(&output.stderr).trim(),
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    execute().map_err(|source| IptablesError {
        program: program.to_owned(),
        source,
    })
}

/// The rules of Caravel's two chains, spelled as `iptables -S` prints them.
struct AcceptRules {
    input: Vec<String>,
    forward: Vec<String>,
}

fn accept_rules(needs: &Needs, pods: IpNet) -> AcceptRules {
    let accept = |matches: String| format!("{matches} -j ACCEPT");
    AcceptRules {
        input: input_matches(needs, pods).into_iter().map(accept).collect(),
        forward: forward_matches(pods).map(accept).into(),
    }
}

/// Matches the packets that the host itself accepts. Only Caravel's own ports are opened to pods.
fn input_matches(needs: &Needs, pods: IpNet) -> Vec<String> {
    let is_primary_range = pods == needs.pods.primary();
    let pods = pods.trunc();
    let family = Family::of(pods.addr());
    let mut matches = Vec::new();
    if family.has(needs.dns) {
        let dns = IpNet::from(needs.dns);
        for (protocol, port) in [
            ("udp", DNS_PORT),
            ("tcp", DNS_PORT),
            ("tcp", DNS_METRICS_PORT),
            ("tcp", needs.api_port),
        ] {
            matches.push(format!(
                "-s {pods} -d {dns} -p {protocol} -m {protocol} --dport {port}"
            ));
        }
    }
    // The nodes send ICMP and TCP liveness probes to each other's bridge addresses (ADR 89).
    if is_primary_range {
        let icmp = match family {
            Family::V4 => "icmp",
            Family::V6 => "ipv6-icmp",
        };
        matches.push(format!("-s {pods} -d {pods} -p {icmp}"));
        // An incoming TCP probe never reaches this chain, because Caravel's nftables table answers
        // it with a reset first. Only the resets that answer this node's own probes need a rule.
        matches.push(format!(
            "-s {pods} -d {pods} -p tcp -m tcp --sport {PROBE_PORT} --tcp-flags RST RST"
        ));
    }
    matches
}

/// Matches the packets that the host forwards.
fn forward_matches(pods: IpNet) -> [String; 4] {
    let pods = pods.trunc();
    [
        format!("-s {pods}"),
        format!("-d {pods}"),
        // These two rules are for Service connections whose client and endpoint are both outside
        // the pod range. The first packet has the masquerade mark, and later packets are known to
        // conntrack.
        "-m mark --mark 0x4000/0x4000".to_owned(),
        "-m conntrack --ctstate DNAT -m conntrack --ctstate RELATED,ESTABLISHED".to_owned(),
    ]
}

/// Returns the rules of `chain` in the output of `iptables -S`, without their `-A CHAIN` prefix.
fn rules<'a>(listing: &'a str, chain: &str) -> Vec<&'a str> {
    let prefix = format!("-A {chain} ");
    listing
        .lines()
        .filter_map(|line| line.strip_prefix(&prefix))
        .collect()
}

fn is_ours(rule: &str) -> bool {
    rule.starts_with("-j CARAVEL-") || rule.ends_with(LEGACY_SUFFIX)
}

/// Returns the commands that delete Caravel's rules from the built-in chain `hook`.
fn deletions(listing: &str, hook: &str) -> Vec<String> {
    let ours = rules(listing, hook)
        .into_iter()
        .filter(|rule| is_ours(rule));
    ours.map(|rule| format!("-D {hook} {rule}")).collect()
}

/// Returns the `iptables-restore` commands that give Caravel's chains these rules, and that put the
/// jumps to them in the right place. `listing` is the output of `iptables -S`.
fn plan(listing: &str, wanted: &AcceptRules) -> Vec<String> {
    let mut commands = Vec::new();
    for (hook, wanted_rules) in [("INPUT", &wanted.input), ("FORWARD", &wanted.forward)] {
        if wanted_rules.is_empty() {
            continue;
        }
        let chain = format!("CARAVEL-{hook}");
        if rules(listing, &chain) != *wanted_rules {
            // Creates the chain, or empties it.
            commands.push(format!(":{chain} - [0:0]"));
            commands.extend(wanted_rules.iter().map(|rule| format!("-A {chain} {rule}")));
        }
        commands.extend(jump_placement(listing, hook, &chain));
    }
    commands
}

/// Returns the commands that move the jump from `hook` to `chain` to its place, if it is not there.
fn jump_placement(listing: &str, hook: &str, chain: &str) -> Vec<String> {
    let jump = format!("-j {chain}");
    let current = rules(listing, hook);
    // The wanted order is the other programs' rules, with the jump before their first catch-all.
    let mut wanted = current.clone();
    wanted.retain(|rule| !is_ours(rule));
    let catch_all = wanted.iter().position(|rule| ends_chain(listing, rule));
    wanted.insert(catch_all.unwrap_or(wanted.len()), &jump);
    if wanted == current {
        return Vec::new();
    }
    let mut commands = deletions(listing, hook);
    commands.push(match catch_all {
        // iptables counts rules from 1.
        Some(index) => format!("-I {hook} {} {jump}", index + 1),
        None => format!("-A {hook} {jump}"),
    });
    commands
}

/// Returns the commands that remove all of Caravel's rules and chains.
fn removal(listing: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for hook in HOOKS {
        commands.extend(deletions(listing, hook));
        if listing
            .lines()
            .any(|line| line == format!("-N CARAVEL-{hook}"))
        {
            commands.extend(["-F", "-X"].map(|verb| format!("{verb} CARAVEL-{hook}")));
        }
    }
    commands
}

/// Whether this rule of a built-in chain decides the fate of all remaining packets.
fn ends_chain(listing: &str, rule: &str) -> bool {
    let Some(target) = unconditional_target(rule) else {
        return false;
    };
    // ufw's `after-logging` chains log every packet as blocked, so Caravel's jump must come before
    // them.
    target == "RETURN" || target.contains("-after-logging-") || drops(listing, target, MAX_DEPTH)
}

/// Whether `target` is a catch-all drop: `DROP`, `REJECT`, or a chain that only accepts or logs
/// before it reaches such a drop. At most `depth` nested jumps are followed.
fn drops(listing: &str, target: &str, depth: usize) -> bool {
    if matches!(target, "DROP" | "REJECT") {
        return true;
    }
    for rule in rules(listing, target) {
        if let Some(next) = unconditional_target(rule) {
            // All remaining packets go to `next`.
            if next == "ACCEPT" {
                return false;
            }
            if depth > 0 && drops(listing, next, depth - 1) {
                return true;
            }
        }
        let drops_nothing = matches!(target_of(rule), None | Some("ACCEPT" | "LOG" | "NFLOG"));
        if !drops_nothing {
            // This rule drops or diverts only some packets, and pods must not bypass it. So
            // `target` does not count as a catch-all, and Caravel's jump comes after it.
            return false;
        }
    }
    false
}

/// Returns the word after `-j` or `-g`.
fn target_of(rule: &str) -> Option<&str> {
    let mut words = rule.split(' ');
    words.find(|word| matches!(*word, "-j" | "-g"))?;
    words.next()
}

/// Returns the target of a rule that matches every new connection, or `None` if the rule has any
/// other condition. For example, `-m conntrack --ctstate INVALID,NEW -j DROP` gives `DROP`, and
/// `-i eth1 -j DROP` gives `None`.
fn unconditional_target(rule: &str) -> Option<&str> {
    let mut words = rule.split(' ');
    loop {
        let option = words.next()?;
        let value = words.next()?;
        match option {
            "-j" | "-g" => return Some(value),
            // Loading one of these modules is not a condition by itself.
            "-m" if matches!(value, "comment" | "conntrack" | "state") => {}
            "--ctstate" | "--state" if value.split(',').any(|state| state == "NEW") => {}
            "--comment" => {
                let has_open_quote =
                    value.starts_with('"') && (value.len() == 1 || !value.ends_with('"'));
                if has_open_quote {
                    // Skip the other words of the comment.
                    words.find(|word| word.ends_with('"'))?;
                }
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs() -> Needs {
        Needs {
            pods: "10.42.0.0/16,fd42::/56".parse().unwrap(),
            bridge: "caravel0".into(),
            dns: [10, 43, 0, 10].into(),
            api_port: 6444,
        }
    }

    /// The commands that set up each test firewall, and the number of its FORWARD rules that must
    /// come before Caravel's jump.
    #[rustfmt::skip] // a table
    const FIREWALLS: [(&str, usize); 11] = [
        // `fw` has a specific DROP, which must apply to pods too.
        ("-N fw\n-A FORWARD -j fw\n-A fw -d 192.0.2.0/24 -j DROP\n-A fw -j DROP", 1),
        // `fw` drops everything that it does not accept.
        ("-N fw\n-A FORWARD -j fw\n-A fw -i eth1 -j ACCEPT\n-A fw -j DROP", 0),
        // A policy applies only after all rules.
        ("-P FORWARD DROP", 0),
        ("-A FORWARD -d 192.0.2.0/24 -j DROP", 1),
        ("-A FORWARD -i eth1 -j ACCEPT\n-A FORWARD -j DROP\n-A FORWARD -j DROP", 1),
        // A comment is not a condition.
        ("-A FORWARD -m comment --comment \"all the rest\" -j DROP", 0),
        // Only the second rule drops new connections.
        ("-A FORWARD -m conntrack --ctstate INVALID -j DROP\n-A FORWARD -m conntrack --ctstate INVALID,NEW -j DROP", 1),
        // Some packets return from DOCKER-USER, so it does not drop everything.
        ("-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -i eth0 -j RETURN\n-A DOCKER-USER -j DROP", 1),
        ("-N user\n-N rest\n-A FORWARD -j user\n-A FORWARD -j rest\n-A rest -j DROP", 1),
        ("-N ufw-after-logging-forward\n-A FORWARD -j ufw-after-logging-forward", 0),
        // This rule of release 0.3.0 is deleted.
        ("-A FORWARD -s 10.42.0.0/16 -m comment --comment caravel-pods -j ACCEPT", 0),
    ];

    #[test]
    fn the_jump_comes_before_the_rule_that_drops_everything() {
        let wanted = accept_rules(&needs(), needs().pods.primary());
        let rejects = ("-A FORWARD -j REJECT --reject-with icmp-host-prohibited", 0);
        for (listing, before) in FIREWALLS.into_iter().chain([rejects]) {
            let foreign = rules(listing, "FORWARD")
                .iter()
                .filter(|rule| !is_ours(rule))
                .count();
            let expected = if before == foreign {
                "-A FORWARD -j CARAVEL-FORWARD".to_owned()
            } else {
                format!("-I FORWARD {} -j CARAVEL-FORWARD", before + 1)
            };
            assert_eq!(plan(listing, &wanted).last(), Some(&expected), "{listing}");
        }
    }

    #[test]
    fn probes_are_accepted_only_in_the_primary_ip_family() {
        let needs = needs();
        // The primary family, IPv4, has one rule for ICMP and one for TCP resets.
        let probe_rule_count = |pods: IpNet| {
            let mut input = accept_rules(&needs, pods).input;
            input.retain(|rule| rule.starts_with(&format!("-s {pods} -d {pods} ")));
            input.len()
        };
        assert_eq!(
            Vec::from_iter(needs.pods.iter().map(probe_rule_count)),
            [2, 0]
        );
    }

    #[test]
    fn iptables_converges_whether_the_node_or_the_firewall_starts_first() {
        if caravel_support::skip::without_root() {
            return;
        }
        if run("iptables", "-V", "").is_err() {
            return caravel_support::skip::report("needs iptables");
        }
        for (index, (firewall, before)) in FIREWALLS.into_iter().enumerate() {
            let in_namespace = std::thread::spawn(move || {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                // In every second case, the node adds its rules before the firewall does.
                if index % 2 == 0 {
                    allow(&needs()).unwrap();
                }
                change("iptables", |_| vec![firewall.to_owned()]).unwrap();
                allow(&needs()).unwrap();
                // Nothing may be left to change, or the node would rewrite the rules forever.
                for (program, pods) in ["iptables", "ip6tables"]
                    .into_iter()
                    .zip(needs().pods.iter())
                {
                    let listing = run(program, "-S", "").unwrap();
                    let commands = plan(&listing, &accept_rules(&needs(), pods));
                    assert!(commands.is_empty(), "{commands:?} for {listing}");
                }
                let listing = run("iptables", "-S", "").unwrap();
                assert_eq!(rules(&listing, "FORWARD")[before], "-j CARAVEL-FORWARD");
                remove();
                assert!(
                    !run("iptables", "-S", "")
                        .unwrap()
                        .to_lowercase()
                        .contains("caravel")
                );
            });
            in_namespace.join().unwrap();
        }
    }
}
