//! The findings of `caravel migrate check`, and their text.

use std::collections::BTreeMap;
use std::fmt::Display;

/// The most subjects that are named for one message. The rest are counted.
const NAMED: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    Moves,
    Replaced,
    Ends,
    Warning,
    Blocker,
}

/// The subjects of each message.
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
                    Section::Moves => "MOVES",
                    Section::Replaced => "REPLACED BY CARAVEL",
                    Section::Ends => "ENDED BY THE MOVE",
                    Section::Warning => "WARNINGS",
                    Section::Blocker => "BLOCKERS",
                };
                lines.extend([String::new(), title.to_owned()]);
            }
            lines.push(format!("  {message}"));
            lines.extend(
                subjects
                    .iter()
                    .take(NAMED)
                    .map(|subject| format!("      {subject}")),
            );
            if subjects.len() > NAMED {
                lines.push(format!("      and {} more", subjects.len() - NAMED));
            }
        }
        lines
    }
}
