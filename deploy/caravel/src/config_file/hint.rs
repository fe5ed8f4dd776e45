//! Suggests a replacement for an unknown key or flag: the equivalent of a k3s key, or a key that is spelled nearly the same.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command};
use std::collections::BTreeSet;

fn known(cli: &Command) -> BTreeSet<&str> {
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
    let known = known(cli);
    let hint = match (error.kind(), key) {
        (ErrorKind::InvalidValue, _) => {
            let value = error.get(ContextKind::InvalidValue)?.to_string();
            super::k3s::value_hint(key, &value)?.to_owned()
        }
        (ErrorKind::UnknownArgument, "server") => "a server joins a cluster with --join".to_owned(),
        (ErrorKind::UnknownArgument, "join") => "a node joins a cluster with --server".to_owned(),
        (ErrorKind::UnknownArgument, _) if known.contains(key) => {
            let other = if role == "node" { "server" } else { "node" };
            format!("it is a flag of `{other}` and `up`")
        }
        (ErrorKind::UnknownArgument, _) => {
            format!("a k3s flag: {}", super::k3s::equivalent(key, &known)?)
        }
        _ => return None,
    };
    Some(format!("{} ({hint})", super::one_line(error)))
}

/// Returns the hint to append to the error about an unknown `key`.
pub(super) fn for_unknown(cli: &Command, key: &str) -> String {
    let known = known(cli);
    if let Some(advice) = super::k3s::equivalent(key, &known) {
        return format!(" (a k3s key: {advice})");
    }
    let longer = known
        .iter()
        .filter(|name| name.ends_with(&format!("-{key}")));
    let longer: Vec<String> = longer.map(|name| format!("{name:?}")).collect();
    if (1..=3).contains(&longer.len()) {
        return format!(" (did you mean {}?)", longer.join(" or "));
    }
    match known.iter().map(|name| (distance(name, key), name)).min() {
        Some((..=3, name)) => format!(" (did you mean {name:?}?)"),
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
