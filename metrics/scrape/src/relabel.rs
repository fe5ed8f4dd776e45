//! Prometheus' relabeling, of targets and of series. No rule can move a series to another pod, namespace or node.

use std::collections::{BTreeMap, HashMap, HashSet};

use regex::{Regex, RegexBuilder};

use crate::wire::{Monitored, Relabeling};
use crate::{NAME, Series, TARGET_LABELS, names};

pub type Labels = BTreeMap<String, String>;

/// The size limit of one series' labels.
const MOST_BYTES: usize = 16 * 1024;
/// The size limit of all labels of a page after relabeling.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// The cost that is charged for case-folding one large character class, which takes as long as
/// compiling an expression of this size.
const FOLDED_CLASS_BYTES: usize = 256 << 10;
const MOST_FOLDED_CLASSES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Replace,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    Lowercase,
    Uppercase,
    LabelMap,
    LabelKeep,
    LabelDrop,
}

/// A validated and compiled relabeling rule.
#[derive(Clone, Debug)]
pub struct Relabeler {
    action: Action,
    regex: Regex,
    pub written: Relabeling,
    /// The approximate memory of the compiled expression, in bytes.
    pub size: usize,
}

impl Relabeler {
    /// # Errors
    /// A field is invalid or not supported. The message names it.
    pub fn new(written: Relabeling) -> Result<Self, String> {
        let (action, needs_target) = match written.action.to_lowercase().as_str() {
            "replace" => (Action::Replace, true),
            "keep" => (Action::Keep, false),
            "drop" => (Action::Drop, false),
            "keepequal" => (Action::KeepEqual, true),
            "dropequal" => (Action::DropEqual, true),
            "lowercase" => (Action::Lowercase, true),
            "uppercase" => (Action::Uppercase, true),
            "labelmap" => (Action::LabelMap, false),
            "labelkeep" => (Action::LabelKeep, false),
            "labeldrop" => (Action::LabelDrop, false),
            other => return Err(format!("action: {other:?} is not supported")),
        };
        let target = &written.target_label;
        if needs_target && (target.is_empty() || label_name(target) != *target) {
            return Err(format!("targetLabel: {target:?} is not a label name"));
        }
        for (field, length, most) in [
            ("sourceLabels", written.source_labels.len(), 16),
            ("separator", written.separator.len(), 16),
            ("replacement", written.replacement.len(), 256),
            ("regex", written.regex.len(), 4096),
        ] {
            if length > most {
                return Err(format!("{field}: longer than {most}"));
            }
        }
        let folded = caravel_cel::folded_classes(&written.regex, &[r"\w", "[^"]);
        if folded > MOST_FOLDED_CLASSES {
            return Err(format!(
                "regex: ignores case in more than {MOST_FOLDED_CLASSES} Unicode classes"
            ));
        }
        let compile = |size| {
            (
                size,
                RegexBuilder::new(&format!("^(?s:{})$", written.regex))
                    .size_limit(size)
                    .build(),
            )
        };
        let (size, regex) = match compile(8 << 10) {
            (_, Err(_)) => compile(512 << 10),
            small => small,
        };
        let regex = regex.map_err(|error| format!("regex: {error}"))?;
        Ok(Self {
            action,
            regex,
            written,
            size: size + folded * FOLDED_CLASS_BYTES,
        })
    }

    fn replaced(&self, text: &str) -> Option<String> {
        let mut out = String::new();
        self.regex
            .captures(text)?
            .expand(&self.written.replacement, &mut out);
        Some(out)
    }

    /// Applies the rule, and returns false if it drops the series or target.
    fn apply(&self, labels: &mut Labels) -> bool {
        let value = |name: &String| labels.get(name).map_or("", String::as_str);
        let sources: Vec<&str> = self.written.source_labels.iter().map(value).collect();
        let source = sources.join(&self.written.separator);
        let target = &self.written.target_label;
        match self.action {
            Action::Keep => return self.regex.is_match(&source),
            Action::Drop => return !self.regex.is_match(&source),
            Action::KeepEqual => return source == value(target),
            Action::DropEqual => return source != value(target),
            Action::Replace => {
                labels.extend(self.replaced(&source).map(|new| (target.clone(), new)))
            }
            Action::Lowercase => labels.extend([(target.clone(), source.to_lowercase())]),
            Action::Uppercase => labels.extend([(target.clone(), source.to_uppercase())]),
            Action::LabelMap => {
                let mapped = labels
                    .iter()
                    .filter_map(|(name, value)| Some((self.replaced(name)?, value.clone())));
                labels.extend(mapped.collect::<Vec<_>>());
            }
            Action::LabelKeep => labels.retain(|name, _| self.regex.is_match(name)),
            Action::LabelDrop => labels.retain(|name, _| !self.regex.is_match(name)),
        }
        true
    }
}

/// `app.kubernetes.io/name` becomes `app_kubernetes_io_name`.
pub fn label_name(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

fn bytes(labels: &Labels) -> usize {
    labels
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum()
}

/// Applies all rules, and returns the resulting labels, or `None` if a rule drops them. The rules
/// see `owner` as the values of [`TARGET_LABELS`], which are removed from the result.
///
/// # Errors
/// The labels grow too large, or a rule changes one of the [`TARGET_LABELS`].
pub fn apply(
    rules: &[Relabeler],
    owner: &[String; 3],
    mut labels: Labels,
) -> Result<Option<Labels>, String> {
    labels.extend(
        TARGET_LABELS
            .map(String::from)
            .into_iter()
            .zip(owner.clone()),
    );
    for rule in rules {
        if !rule.apply(&mut labels) {
            return Ok(None);
        }
        if bytes(&labels) > MOST_BYTES {
            return Err(format!("labels of more than {MOST_BYTES} bytes"));
        }
    }
    labels.retain(|_, value| !value.is_empty());
    for (name, own) in TARGET_LABELS.iter().zip(owner) {
        if labels.remove(*name).is_some_and(|value| value != *own) {
            return Err(format!("changing the label {name} is not supported"));
        }
    }
    Ok(Some(labels))
}

/// Adds the monitor's labels to a page's series, and applies its `metricRelabelings`. `is_late` is
/// called once per series, and aborts the work if it returns true.
///
/// # Errors
/// A rule fails or a limit is exceeded. The whole page is then discarded.
pub fn page(
    monitored: &Monitored,
    owner: &[String; 3],
    samples: HashMap<Series, f64>,
    is_late: impl Fn() -> bool,
) -> Result<HashMap<Series, f64>, String> {
    let rules = monitored.relabelings.iter().cloned().map(Relabeler::new);
    let rules = rules.collect::<Result<Vec<_>, _>>()?;
    let (mut kept, mut size) = (HashMap::new(), 0);
    for (series, value) in samples {
        if is_late() {
            return Err("metricRelabelings: they take too long for this many series".into());
        }
        let labels = apply(&rules, owner, merged(monitored, &series));
        let Some(mut labels) = labels.map_err(|why| format!("metricRelabelings: {why}"))? else {
            continue;
        };
        size += bytes(&labels);
        if size > MAX_PAGE_BYTES {
            return Err(format!("more than {} MiB of labels", MAX_PAGE_BYTES >> 20));
        }
        // A page is scraped once for all Services of its pod, and the server adds this label for
        // each of them.
        labels.retain(|name, value| name != "service" || *value != monitored.service);
        let name = labels.remove(NAME);
        let pairs = labels
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();
        let new = name
            .as_deref()
            .and_then(|name| Series::new(&names::escaped(name, true), pairs));
        let new = new.ok_or_else(|| {
            format!("metricRelabelings: {series} has no name left, or too long a label")
        })?;
        if kept.insert(new.clone(), value).is_some() {
            return Err(format!("metricRelabelings: several series become {new}"));
        }
    }
    match monitored.sample_limit {
        limit @ 1.. if kept.len() as u64 > limit => {
            Err(format!("sample limit exceeded: more than {limit} series"))
        }
        _ => Ok(kept),
    }
}

/// Renames a page's own `service` label to `exported_service`. It is used for pods that Services
/// select, where `service` names those Services.
///
/// # Errors
/// The longer label name exceeds the length limit.
pub fn export_service(samples: HashMap<Series, f64>) -> Result<HashMap<Series, f64>, String> {
    let export = |(series, value): (Series, f64)| {
        if series.label("service").is_none() {
            return Ok((series, value));
        }
        let taken: HashSet<&str> = series.labels().map(|(name, _)| name).collect();
        let mut free = "exported_service".to_owned();
        while taken.contains(&*free) {
            free.insert_str(0, "exported_");
        }
        let labels = series
            .labels()
            .map(|(name, value)| (if name == "service" { &*free } else { name }, value));
        let renamed = Series::new(series.name(), labels.collect());
        Ok((renamed.ok_or("the label service cannot be renamed")?, value))
    };
    samples.into_iter().map(export).collect()
}

fn merged(monitored: &Monitored, series: &Series) -> Labels {
    let mut labels = monitored.labels.clone();
    for (own, value) in series.labels() {
        let mut name = own.to_owned();
        while !monitored.honor_labels
            && (labels.contains_key(&name) || (name != own && series.label(&name).is_some()))
        {
            name.insert_str(0, "exported_");
        }
        labels.insert(name, value.to_owned());
    }
    labels.insert(NAME.into(), series.name().into());
    labels
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exposition::{Format, parse};

    fn outcome(monitored: &Monitored, text: &str) -> String {
        let samples = parse(Format::Text, text.as_bytes(), true, 9).unwrap();
        page(
            monitored,
            &["shop", "n1", "web"].map(String::from),
            samples,
            || false,
        )
        .map_or_else(
            |why| why,
            |page| {
                let mut all: Vec<_> = page.keys().map(Series::to_string).collect();
                all.sort();
                all.join(" ").replace('"', "")
            },
        )
    }

    #[test]
    fn actions() {
        // Action, source, regex, target, replacement.
        for (rule, expected) in [
            ("keep c a - -", "x{c=a}"),
            ("Drop c a - -", "x{c=aB}"),
            ("keepequal c - c -", "x{c=a} x{c=aB}"),
            ("dropequal c - c -", ""),
            ("replace c a(.) __name__ y_$1", "x{c=a} y_B{c=aB}"),
            ("replace pod (.*) p $1", "x{c=a,p=web} x{c=aB,p=web}"),
            ("replace c a(.) __name__ y{$1}+z", "x{c=a} y_B__z{c=aB}"),
            ("lowercase c - c -", "x{c=a} x{c=ab}"),
            ("uppercase c - c -", "x{c=A} x{c=AB}"),
            ("labelmap - c - d", "x{c=a,d=a} x{c=aB,d=aB}"),
            ("labelkeep - c|__name__ - -", "x{c=a} x{c=aB}"),
            (
                "labeldrop - c - -",
                "metricRelabelings: several series become x",
            ),
            (
                "labelmap - c - pod",
                "metricRelabelings: changing the label pod is not supported",
            ),
            ("hashmod c - d -", "action: \"hashmod\" is not supported"),
        ] {
            let word = |at| rule.split(' ').nth(at).unwrap().to_owned();
            let relabelings = vec![Relabeling {
                action: word(0),
                source_labels: vec![word(1)],
                separator: ";".into(),
                regex: word(2),
                target_label: word(3),
                replacement: word(4),
            }];
            let monitored = Monitored {
                relabelings,
                ..Monitored::default()
            };
            assert_eq!(
                outcome(&monitored, "x{c=\"a\"} 1\nx{c=\"aB\"} 2\n"),
                expected,
                "{rule}"
            );
        }
    }

    #[test]
    fn target_labels_and_the_sample_limit() {
        let mut monitored = Monitored {
            labels: [("job".into(), "j".into())].into(),
            sample_limit: 1,
            ..Monitored::default()
        };
        let text = "x{job=\"own\"} 1\n";
        assert_eq!(outcome(&monitored, text), "x{exported_job=own,job=j}");
        monitored.honor_labels = true;
        assert_eq!(outcome(&monitored, text), "x{job=own}");
        assert!(outcome(&monitored, "x 1\ny 1\n").starts_with("sample limit exceeded"));
    }

    #[test]
    fn case_folding_counts_towards_a_relabelings_size() {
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
        assert!(size(100).unwrap_err().contains("ignores case"));
    }

    #[test]
    fn the_own_service_label_is_exported() {
        let samples = parse(
            Format::Text,
            b"x{service=\"a\",exported_service=\"b\"} 1\n",
            true,
            9,
        )
        .unwrap();
        let renamed = export_service(samples.clone()).unwrap();
        assert_eq!(
            renamed.keys().next().unwrap().to_string(),
            r#"x{exported_exported_service="a",exported_service="b"}"#
        );
        let late = page(&Monitored::default(), &Default::default(), samples, || true);
        assert!(late.unwrap_err().contains("too long"));
    }
}
