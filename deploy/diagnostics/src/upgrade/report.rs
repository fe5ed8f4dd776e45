//! Collects the findings of an upgrade check, up to a limit, and prints them as a table or as JSON.
//! Text from the cluster is printed through `plain`, which escapes control characters.

use super::release::Version;
use crate::plain::plain;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Display;

/// The most findings that are kept for each code. The rest are counted.
const MAX_PER_CODE: usize = 500;
/// A message is cut to this many characters, because it may quote a value of any size. A command
/// that repairs an object must still fit.
const MAX_MESSAGE_CHARS: usize = 2000;
const MAX_SUBJECT_WIDTH: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// The cluster cannot be upgraded to this binary.
    Blocker,
    Warning,
    /// An object would behave differently.
    Change,
}

#[derive(Debug, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// The name of the check, such as `node-not-ready`.
    pub code: &'static str,
    subject: String,
    message: String,
}

#[derive(Debug, Default)]
pub struct Report {
    /// How many servers and nodes run each version.
    pub servers: BTreeMap<String, usize>,
    pub nodes: BTreeMap<String, usize>,
    /// The number of objects that were checked.
    pub objects: usize,
    pub findings: Vec<Finding>,
    counts: BTreeMap<(Severity, &'static str), usize>,
}

impl Report {
    pub fn add(
        &mut self,
        severity: Severity,
        code: &'static str,
        subject: impl Display,
        message: impl Display,
    ) {
        let count = self.counts.entry((severity, code)).or_default();
        *count += 1;
        if *count <= MAX_PER_CODE {
            // The findings stay sorted by severity.
            let position = self
                .findings
                .partition_point(|finding| finding.severity <= severity);
            let finding = Finding {
                severity,
                code,
                subject: subject.to_string(),
                message: message
                    .to_string()
                    .chars()
                    .take(MAX_MESSAGE_CHARS)
                    .collect(),
            };
            self.findings.insert(position, finding);
        }
    }

    pub fn is_blocked(&self) -> bool {
        self.count(Severity::Blocker) > 0
    }

    fn count(&self, severity: Severity) -> usize {
        let counts = self
            .counts
            .iter()
            .filter(|((counted, _), _)| *counted == severity);
        counts.map(|(_, count)| count).sum()
    }

    fn omitted(&self) -> usize {
        self.counts.values().sum::<usize>() - self.findings.len()
    }

    pub fn table(&self) -> String {
        let versions = |all: &BTreeMap<String, usize>| {
            let each = all
                .iter()
                .map(|(version, n)| format!("{n} on {}", plain(version)));
            let text = each.reduce(|a, b| format!("{a}, {b}"));
            text.unwrap_or_else(|| "none seen".to_owned())
        };
        let mut text = format!(
            "Binary:  {}\nServers: {}\nNodes:   {}\nObjects: {} checked\n\n",
            Version::own(),
            versions(&self.servers),
            versions(&self.nodes),
            self.objects
        );
        if let Some(longest) = self
            .findings
            .iter()
            .map(|finding| finding.subject.len())
            .max()
        {
            let width = longest.clamp("SUBJECT".len(), MAX_SUBJECT_WIDTH);
            text += &format!("SEVERITY  {:<20} {:<width$}  MESSAGE\n", "CODE", "SUBJECT");
            for finding in &self.findings {
                let severity = format!("{:?}", finding.severity);
                let (code, subject, message) = (
                    finding.code,
                    plain(&finding.subject),
                    plain(&finding.message),
                );
                text += &format!("{severity:<9} {code:<20} {subject:<width$}  {message}\n");
            }
            if self.omitted() > 0 {
                text += &format!("and {} more\n", self.omitted());
            }
            text.push('\n');
        }
        let verdict = if self.is_blocked() { "cannot" } else { "can" };
        text + &format!(
            "This binary {verdict} take over the cluster. Blockers: {}, warnings: {}, changes: {}.\n",
            self.count(Severity::Blocker),
            self.count(Severity::Warning),
            self.count(Severity::Change)
        )
    }

    pub fn document(&self) -> serde_json::Value {
        json!({
            "canUpgrade": !self.is_blocked(),
            "program": Version::own().to_string(),
            "servers": self.servers,
            "nodes": self.nodes,
            "objects": self.objects,
            "findings": self.findings,
            "omitted": self.omitted(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocker_is_listed_first_even_if_changes_exceed_the_limit() {
        let mut report = Report::default();
        for _ in 0..MAX_PER_CODE + 7 {
            report.add(Severity::Change, "field", "a", "\u{1b}[2J");
        }
        assert!(!report.is_blocked());
        report.add(Severity::Blocker, "level", "b", "");
        assert!(report.is_blocked());
        assert_eq!((report.findings[0].code, report.omitted()), ("level", 7));
        assert!(!report.table().contains('\u{1b}'));
    }
}
