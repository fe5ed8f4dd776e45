//! Renders a chaos test's report as JUnit XML, with a test case for each fault on each host. An
//! `Episode` is the result of one such fault.

use super::markup::escape;
use super::{Episode, Report, text};

const SUITE: &str = "caravel lab chaos";

pub fn document(report: &Report) -> String {
    let mut cases = Vec::from_iter(report.faults.iter().map(case));
    // An error that ended the test is reported on the first of the faults that did not complete,
    // which are in `report.skipped`.
    let mut error = report.error.as_deref();
    let errors = usize::from(error.is_some());
    for step in &report.skipped {
        let result = match error.take() {
            Some(message) => format!("<error message=\"{}\"/>", escape(message)),
            None => "<skipped message=\"the run ended early\"/>".to_owned(),
        };
        let name = escape(&format!("{} on {}", step.fault, step.host));
        cases.push(format!(
            "<testcase classname=\"{SUITE}\" name=\"{name}\" time=\"0\">{result}</testcase>\n"
        ));
    }
    let failures = report
        .faults
        .iter()
        .filter(|episode| !episode.passed)
        .count();
    let counts = format!(
        "tests=\"{}\" failures=\"{failures}\" errors=\"{errors}\" time=\"{:.3}\"",
        cases.len(),
        report.seconds
    );
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites {counts}>\n<testsuite name=\"{SUITE}\" {counts} skipped=\"{}\">\n\
         <properties><property name=\"check\" value=\"{}\"/></properties>\n{}</testsuite>\n</testsuites>\n",
        report.skipped.len().saturating_sub(errors),
        escape(&report.check),
        cases.concat()
    )
}

fn case(episode: &Episode) -> String {
    let failure = if episode.passed {
        String::new()
    } else {
        format!(
            "<failure message=\"{}\"/>",
            escape(&episode.violations.join("; "))
        )
    };
    format!(
        "<testcase classname=\"{SUITE}\" name=\"{}\" time=\"{:.3}\">{failure}<system-out>{}</system-out></testcase>\n",
        escape(&episode.title()),
        episode.seconds,
        escape(&text::episode(episode))
    )
}
