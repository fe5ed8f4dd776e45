//! Renders a chaos test's report as one HTML page, which has no script and loads nothing. The page
//! has a section for each [`Episode`], the result of one fault on one host.

use super::markup::escape;
use super::{COLUMNS, Episode, Report, plot};

const STYLE: &str = include_str!("page.css");

pub fn page(report: &Report) -> String {
    let thresholds = &report.thresholds;
    let recovery = thresholds
        .max_recovery_seconds
        .map(|seconds| format!(", or if the recovery takes more than {seconds} s"));
    let seed = report.seed.map(|seed| format!(" The seed was {seed}."));
    let sections = Vec::from_iter(report.faults.iter().map(section));
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/>\
         <meta name=\"viewport\" content=\"width=device-width\"/>\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\"/>\
         <title>Chaos test</title><style>{STYLE}</style></head><body>\n<h1>Chaos test</h1>\n\
         <p class=\"{}\"><strong>{}</strong></p>\n\
         <p>The check was <code>{}</code>. A fault fails if a gap exceeds {} s, or if more than {}% of its checks fail{}.{}</p>\n\
         {}{}</body></html>\n",
        class(report.passed),
        escape(&report.conclusion()),
        escape(&report.check),
        thresholds.max_gap_seconds,
        thresholds.max_failed_percent,
        recovery.unwrap_or_default(),
        seed.unwrap_or_default(),
        table("summary", COLUMNS, report.faults.iter().map(Episode::cells)),
        sections.concat(),
    )
}

fn class(passed: bool) -> &'static str {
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
    let violation = |why: &String| format!("<li class=\"failed\">{}</li>", escape(why));
    let violations = Vec::from_iter(episode.violations.iter().map(violation));
    let impacts = episode.prediction.impacts.iter().map(|impact| {
        let predicted = format!("{:?}: {}", impact.outcome, impact.detail);
        [
            impact.subject(),
            predicted,
            impact.happened(episode.api_unavailable_seconds),
        ]
    });
    let entries = episode
        .timeline
        .iter()
        .map(|entry| [format!("{:.1} s", entry.at), entry.text.clone()]);
    let omitted = episode.omitted_entries;
    let omitted = (omitted > 0).then(|| [String::new(), format!("{omitted} more are not shown")]);
    format!(
        "<h2>{}: <span class=\"{}\">{}</span></h2>\n<ul>{}</ul>\n{}{}<details{}><summary>Timeline</summary>\n{}</details>\n",
        escape(&episode.title()),
        class(episode.passed),
        episode.result(),
        violations.concat(),
        plot::svg(episode),
        table(
            "prediction",
            ["Object", "Predicted if the host dies", "Observed"],
            impacts
        ),
        if episode.passed { "" } else { " open=\"\"" },
        table("timeline", ["After", "Event"], entries.chain(omitted)),
    )
}
