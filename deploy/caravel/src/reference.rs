//! Generates the tables of `docs/reference/cli.md` from the clap definitions, and tests that the file is up to date.
//!
//! The text above the marker is written by hand and is kept.
#![cfg(test)]

use crate::cli::Cli;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
const MARKER: &str = "<!-- Generated from here on: see deploy/caravel/src/reference.rs. -->\n";
const REGENERATE: &str =
    "REFERENCE=$PWD/docs/reference/cli.md cargo test -p caravel --bins reference";

/// `command` and every visible command below it, each with its full name.
fn commands<'a>(name: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    let visible = command.get_subcommands().filter(|it| !it.is_hide_set());
    let below = visible.flat_map(|it| commands(&format!("{name} {}", it.get_name()), it));
    std::iter::once((name.to_owned(), command))
        .chain(below)
        .collect()
}

/// clap drops the period at the end of a doc comment.
fn sentence(help: Option<&clap::builder::StyledStr>) -> String {
    let text = help.map(ToString::to_string).unwrap_or_default();
    format!("{}.", text.trim_end_matches('.').replace('|', "\\|"))
}

fn code(text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("`{text}`")
    }
}

/// The argument as it is typed.
fn usage(arg: &Arg) -> String {
    let value = arg.get_value_names().unwrap_or_default().join(" ");
    let Some(long) = arg.get_long() else {
        return value;
    };
    let text = arg
        .get_short()
        .map_or(String::new(), |it| format!("-{it}, "));
    if !arg.get_action().takes_values() {
        format!("{text}--{long}")
    } else if value.eq_ignore_ascii_case(arg.get_id().as_str()) {
        // clap's own placeholder only repeats the flag's name.
        format!("{text}--{long} VALUE")
    } else {
        format!("{text}--{long} {value}")
    }
}

fn row(arg: &Arg) -> String {
    let mut help = vec![sentence(arg.get_help())];
    let choices = arg.get_possible_values();
    if arg.get_action().takes_values() && !choices.is_empty() {
        let names: Vec<String> = choices.iter().map(|it| code(it.get_name())).collect();
        help.push(format!("One of {}.", names.join(", ")));
    }
    if matches!(arg.get_action(), ArgAction::Append) && arg.get_value_delimiter().is_some() {
        help.push("A list.".to_owned());
    }
    let defaults = arg.get_default_values().iter();
    let defaults: Vec<_> = defaults.map(|it| it.to_string_lossy()).collect();
    format!(
        "| {} | {} | {} | {} |",
        code(&usage(arg)),
        help.join(" "),
        code(&defaults.join(",")),
        code(&arg.get_env().unwrap_or_default().to_string_lossy()),
    )
}

/// One command. Flags that it shares with most of a daemon's are a link to that daemon.
fn section(name: &str, command: &Command, cli: &Command) -> String {
    let mut parts = vec![format!("## {name}"), sentence(command.get_about())];
    let mut rows: Vec<String> = command.get_arguments().map(row).collect();
    let daemons = ["server", "node"].map(|it| cli.find_subcommand(it).expect("a daemon"));
    for daemon in daemons {
        let (shared, other): (Vec<&Arg>, Vec<&Arg>) = daemon
            .get_arguments()
            .partition(|it| rows.contains(&row(it)));
        if std::ptr::eq(daemon, command) || shared.len() <= other.len() {
            continue;
        }
        rows.retain(|line| shared.iter().all(|it| row(it) != *line));
        let other: Vec<String> = other.into_iter().map(|it| code(&usage(it))).collect();
        let except = if other.is_empty() { "" } else { ", except " };
        parts.push(format!(
            "Takes the flags of [caravel {0}](#caravel-{0}){except}{1}.",
            daemon.get_name(),
            other.join(", ")
        ));
    }
    if !rows.is_empty() {
        parts.push(format!(
            "| Argument | Description | Default | Environment variable |\n|---|---|---|---|\n{}",
            rows.join("\n")
        ));
    }
    parts.join("\n\n")
}

fn generated() -> String {
    let cli = Cli::command();
    let all = commands("caravel", &cli);
    let index = all.iter().filter(|(name, _)| name.split(' ').count() == 2);
    let index: Vec<String> = index
        .map(|(name, command)| {
            let (anchor, about) = (name.replace(' ', "-"), sentence(command.get_about()));
            format!("| [{name}](#{anchor}) | {about} |")
        })
        .collect();
    let sections = all.iter().map(|(name, it)| section(name, it, &cli));
    format!(
        "\n## Commands\n\n| Command | Description |\n|---|---|\n{}\n\n{}\n",
        index.join("\n"),
        sections.collect::<Vec<_>>().join("\n\n")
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
fn every_command_and_argument_has_a_help_text() {
    for (name, command) in commands("caravel", &Cli::command()) {
        assert!(command.get_about().is_some(), "{name}");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{name}: {}", arg.get_id());
        }
    }
}
