//! `caravel logs`: searches the logs of running and deleted pods through the API server. Control
//! characters in the logs are escaped (by `plain`), so that they cannot affect the terminal.

mod delete;
mod follow;
mod positions;
mod search;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use caravel_diagnostics::plain::plain;
use caravel_log_search::{Limit, Truncated, without_colours};

use crate::cli::logs::{Format, LogsArgs};
use crate::commands::access::kubeconfig::load;
use search::{Entry, Search, Window};

/// The exit code if a node did not respond or hit a search limit, so that lines may be missing.
const INCOMPLETE: u8 = 3;

pub async fn run(args: LogsArgs) -> Result<ExitCode> {
    let kubeconfig = load::context(&args.admin)?;
    let namespace = args.namespace.as_ref().or(kubeconfig.namespace.as_ref());
    let namespace = namespace.map_or("default", String::as_str);
    let client = caravel_client::connect(&kubeconfig.config()).await?;
    if args.delete {
        return Box::pin(delete::run(client, namespace, &args)).await;
    }
    let search = Search {
        client,
        namespace,
        args: &args,
        only_source: None,
    };
    let started = Instant::now();
    let matches = search.run(Window::Requested).await?;
    if args.follow {
        Box::pin(follow::run(search, &kubeconfig, matches, started)).await?;
        return Ok(ExitCode::SUCCESS);
    }
    match args.output {
        Format::Json => println!("{}", escape_json(&serde_json::to_string(&matches)?)),
        Format::Text => print!("{}", render(&matches.lines, &args)?),
    }
    if matches.lines.is_empty() && args.output == Format::Text {
        if args.all_namespaces {
            eprintln!("No lines found in any namespace.");
        } else {
            eprintln!("No lines found in namespace {}.", plain(namespace));
        }
    }
    let missing_sources = matches.missing_sources();
    if let Some(truncated) = matches.truncated {
        warn(&truncation(truncated));
    }
    for warning in missing_sources.values() {
        warn(warning);
    }
    // `Limit::Lines` is the user's own `--tail`, so reaching it is not a failure.
    let hit_search_limit = matches
        .truncated
        .is_some_and(|truncated| truncated.limit != Limit::Lines);
    if hit_search_limit || !missing_sources.is_empty() {
        return Ok(INCOMPLETE.into());
    }
    Ok(ExitCode::SUCCESS)
}

fn warn(warning: &str) {
    eprintln!("Warning: {}", plain(warning));
}

/// One line of output for each entry.
fn render(entries: &[Entry], args: &LogsArgs) -> Result<String> {
    let lines = entries.iter().map(|entry| match args.output {
        Format::Text => Ok(text_line(entry, args.all_namespaces)),
        Format::Json => Ok(escape_json(&serde_json::to_string(entry)?) + "\n"),
    });
    lines.collect()
}

fn text_line(Entry { namespace, line }: &Entry, with_namespace: bool) -> String {
    let text = without_colours(&line.text);
    // Escape each column by itself, so that the tabs between them are kept.
    let columns = Vec::from_iter(text.trim_end_matches('\r').split('\t').map(plain));
    let mut source = format!("{}/{}", line.pod, line.container);
    if with_namespace {
        source = format!("{namespace}/{source}");
    }
    format!(
        "{:.3} {} {}\n",
        line.time,
        plain(&source),
        columns.join("\t")
    )
}

/// Escapes DEL and the C1 control characters, which JSON encoding leaves unescaped.
fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// The warning for a search that stopped at a limit.
fn truncation(truncated: Truncated) -> String {
    let cause = match truncated.limit {
        Limit::Lines => "more lines match than --tail allows",
        Limit::ResponseSize => "the search was cut short at its limit of 4 MiB of results",
        Limit::Time => "the search was cut short at a node's time limit",
        Limit::ScannedBytes => "the search was cut short at a node's limit of bytes to read",
    };
    format!("{cause}; for older lines, add --until {}", truncated.until)
}
