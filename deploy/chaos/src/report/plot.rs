//! Plots one `Episode` of a chaos test as SVG: the time from a fault's injection to the recovery. A
//! *check* is a request or command that is repeated to show whether the application works, and a
//! `sample` is the result of one check. The plot has the duration of each passed check, a bar for
//! each failed one, and a mark for each logged event. Checks that fall into the same column of
//! pixels are drawn once, so the image's size is bounded.

use super::Episode;
use super::markup::escape;
use std::collections::BTreeMap;

/// The edges of the plot, in an image of 960 by 215 pixels.
const LEFT: f64 = 64.0;
const RIGHT: f64 = 945.0;
const TOP: f64 = 30.0;
const BOTTOM: f64 = 180.0;
const COLUMN_WIDTH: f64 = 2.0;
/// The height of a failed check's bar. It does not fill the plot, so that the shading that marks
/// the fault's duration stays visible.
const BAR_HEIGHT: f64 = 50.0;
/// The time axis starts this many seconds before the injection.
const LEAD_SECONDS: f64 = 2.0;

const LEGEND: &str = "<circle class=\"good\" cx=\"70\" cy=\"10\" r=\"3\"/><text x=\"80\" y=\"14\">duration of a passed check</text>\
    <rect class=\"bad\" x=\"280\" y=\"3\" width=\"3\" height=\"14\"/><text x=\"290\" y=\"14\">failed check</text>\
    <rect class=\"held\" x=\"400\" y=\"3\" width=\"16\" height=\"14\"/><text x=\"422\" y=\"14\">fault is held</text>\
    <path class=\"entry\" d=\"M540 6l4 8h-8z\"/><text x=\"550\" y=\"14\">line of the timeline</text>";

/// The smallest of 1, 2, 5, 10, 20 and so on that is at least `value`.
fn round_up(value: f64) -> f64 {
    let mut steps =
        (0..9).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)));
    steps.find(|step| *step >= value).unwrap_or(value)
}

/// The checks that fall into one column of pixels.
#[derive(Default)]
struct Column<'a> {
    /// The duration of the slowest passed check, in milliseconds.
    slowest: Option<f64>,
    /// The error of the last failed check.
    error: Option<&'a str>,
}

pub(super) fn svg(episode: &Episode) -> String {
    let span = episode.seconds + LEAD_SECONDS;
    // `x` maps seconds since the injection to a horizontal position.
    let x =
        |seconds: f64| LEFT + (RIGHT - LEFT) * ((seconds + LEAD_SECONDS) / span).clamp(0.0, 1.0);
    let mut columns = BTreeMap::<u32, Column<'_>>::new();
    for sample in &episode.samples {
        let Column { slowest, error } = columns
            .entry((x(sample.at) / COLUMN_WIDTH) as u32)
            .or_default();
        match &sample.error {
            Some(text) => *error = Some(text.as_str()),
            None => *slowest = Some(slowest.unwrap_or_default().max(sample.seconds * 1000.0)),
        }
    }
    // The vertical axis reaches at least 10 ms. `y` maps a duration to a vertical position.
    let highest = round_up(
        columns
            .values()
            .filter_map(|column| column.slowest)
            .fold(10.0, f64::max),
    );
    let y = |milliseconds: f64| BOTTOM - (BOTTOM - TOP) * milliseconds / highest;
    let (height, injected) = (BOTTOM - TOP, x(0.0));
    // Shade the time from the injection to the repair.
    let mut shapes = vec![format!(
        "<rect class=\"held\" x=\"{injected:.1}\" y=\"{TOP}\" width=\"{:.1}\" height=\"{height}\"/>",
        x(episode.repaired_after_seconds) - injected
    )];
    // Draw three horizontal grid lines with their labels.
    for milliseconds in [0.0, highest / 2.0, highest] {
        let level = y(milliseconds);
        shapes.push(format!(
            "<path class=\"grid\" d=\"M{LEFT} {level}H{RIGHT}\"/><text x=\"{}\" y=\"{}\" text-anchor=\"end\">{milliseconds} ms</text>",
            LEFT - 6.0,
            level + 4.0
        ));
    }
    // Label the time axis at round intervals.
    let step = round_up(span / 12.0);
    for seconds in (0..=12).map(|tick| f64::from(tick) * step) {
        if seconds <= episode.seconds {
            shapes.push(format!(
                "<text x=\"{:.1}\" y=\"208\" text-anchor=\"middle\">{seconds} s</text>",
                x(seconds)
            ));
        }
    }
    // Draw each column's checks: a bar if one failed, and a dot for the slowest that passed.
    for (index, Column { slowest, error }) in columns {
        let left = f64::from(index) * COLUMN_WIDTH;
        if let Some(error) = error {
            shapes.push(format!(
                "<rect class=\"bad\" x=\"{left}\" y=\"{TOP}\" width=\"{COLUMN_WIDTH}\" height=\"{BAR_HEIGHT}\"><title>{}</title></rect>",
                escape(error)
            ));
        }
        if let Some(slowest) = slowest {
            shapes.push(format!(
                "<circle class=\"good\" cx=\"{left}\" cy=\"{:.1}\" r=\"2\"/>",
                y(slowest)
            ));
        }
    }
    // Draw a triangle below the plot for each line of the timeline.
    for entry in &episode.timeline {
        shapes.push(format!(
            "<path class=\"entry\" d=\"M{:.1} {}l4 8h-8z\"><title>{}</title></path>",
            x(entry.at),
            BOTTOM + 4.0,
            escape(&entry.text)
        ));
    }
    format!(
        "<svg viewBox=\"0 0 960 215\" role=\"img\" aria-label=\"The checks over time\">{LEGEND}\n{}</svg>\n",
        shapes.join("\n")
    )
}
