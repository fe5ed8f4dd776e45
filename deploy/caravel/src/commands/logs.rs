//! `caravel logs`: searches the logs of running and deleted pods through the API server. Control characters are printed as text.

use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use caravel_diagnostics::plain::plain;
use caravel_log_search::{ALL_PODS, Limit, Line, Results};

use crate::cli::logs::{Format, LogsArgs, Target};
use crate::commands::member;

/// The exit code if a node did not respond or gave up, so that lines may be missing.
const INCOMPLETE: u8 = 3;
const OLD_SERVER: &str = "the server's release cannot search logs: upgrade it, or use kubectl logs";

pub async fn run(args: LogsArgs) -> Result<ExitCode> {
    let kubeconfig = member::kubeconfig(&args.admin)?;
    let namespace = args.namespace.as_ref().or(kubeconfig.namespace.as_ref());
    let namespace = namespace.map_or("default", String::as_str);
    let client = caravel_client::connect(&kubeconfig.config()).await?;
    let request = http::Request::get(path(namespace, &args)).body(Vec::new())?;
    let json = client.request_text(request).await.map_err(explain)?;
    // An older server ignores the parameters, and returns a pod's log.
    let results: Results = serde_json::from_str(&json).ok().context(OLD_SERVER)?;
    match args.output {
        Format::Json => println!("{}", escape_json(&json)),
        Format::Text => print!("{}", String::from_iter(results.lines.iter().map(format))),
    }
    if results.lines.is_empty() && args.output == Format::Text {
        eprintln!("No lines found in namespace {}.", plain(namespace));
    }
    for warning in warnings(&results) {
        eprintln!("Warning: {}", plain(&warning));
    }
    let gave_up = (results.truncated).is_some_and(|truncated| truncated.limit != Limit::Lines);
    if gave_up || !results.failed_nodes.is_empty() {
        return Ok(INCOMPLETE.into());
    }
    Ok(ExitCode::SUCCESS)
}

fn path(namespace: &str, args: &LogsArgs) -> String {
    let (pod, workload) = match &args.target {
        Some(Target::Pod(name)) => (name.as_str(), None),
        Some(Target::Workload(workload)) => (ALL_PODS, Some(workload.clone())),
        None => (ALL_PODS, None),
    };
    let parameters = [
        ("report", Some("search".to_owned())),
        ("workload", workload),
        ("labelSelector", args.selector.clone()),
        ("container", args.container.clone()),
        ("node", args.node.clone()),
        ("sinceTime", args.since.map(|time| time.to_string())),
        ("untilTime", args.until.map(|time| time.to_string())),
        ("text", args.grep.clone()),
        ("regex", args.regex.clone()),
        ("ignoreCase", args.ignore_case.then(|| "true".to_owned())),
        ("tailLines", Some(args.tail.to_string())),
    ];
    let given = (parameters.into_iter()).filter_map(|(name, value)| Some((name, value?)));
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(given).finish();
    format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}")
}

fn explain(error: kube::Error) -> anyhow::Error {
    let kube::Error::Api(status) = &error else {
        return anyhow::Error::from(error).context("search logs");
    };
    match status.code {
        404 if status.message.starts_with("pods ") => anyhow!(OLD_SERVER),
        _ => anyhow!("{}", status.message),
    }
}

fn format(line: &Line) -> String {
    let pieces: Vec<_> = line
        .text
        .trim_end_matches('\r')
        .split('\t')
        .map(plain)
        .collect();
    let (pod, container) = (plain(&line.pod), plain(&line.container));
    format!("{:.3} {pod}/{container} {}\n", line.time, pieces.join("\t"))
}

/// JSON leaves DEL and the C1 control characters as they are.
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

fn warnings(results: &Results) -> Vec<String> {
    let truncated = results.truncated.map(|truncated| {
        let cause = match truncated.limit {
            Limit::Lines => "more lines match than --tail allows",
            Limit::ResponseSize => "the search was cut short at its limit of 4 MiB of results",
            Limit::Time => "the search was cut short at a node's time limit",
            Limit::ScannedBytes => "the search was cut short at a node's limit of bytes to read",
        };
        format!("{cause}; for older lines, add --until {}", truncated.until)
    });
    let failed = (results.failed_nodes.iter())
        .map(|it| format!("the logs on {} are missing: {}", it.node, it.reason));
    truncated.into_iter().chain(failed).collect()
}
