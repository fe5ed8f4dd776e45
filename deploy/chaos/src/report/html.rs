//! Renders a chaos test's report as one HTML page, which has no script and loads nothing. The page
//! has a section for each [`Episode`], the result of one fault on one host.

use super::markup::escape;
use super::{COLUMNS, Episode, Report, plot};

const STYLE: &str = include_str!("page.css");

pub fn page(report: &Report) -> String {
    let thresholds = &report.thresholds;
    let max_gap = thresholds.max_gap_seconds;
    let max_failed = thresholds.max_failed_percent;
    let recovery_clause = match thresholds.max_recovery_seconds {
        Some(seconds) => format!(", or if the recovery takes more than {seconds} s"),
        None => String::new(),
    };
    let seed_sentence = match report.seed {
        Some(seed) => format!(" The seed was {seed}."),
        None => String::new(),
    };
    let class = result_class(report.passed);
    let conclusion = escape(&report.conclusion());
    let check = escape(&report.check);
    let summary = table("summary", COLUMNS, report.faults.iter().map(Episode::cells));
    let sections: String = report.faults.iter().map(section).collect();
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/>\
         <meta name=\"viewport\" content=\"width=device-width\"/>\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\"/>\
         <title>Chaos test</title><style>{STYLE}</style></head><body>\n<h1>Chaos test</h1>\n\
         <p class=\"{class}\"><strong>{conclusion}</strong></p>\n\
         <p>The check was <code>{check}</code>. A fault fails if a gap exceeds {max_gap} s, \
         or if more than {max_failed}% of its checks fail{recovery_clause}.{seed_sentence}</p>\n\
         {summary}{sections}</body></html>\n"
    )
}

/// The CSS class that colors a result.
fn result_class(passed: bool) -> &'static str {
    if passed { "passed" } else { "failed" }
}

/// Renders a table, or nothing if there are no rows.
fn table<const N: usize>(
    class: &str,
    columns: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let cell = |text: String| format!("<td>{}</td>", escape(&text));
    let rows = Vec::from_iter(rows.map(|row| format!("<tr>{}</tr>\n", row.map(cell).concat())));
    if rows.is_empty() {
        return String::new();
    }
    let head = columns.map(|name| format!("<th>{name}</th>")).concat();
    format!(
        "<table class=\"{class}\"><tr>{head}</tr>\n{}</table>\n",
        rows.concat()
    )
}

fn section(episode: &Episode) -> String {
    let title = escape(&episode.title());
    let class = result_class(episode.passed);
    let result = episode.result();
    let list_item = |why: &String| format!("<li class=\"failed\">{}</li>", escape(why));
    let violations: String = episode.violations.iter().map(list_item).collect();
    let chart = plot::svg(episode);
    let prediction = prediction_table(episode);
    // The timeline of a failed episode is expanded.
    let open = if episode.passed { "" } else { " open=\"\"" };
    let timeline = timeline_table(episode);
    format!(
        "<h2>{title}: <span class=\"{class}\">{result}</span></h2>\n<ul>{violations}</ul>\n\
         {chart}{prediction}<details{open}><summary>Timeline</summary>\n{timeline}</details>\n"
    )
}

fn prediction_table(episode: &Episode) -> String {
    let rows = episode.prediction.impacts.iter().map(|impact| {
        let predicted = format!("{:?}: {}", impact.outcome, impact.detail);
        let observed = impact.happened(episode.api_unavailable_seconds);
        [impact.subject(), predicted, observed]
    });
    table(
        "prediction",
        ["Object", "Predicted if the host dies", "Observed"],
        rows,
    )
}

fn timeline_table(episode: &Episode) -> String {
    let mut rows = Vec::new();
    for entry in &episode.timeline {
        rows.push([format!("{:.1} s", entry.at), entry.text.clone()]);
    }
    let omitted = episode.omitted_entries;
    if omitted > 0 {
        rows.push([String::new(), format!("{omitted} more are not shown")]);
    }
    table("timeline", ["After", "Event"], rows.into_iter())
}
