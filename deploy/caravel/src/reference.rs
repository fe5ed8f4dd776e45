//! Generates the tables of `docs/reference/cli.md` from the clap definitions, and tests that the
//! file is up to date. The part of the page above [`MARKER`] is not generated, and is kept.
//!
//! The page has one section for each top-level command, with a table row for each argument. It
//! avoids repeating equal rows in three ways:
//!
//! 1. `shared_flags` moves the flags that many commands have to the table "Shared flags", unless
//!    they belong to `server` or `node`.
//! 2. `link_to_daemon` replaces the flags that a command has in common with `server` or `node`
//!    by a link to the daemon's section.
//! 3. `grouped` merges the equal rows of a section's subcommands, and a last column names them.
#![cfg(test)]

use crate::cli::Cli;
use clap::{Arg, Command, CommandFactory as _};
use std::any::TypeId;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
const MARKER: &str = "<!-- Generated from here on: see deploy/caravel/src/reference.rs. -->\n";
const REGENERATE: &str =
    "REFERENCE=$PWD/docs/reference/cli.md cargo test -p caravel --bins reference";
/// A flag that at least this many top-level commands have is described once, under "Shared flags".
const SHARED_BY: usize = 5;
const INTEGERS: [TypeId; 7] = [
    TypeId::of::<u8>(),
    TypeId::of::<u16>(),
    TypeId::of::<u32>(),
    TypeId::of::<u64>(),
    TypeId::of::<usize>(),
    TypeId::of::<i32>(),
    TypeId::of::<i64>(),
];

/// `command` and every visible command below it, each with its full name.
fn commands<'a>(name: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    let visible = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set());
    let below = visible
        .flat_map(|subcommand| commands(&format!("{name} {}", subcommand.get_name()), subcommand));
    std::iter::once((name.to_owned(), command))
        .chain(below)
        .collect()
}

/// Formats a help text for a table cell. It restores the final period, which clap drops.
fn sentence(help: Option<&clap::builder::StyledStr>) -> String {
    let text = help.map(ToString::to_string).unwrap_or_default();
    format!("{}.", text.trim_end_matches('.').replace('|', "\\|"))
}

fn code(text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("`{}`", text.replace('|', "\\|"))
    }
}

/// Formats an argument as a user types it, such as `-n, --namespace`.
fn usage(arg: &Arg) -> String {
    let value = arg.get_value_names().unwrap_or_default().join(" ");
    let Some(long) = arg.get_long() else {
        return value;
    };
    let short = arg
        .get_short()
        .map_or(String::new(), |letter| format!("-{letter}, "));
    // A simple placeholder is left out, because the Type column says the same.
    if value.contains(['=', '<', ':']) {
        format!("{short}--{long} {value}")
    } else {
        format!("{short}--{long}")
    }
}

/// Returns the text of the Type column. It is taken from the argument's possible values, or else
/// from its placeholder, or else from the Rust type to which it is parsed.
fn value_type(arg: &Arg) -> String {
    if !arg.get_action().takes_values() {
        return "switch".to_owned();
    }
    let parsed = arg.get_value_parser().type_id();
    let is_parsed_as = |types: &[TypeId]| types.iter().any(|type_id| parsed == *type_id);
    let placeholder = arg.get_value_names().unwrap_or_default().join(" ");
    let choices = arg.get_possible_values();
    let choices = Vec::from_iter(choices.iter().map(|choice| code(choice.get_name())));
    let item = match placeholder.as_str() {
        _ if !choices.is_empty() => &choices.join(", "),
        "DURATION" | "ROUND_TRIP" | "TIME" | "SECONDS" => "duration",
        "SIZE" | "QUANTITY" => "quantity",
        "URL" => "URL",
        "RATIO" | "COUNT" => "number",
        "IP" => "IP",
        "GROUP" | "MODE" => "string",
        _ if is_parsed_as(&[TypeId::of::<Duration>()]) => "duration",
        _ if is_parsed_as(&[TypeId::of::<PathBuf>()]) => "path",
        _ if is_parsed_as(&[TypeId::of::<IpAddr>()]) => "IP",
        _ if is_parsed_as(&INTEGERS) => "number",
        _ => "string",
    };
    if arg.get_value_delimiter().is_some() {
        format!("list: {item}")
    } else {
        item.to_owned()
    }
}

/// When a table row names its flag's environment variable.
#[derive(Clone, Copy, PartialEq)]
enum ShowVariable {
    Always,
    /// Only if it breaks the page's rule that `--a-b` has the variable `CARAVEL_A_B`.
    IfUnusual,
}

fn row(arg: &Arg, show: ShowVariable) -> String {
    let usual = format!("CARAVEL_{}", arg.get_long().unwrap_or_default());
    let usual = usual.replace('-', "_").to_uppercase();
    let variable = match arg.get_env().map(|name| name.to_string_lossy()) {
        Some(name) if show == ShowVariable::Always || name != usual => {
            format!(" Variable: `{name}`.")
        }
        _ => String::new(),
    };
    let defaults = arg.get_default_values().iter();
    let defaults: Vec<_> = defaults.map(|value| value.to_string_lossy()).collect();
    format!(
        "| {} | {} | {} | {}{variable} |",
        code(&usage(arg)),
        value_type(arg),
        code(&defaults.join(",")),
        sentence(arg.get_help()),
    )
}

/// Returns the runnable commands at or below `command`. Each has its name relative to `command`,
/// such as `image import` for `lab image import`.
fn leaves(command: &Command) -> Vec<(String, &Command)> {
    let all = commands("", command).into_iter();
    all.filter(|(_, leaf)| !leaf.has_subcommands() || !leaf.is_subcommand_required_set())
        .map(|(name, leaf)| match name.trim() {
            // `command` itself has an empty relative name. Next to subcommands, it needs its own.
            "" if leaf.has_subcommands() => (leaf.get_name().to_owned(), leaf),
            name => (name.to_owned(), leaf),
        })
        .collect()
}

fn rows(command: &Command) -> Vec<String> {
    command
        .get_arguments()
        .map(|arg| row(arg, ShowVariable::Always))
        .collect()
}

/// Takes pairs of a command's name and a line of Markdown. Returns each distinct line, in order of
/// appearance, with the commands that have it.
fn grouped(lines: impl Iterator<Item = (String, String)>) -> Vec<(String, Vec<String>)> {
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for (command, line) in lines {
        match groups.iter_mut().find(|(known, _)| *known == line) {
            Some((_, used_by)) => used_by.push(command),
            None => groups.push((line, vec![command])),
        }
    }
    groups
}

fn code_list(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| code(name))).join(", ")
}

/// Formats a table. With `has_commands`, it has a fifth column, which `rows` must already include.
fn table(rows: impl Iterator<Item = String>, has_commands: bool) -> String {
    let (title, rule) = if has_commands {
        (" Commands |", "---|")
    } else {
        ("", "")
    };
    let rows = Vec::from_iter(rows).join("\n");
    format!("| Argument | Type | Default | Description |{title}\n|---|---|---|---|{rule}\n{rows}")
}

/// `own` holds the table rows of `leaf` that are not yet described elsewhere. If they include
/// several of `daemon`'s flags, removes those rows, and returns a phrase that links to the daemon's
/// section instead.
fn link_to_daemon(leaf: &Command, own: &mut Vec<String>, daemon: &Command) -> Option<String> {
    let daemon_rows = rows(daemon);
    if own.iter().filter(|line| daemon_rows.contains(line)).count() < 2 {
        return None;
    }
    own.retain(|line| !daemon_rows.contains(line));
    // The phrase must also hold for the flags that the other daemon's link has removed from `own`.
    let leaf_rows = rows(leaf);
    let (common, lacking): (Vec<&Arg>, Vec<&Arg>) = daemon
        .get_arguments()
        .partition(|arg| leaf_rows.contains(&row(arg, ShowVariable::Always)));
    let names = |args: &[&Arg]| Vec::from_iter(args.iter().map(|arg| usage(arg)));
    let (common, lacking) = (names(&common), names(&lacking));
    let link = format!("[caravel {0}](#caravel-{0})", daemon.get_name());
    let is_s3 = |name: &String| name.starts_with("--s3-");
    // Choose the phrase that lists the fewest names.
    Some(if lacking.is_empty() {
        format!("the flags of {link}")
    } else if lacking.len() < common.len() {
        format!("the flags of {link}, except {}", code_list(&lacking))
    } else if common.iter().all(is_s3) && !lacking.iter().any(is_s3) {
        format!("the `--s3-*` flags of {link}")
    } else {
        format!("these flags of {link}: {}", code_list(&common))
    })
}

/// Formats the section of a top-level command, with one table for the arguments of all its
/// subcommands. Rows in `shared` are left out.
fn section(command: &Command, daemons: [&Command; 2], shared: &[&String]) -> String {
    let heading = format!("## caravel {}", command.get_name());
    let mut parts = vec![heading, sentence(command.get_about())];
    // A daemon lists all its flags. Other sections link to them.
    if daemons.iter().any(|daemon| std::ptr::eq(*daemon, command)) {
        let all_flags = command
            .get_arguments()
            .map(|arg| row(arg, ShowVariable::IfUnusual));
        let has_commands = false;
        parts.push(table(all_flags, has_commands));
        return parts.join("\n\n");
    }
    let leaves = leaves(command);
    let is_group = command.has_subcommands();
    // Any other section has up to three parts. The first is a table of the subcommands.
    let mut index = Vec::new();
    // The second links to the daemons' flags. Each item is (subcommand, phrase with a link).
    let mut links = Vec::new();
    // The third is a table of the remaining arguments. Each item is (subcommand, table row).
    let mut lines = Vec::new();
    for (name, leaf) in &leaves {
        let words = std::iter::once(name.clone()).chain(leaf.get_positionals().map(usage));
        let synopsis = Vec::from_iter(words).join(" ");
        index.push(format!(
            "| {} | {} |",
            code(&synopsis),
            sentence(leaf.get_about())
        ));
        let mut own = rows(leaf);
        own.retain(|line| !shared.contains(&line));
        for daemon in daemons {
            links.extend(link_to_daemon(leaf, &mut own, daemon).map(|link| (name.clone(), link)));
        }
        lines.extend(own.into_iter().map(|line| (name.clone(), line)));
    }
    if is_group {
        let index = index.join("\n");
        parts.push(format!("| Command | Description |\n|---|---|\n{index}"));
    }
    for (link, used_by) in grouped(links.into_iter()) {
        parts.push(match used_by.len() {
            _ if !is_group => format!("Takes {link}."),
            1 => format!("{} takes {link}.", code_list(&used_by)),
            _ => format!("{} take {link}.", code_list(&used_by)),
        });
    }
    if !lines.is_empty() {
        let lines = grouped(lines.into_iter()).into_iter();
        let lines = lines.map(|(line, used_by)| match used_by.len() {
            _ if !is_group => line,
            count if count == leaves.len() => format!("{line} all |"),
            _ => format!("{line} {} |", code_list(&used_by)),
        });
        parts.push(table(lines, is_group));
    }
    parts.join("\n\n")
}

/// Returns the table row of each flag that at least `SHARED_BY` top-level commands have, with the
/// names of those commands. The flags of `daemons` are left out, because their sections list them.
fn shared_flags(top: &[&Command], daemons: [&Command; 2]) -> Vec<(String, Vec<String>)> {
    let mut uses = Vec::new();
    for command in top {
        let (name, leaves) = (command.get_name(), leaves(command));
        let lines = leaves.iter().flat_map(|(leaf, subcommand)| {
            rows(subcommand)
                .into_iter()
                .map(|line| (leaf.clone(), line))
        });
        for (line, used_by) in grouped(lines) {
            // The label is `name` if all its subcommands have the flag, and else like `name a/b`.
            let label = if used_by.len() == leaves.len() {
                name.to_owned()
            } else {
                format!("{name} {}", used_by.join("/"))
            };
            uses.push((label, line));
        }
    }
    let mut flags = grouped(uses.into_iter());
    let daemon_rows = daemons.map(rows).concat();
    flags.retain(|(line, used_by)| used_by.len() >= SHARED_BY && !daemon_rows.contains(line));
    flags
}

fn generated() -> String {
    let cli = Cli::command();
    let top = Vec::from_iter(
        cli.get_subcommands()
            .filter(|command| !command.is_hide_set()),
    );
    let daemons = ["server", "node"].map(|name| cli.find_subcommand(name).expect("a daemon"));
    let index = top
        .iter()
        .map(|command| format!("[{0}](#caravel-{0})", command.get_name()));
    let shared = shared_flags(&top, daemons);
    let global = cli
        .get_arguments()
        .map(|arg| format!("{} all |", row(arg, ShowVariable::IfUnusual)));
    let common = shared
        .iter()
        .map(|(line, used_by)| format!("{line} {} |", code_list(used_by)));
    let shared_rows = Vec::from_iter(shared.iter().map(|(line, _)| line));
    let sections = top
        .iter()
        .map(|command| section(command, daemons, &shared_rows));
    format!(
        "\n## Commands\n\n{}\n\n## Shared flags\n\n{}\n\n{}\n",
        Vec::from_iter(index).join(", "),
        table(global.chain(common), true),
        Vec::from_iter(sections).join("\n\n")
    )
}

#[test]
fn the_page_is_up_to_date() {
    let page = std::fs::read_to_string(PAGE).expect("the page exists");
    let (introduction, tables) = page.split_once(MARKER).expect("the page has the marker");
    match std::env::var_os("REFERENCE") {
        Some(path) => std::fs::write(path, [introduction, MARKER, &generated()].concat())
            .expect("the page is writable"),
        None => assert!(
            tables == generated(),
            "docs/reference/cli.md is outdated. In the top directory, run: {REGENERATE}"
        ),
    }
}

#[test]
fn a_flag_of_both_daemons_is_not_an_exception_for_a_command_that_takes_it() {
    let page = generated();
    let exceptions = Vec::from_iter(
        page.lines()
            .filter_map(|line| line.split_once("), except ")),
    );
    assert!(!exceptions.is_empty(), "`up` lacks some flags of `node`");
    for (command, flags) in exceptions {
        assert!(!flags.contains("`--pod-network`"), "{command}: {flags}");
    }
}

#[test]
fn every_command_and_argument_has_a_help_text() {
    for (name, command) in commands("caravel", &Cli::command()) {
        assert!(command.get_about().is_some(), "{name}");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{name}: {}", arg.get_id());
        }
    }
}
