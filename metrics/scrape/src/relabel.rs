//! Prometheus' relabeling, of scrape targets and of series. No rule can change the labels
//! `namespace`, `node` and `pod`, so a series cannot be attributed to another pod.
//!
//! A [`Relabeler`] is one compiled rule, and the function [`apply`] runs a list of them over a set
//! of labels. Tenants write the rules, so their length, their compiled size and the size of the
//! resulting labels are all limited.

mod go_regex;
mod page;

use std::borrow::Cow;
use std::collections::BTreeMap;

use md5::{Digest as _, Md5};
use regex::{Regex, RegexBuilder};

use crate::wire::Relabeling;
use crate::{TARGET_LABELS, names};

pub(crate) use page::PageRelabeler;

pub type Labels = BTreeMap<String, String>;

/// The size limit of the labels of one series or target, while rules are applied to them.
const MAX_LABEL_BYTES: usize = 32 * 1024;
/// Case-folding a large character class, as in `(?i)[\Wa]`, is slow. Each such class is charged to
/// [`Relabeler::size`] like an expression of this size, which takes as long to compile.
const FOLDED_CLASS_BYTES: usize = 256 << 10;
const MAX_FOLDED_CLASSES: usize = 16;
const SMALL_REGEX_BYTES: usize = 8 << 10;
const MAX_REGEX_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Replace,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    Lowercase,
    Uppercase,
    HashMod,
    LabelMap,
    LabelKeep,
    LabelDrop,
}

/// A validated and compiled relabeling rule.
#[derive(Clone, Debug)]
pub struct Relabeler {
    action: Action,
    regex: Regex,
    /// The rule as it was configured.
    pub written: Relabeling,
    /// The approximate memory of the compiled expression, in bytes.
    pub size: usize,
}

/// Why a rule is invalid. The message starts with the name of the field.
#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    #[error("{0}: Required value")]
    Required(&'static str),
    #[error("action: {0:?} is not supported")]
    Action(String),
    #[error("{0}: longer than {1}")]
    TooLong(&'static str, usize),
    #[error("regex: ignores case in more than {MAX_FOLDED_CLASSES} Unicode classes")]
    TooManyClasses,
    #[error("regex: {0}")]
    Regex(#[source] regex::Error),
}

impl Relabeler {
    /// # Errors
    /// A field is invalid or not supported. The message names the field.
    pub fn new(written: Relabeling) -> Result<Self, RuleError> {
        let (action, needs_target) = match written.action.to_lowercase().as_str() {
            "replace" => (Action::Replace, true),
            "keep" => (Action::Keep, false),
            "drop" => (Action::Drop, false),
            "keepequal" => (Action::KeepEqual, true),
            "dropequal" => (Action::DropEqual, true),
            "lowercase" => (Action::Lowercase, true),
            "uppercase" => (Action::Uppercase, true),
            "hashmod" if written.modulus == 0 => return Err(RuleError::Required("modulus")),
            "hashmod" => (Action::HashMod, true),
            "labelmap" => (Action::LabelMap, false),
            "labelkeep" => (Action::LabelKeep, false),
            "labeldrop" => (Action::LabelDrop, false),
            other => return Err(RuleError::Action(other.to_owned())),
        };
        if needs_target && written.target_label.is_empty() {
            return Err(RuleError::Required("targetLabel"));
        }
        for (field, length, most) in [
            ("sourceLabels", written.source_labels.len(), 16),
            ("separator", written.separator.len(), 16),
            ("targetLabel", written.target_label.len(), 256),
            ("replacement", written.replacement.len(), 256),
            ("regex", written.regex.len(), 4096),
        ] {
            if length > most {
                return Err(RuleError::TooLong(field, most));
            }
        }
        let expression = go_regex::translate(&written.regex);
        // Count the large character classes that need case folding. A negated class counts as
        // large.
        let folded = caravel_cel::folded_classes(&expression, &["[^"]);
        if folded > MAX_FOLDED_CLASSES {
            return Err(RuleError::TooManyClasses);
        }
        // As in Prometheus, the expression is anchored, and a dot also matches a newline.
        let anchored = format!("^(?s:{expression})$");
        let compile = |size_limit| RegexBuilder::new(&anchored).size_limit(size_limit).build();
        // Try the small size limit first. The limit that suffices serves as the estimate of the
        // compiled expression's memory.
        let (size, regex) = match compile(SMALL_REGEX_BYTES) {
            Ok(regex) => (SMALL_REGEX_BYTES, Ok(regex)),
            Err(_) => (MAX_REGEX_BYTES, compile(MAX_REGEX_BYTES)),
        };
        let regex = regex.map_err(RuleError::Regex)?;
        Ok(Self {
            action,
            regex,
            written,
            size: size + folded * FOLDED_CLASS_BYTES,
        })
    }

    /// Expands a template with the groups of `text`. Returns `None` if `text` does not match.
    fn expand(&self, text: &str, template: &str) -> Option<String> {
        let mut out = String::new();
        self.regex.captures(text)?.expand(template, &mut out);
        Some(out)
    }

    /// The length of the text that the rule examines: its source labels, or the names of all
    /// labels.
    fn input_bytes(&self, labels: &Labels) -> usize {
        if let Action::LabelMap | Action::LabelKeep | Action::LabelDrop = self.action {
            return labels.keys().map(String::len).sum();
        }
        let length = |name: &String| {
            let value = labels.get(&*escaped(name));
            value.map_or(0, String::len) + self.written.separator.len()
        };
        self.written.source_labels.iter().map(length).sum()
    }

    /// Applies the rule, and returns false if it drops the series or target.
    fn apply(&self, labels: &mut Labels) -> bool {
        let value = |name: &String| {
            let found = labels.get(&*escaped(name));
            found.map_or("", String::as_str)
        };
        // `source` is the joined values of the source labels, such as `shop;web`.
        let sources: Vec<&str> = self.written.source_labels.iter().map(value).collect();
        let source = sources.join(&self.written.separator);
        let (target, replacement) = (&self.written.target_label, &self.written.replacement);
        match self.action {
            Action::Keep => return self.regex.is_match(&source),
            Action::Drop => return !self.regex.is_match(&source),
            Action::KeepEqual => return source == value(target),
            Action::DropEqual => return source != value(target),
            Action::Replace => {
                if let Some(new) = self.expand(&source, replacement) {
                    // The target label's name may refer to the expression's groups too.
                    let target = self.expand(&source, target).unwrap_or_default();
                    set(labels, &target, new);
                }
            }
            Action::Lowercase => set(labels, target, source.chars().map(lowercase).collect()),
            Action::Uppercase => set(labels, target, source.chars().map(uppercase).collect()),
            Action::HashMod => {
                // The cast below keeps the last 8 bytes of the MD5 sum, as Prometheus does.
                let hash = u128::from_be_bytes(Md5::digest(source.as_bytes()).into());
                set(
                    labels,
                    target,
                    (hash as u64 % self.written.modulus).to_string(),
                );
            }
            Action::LabelMap => {
                let mapped = labels.iter().filter_map(|(name, value)| {
                    Some((self.expand(name, replacement)?, value.clone()))
                });
                for (name, value) in mapped.collect::<Vec<_>>() {
                    set(labels, &name, value);
                }
            }
            Action::LabelKeep => labels.retain(|name, _| self.regex.is_match(name)),
            Action::LabelDrop => labels.retain(|name, _| !self.regex.is_match(name)),
        }
        true
    }
}

/// Replaces the characters that are invalid in a label name.
fn escaped(name: &str) -> Cow<'_, str> {
    let allow_colons = false;
    names::escaped(name, allow_colons)
}

/// Sets a label, with invalid characters in its name replaced by `_`. An empty value removes the
/// label.
fn set(labels: &mut Labels, name: &str, value: String) {
    let name = escaped(name);
    if value.is_empty() {
        labels.remove(&*name);
    } else if !name.is_empty() {
        labels.insert(name.into_owned(), value);
    }
}

/// Maps a character to exactly one character, as Go does. Rust's mapping can yield several.
fn lowercase(character: char) -> char {
    character.to_lowercase().next().unwrap_or(character)
}

fn uppercase(character: char) -> char {
    let mut mapped = character.to_uppercase();
    match (mapped.next(), mapped.next()) {
        (Some(one), None) => one,
        _ => character,
    }
}

/// `app.kubernetes.io/name` becomes `app_kubernetes_io_name`.
pub fn label_name(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

fn total_bytes(labels: &Labels) -> usize {
    labels
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum()
}

/// Why the labels that the rules produce are rejected.
#[derive(Debug, thiserror::Error)]
pub enum RelabelError {
    #[error("labels of more than {MAX_LABEL_BYTES} bytes")]
    TooLarge,
    #[error("changing the label {0} is not supported")]
    TargetLabel(&'static str),
}

/// Applies all rules, and returns the resulting labels, or `None` if a rule drops the series or
/// target. `pod_identity` holds the pod's namespace, node and name. The rules see these as the
/// labels [`TARGET_LABELS`], which are removed from the result. `work` is increased by the bytes
/// that the rules read and write, so that the caller can limit the total cost.
///
/// # Errors
/// The labels grow too large, or a rule changes one of the [`TARGET_LABELS`].
pub fn apply(
    rules: &[Relabeler],
    pod_identity: &[String; 3],
    mut labels: Labels,
    work: &mut usize,
) -> Result<Option<Labels>, RelabelError> {
    labels.extend(
        TARGET_LABELS
            .map(String::from)
            .into_iter()
            .zip(pod_identity.clone()),
    );
    labels.retain(|_, value| !value.is_empty());
    let mut size = total_bytes(&labels);
    *work += size;
    for rule in rules {
        if size > MAX_LABEL_BYTES {
            break;
        }
        *work += rule.input_bytes(&labels);
        if !rule.apply(&mut labels) {
            return Ok(None);
        }
        let new_size = total_bytes(&labels);
        *work += new_size.saturating_sub(size);
        size = new_size;
    }
    // The limit bounds the cost of the rules, so it does not apply if there are none.
    if size > MAX_LABEL_BYTES && !rules.is_empty() {
        return Err(RelabelError::TooLarge);
    }
    // A rule may delete one of the pod's labels, but must not give it another value.
    for (name, own) in TARGET_LABELS.iter().zip(pod_identity) {
        if labels.remove(*name).is_some_and(|value| value != *own) {
            return Err(RelabelError::TargetLabel(name));
        }
    }
    Ok(Some(labels))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regex_case_folding_counts_towards_the_size_of_a_relabeling_rule() {
        let size = |classes| {
            let regex = format!("(?i){}", r"[\Wa]".repeat(classes));
            let written = Relabeling {
                action: "keep".into(),
                regex,
                ..Relabeling::default()
            };
            Relabeler::new(written).map(|relabeler| relabeler.size)
        };
        assert!(size(2).unwrap() > 2 * FOLDED_CLASS_BYTES);
        assert!(size(100).unwrap_err().to_string().contains("ignores case"));
    }
}
