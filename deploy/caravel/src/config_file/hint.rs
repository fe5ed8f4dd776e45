//! Suggests a replacement for an unknown flag, or for an unknown key in the configuration file.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command};
use std::collections::BTreeSet;

/// Keys of RKE2's configuration file. They get a hint of their own, because the usual hint would
/// suggest a Caravel key with a similar name but another meaning.
const RKE2_KEYS: [&str; 4] = ["cni", "profile", "ingress-controller", "enable-servicelb"];

/// The program that has a key, in the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Caravel,
    K3s,
}

/// The long flags of `caravel server`, `caravel node` and `caravel up`, which are also the keys.
fn known_keys(cli: &Command) -> BTreeSet<&str> {
    super::daemons(cli)
        .flat_map(Command::get_arguments)
        .filter_map(Arg::get_long)
        .collect()
}

/// Returns a usage error of `caravel <role>` in one line with a hint, or `None` if there is no
/// hint.
pub fn for_flag(cli: &Command, role: &str, error: &clap::Error) -> Option<String> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let key = flag.strip_prefix("--")?.split([' ', '=']).next()?;
    let known = known_keys(cli);
    let hint = match (error.kind(), key) {
        (ErrorKind::UnknownArgument, "join") => "a node joins a cluster with --server".to_owned(),
        (ErrorKind::UnknownArgument, _) if known.contains(key) => {
            let other = if role == "node" { "server" } else { "node" };
            format!("it is a flag of `{other}` and `up`")
        }
        _ => return None,
    };
    Some(format!("{} ({hint})", super::one_line(error)))
}

/// Returns the hint to append to the error about an unknown `key`.
pub(super) fn for_unknown(cli: &Command, key: &str) -> String {
    if key == "cluster-reset" {
        return " (remove it, and run `caravel server --cluster-reset` once)".to_owned();
    }
    if RKE2_KEYS.contains(&key) {
        return " (it is a key of RKE2, which neither k3s nor Caravel has)".to_owned();
    }
    let known = known_keys(cli);
    let same_suffix = known
        .iter()
        .filter(|name| name.ends_with(&format!("-{key}")));
    let same_suffix: Vec<String> = same_suffix.map(|name| format!("{name:?}")).collect();
    if (1..=3).contains(&same_suffix.len()) {
        return format!(" (did you mean {}?)", same_suffix.join(" or "));
    }
    // Suggest the closest key, if it is at most three edits away. Caravel's keys win a tie.
    let own = known
        .iter()
        .map(|name| (distance(name, key), Origin::Caravel, *name));
    let of_k3s = super::k3s::keys().map(|name| (distance(name, key), Origin::K3s, name));
    match own.chain(of_k3s).min() {
        Some((..=3, _, name)) => format!(" (did you mean {name:?}?)"),
        _ => " (keys are the flags of `caravel server` and `caravel node`: see their --help)"
            .to_owned(),
    }
}

/// The edit distance.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let next = (diagonal + usize::from(x != *y))
                .min(row[j] + 1)
                .min(row[j + 1] + 1);
            diagonal = row[j + 1];
            row[j + 1] = next;
        }
    }
    row[b.len()]
}
