//! Renders one chaos test's report in every format, with markup and control characters in every
//! field that holds text from the user or the cluster.

use super::*;
use crate::statistics::samples;

const HOSTILE: &str = "<script>\"&'\u{1b}[2J\u{ffff}]]>";

/// Builds an *episode*, the result of one fault, for a power-off of `host`. `pattern` has one
/// character for each check of the application: `.` passes, and `x` fails. There is one check a
/// second, starting two seconds before the fault.
fn episode(host: &str, pattern: &str) -> Episode {
    let mut samples = samples(pattern);
    for error in samples
        .iter_mut()
        .filter_map(|sample| sample.error.as_mut())
    {
        *error = HOSTILE.to_owned();
    }
    let seconds = pattern.len() as f64;
    let statistics = Statistics::of(&samples, seconds);
    let violations = Thresholds::default().violations(&statistics);
    Episode {
        fault: Fault::PowerOff,
        host: host.to_owned(),
        passed: violations.is_empty(),
        violations,
        settled: true,
        statistics,
        repaired_after_seconds: 2.0,
        seconds,
        api_unavailable_seconds: 0.0,
        prediction: Prediction::missing("none"),
        timeline: vec![Entry {
            at: 1.0,
            text: HOSTILE.to_owned(),
        }],
        omitted_entries: 0,
        samples,
    }
}

fn report() -> Report {
    let skipped = ["node-3", "node-4"].map(|host| Skipped {
        fault: Fault::Kill,
        host: host.to_owned(),
    });
    Report {
        error: Some("the run was interrupted".to_owned()),
        check: HOSTILE.to_owned(),
        seconds: 12.0,
        faults: vec![episode("node-1", "....."), episode("node-2", "..xx..")],
        skipped: skipped.into(),
        ..Report::default()
    }
}

fn count(document: &roxmltree::Document<'_>, tag: &str) -> usize {
    document
        .descendants()
        .filter(|node| node.has_tag_name(tag))
        .count()
}

#[test]
fn the_summary_has_a_row_for_each_fault() {
    let expected = "\
FAULT       HOST     RESULT   FAILED CHECKS   LONGEST GAP   RECOVERY   PREDICTED IF THE HOST DIES
power-off   node-1   passed   0 of 3          0.0 s         0.0 s      no prediction: none
power-off   node-2   FAILED   2 of 4          2.5 s         2.5 s      no prediction: none
INCOMPLETE: the run was interrupted. The application survived 1 of 2 faults in 12 s, and 2 did not run.
";
    assert_eq!(text::summary(&report()), expected);
    assert!(text::episode(&report().faults[1]).contains("1.0 s  <script>\"&'\\u{1b}[2J"));
}

#[test]
fn junit_counts_agree_with_its_cases() {
    let text = junit::document(&report());
    let document = roxmltree::Document::parse(&text).unwrap();
    let suite = document.root_element().first_element_child().unwrap();
    // The error that interrupted the run is reported on the first of the two skipped faults.
    for (attribute, tag, expected) in [
        ("tests", "testcase", 4),
        ("failures", "failure", 1),
        ("errors", "error", 1),
        ("skipped", "skipped", 1),
    ] {
        assert_eq!(count(&document, tag), expected, "{tag}");
        assert_eq!(suite.attribute(attribute).unwrap(), expected.to_string());
    }
}

#[test]
fn the_page_is_well_formed_and_escapes_markup() {
    let text = html::page(&report());
    let document =
        roxmltree::Document::parse(text.strip_prefix("<!DOCTYPE html>\n").unwrap()).unwrap();
    assert_eq!(
        (count(&document, "svg"), count(&document, "script")),
        (2, 0)
    );
    // The class marks the two failed checks, and one entry in the legend of each of the two plots.
    assert_eq!(text.matches("class=\"bad\"").count(), 2 + 2);
}

#[test]
fn the_size_of_a_plot_is_bounded_however_many_checks_it_shows() {
    let svg = plot::svg(&episode("node-1", &".x".repeat(50_000)));
    assert!(svg.len() < 200_000, "{}", svg.len());
}
