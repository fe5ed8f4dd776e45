//! The findings of `caravel migrate check`, and their text.

use std::collections::BTreeMap;
use std::fmt::Display;

/// The maximum number of subjects that are listed for one message. The rest are counted.
const MAX_LISTED: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    CarriedOver,
    /// A built-in component of Caravel takes over.
    Replaced,
    StoppedOrLost,
    Warning,
    Blocker,
}

/// For each message, its *subjects*: the objects, files or settings that it applies to.
#[derive(Debug, Default)]
pub struct Report(BTreeMap<(Section, String), Vec<String>>);

impl Report {
    pub fn add(&mut self, section: Section, subject: impl Display, message: impl Display) {
        let subjects = self.0.entry((section, message.to_string())).or_default();
        subjects.push(subject.to_string());
    }

    pub fn is_blocked(&self) -> bool {
        self.subjects(Section::Blocker).next().is_some()
    }

    pub fn subjects(&self, section: Section) -> impl Iterator<Item = &str> {
        let findings = self.0.iter().filter(move |((of, _), _)| *of == section);
        findings.flat_map(|(_, subjects)| subjects.iter().map(String::as_str))
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut current = None;
        for ((section, message), subjects) in &self.0 {
            if current.replace(*section) != Some(*section) {
                let title = match section {
                    Section::CarriedOver => "MOVES",
                    Section::Replaced => "REPLACED BY CARAVEL",
                    Section::StoppedOrLost => "ENDED BY THE MOVE",
                    Section::Warning => "WARNINGS",
                    Section::Blocker => "BLOCKERS",
                };
                lines.extend([String::new(), title.to_owned()]);
            }
            lines.push(format!("  {message}"));
            lines.extend(
                subjects
                    .iter()
                    .take(MAX_LISTED)
                    .map(|subject| format!("      {subject}")),
            );
            if subjects.len() > MAX_LISTED {
                lines.push(format!("      and {} more", subjects.len() - MAX_LISTED));
            }
        }
        lines
    }
}
