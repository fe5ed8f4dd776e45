//! Renders a chaos test's report for a terminal. Control characters in Events and in the output of
//! the user's command are escaped. An [`Episode`] is the result of one fault on one host.

use super::{COLUMNS, Episode, Report};
use caravel_diagnostics::plain::plain;

/// Renders an episode: its measurements, the impact that was predicted before the fault beside the
/// observed impact, and its timeline.
pub fn episode(episode: &Episode) -> String {
    let [_, _, result, failed, gap, recovery, predicted] = episode.cells();
    let mut lines = vec![
        format!("{}: {result}", episode.title()),
        format!("  failed checks: {failed}, longest gap: {gap}, recovery: {recovery}"),
    ];
    lines.extend(episode.violations.iter().map(|why| format!("  ! {why}")));
    lines.push(format!("  predicted if {} dies: {predicted}", episode.host));
    for impact in &episode.prediction.impacts {
        lines.push(format!(
            "    {:?} {}: {}",
            impact.outcome,
            impact.subject(),
            impact.detail
        ));
        lines.push(format!(
            "      observed: {}",
            impact.happened(episode.api_unavailable_seconds)
        ));
    }
    lines.push("  timeline:".to_owned());
    for entry in &episode.timeline {
        lines.push(format!("  {:6.1} s  {}", entry.at, entry.text));
    }
    if episode.omitted_entries > 0 {
        lines.push(format!("  {} more are not shown", episode.omitted_entries));
    }
    joined(&lines)
}

/// A table with a row for each episode, and the verdict.
pub fn summary(report: &Report) -> String {
    let mut rows = Vec::from_iter(report.faults.iter().map(Episode::cells));
    if !rows.is_empty() {
        rows.insert(0, COLUMNS.map(str::to_uppercase));
    }
    let width = |column: usize| {
        rows.iter()
            .map(|row| row[column].len())
            .max()
            .unwrap_or_default()
    };
    let widths = Vec::from_iter((0..COLUMNS.len()).map(width));
    let mut lines = Vec::new();
    for row in &rows {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, &width)| format!("{cell:width$}"));
        lines.push(Vec::from_iter(cells).join("   ").trim_end().to_owned());
    }
    lines.push(report.conclusion());
    joined(&lines)
}

/// Joins the lines. `plain` escapes their control characters.
fn joined(lines: &[String]) -> String {
    Vec::from_iter(lines.iter().map(|line| plain(line))).join("\n") + "\n"
}
