//! Applies the table to one key of k3s, down to the entries of `kubelet-arg` and the gates of `feature-gates`.

use super::table::{self, Fate, KEYS};
use caravel_api::cron::Schedule;
use serde_json::{Map, Value};

/// What becomes of a key or an entry. A subject names it, and never quotes a value that may be secret.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Set { key: String, value: String },
    Harmless { subject: String, reason: String },
    Refused { subject: String, remedy: String },
}

/// Whether k3s has the key and Caravel does not.
pub fn is_foreign(key: &str) -> bool {
    table::about(KEYS, key).is_some_and(|row| row.fate != Fate::Same)
}

/// The outcomes of a key that [`is_foreign`].
pub fn judge(key: &str, value: &Value) -> Vec<Outcome> {
    match value {
        Value::Null => Vec::new(),
        Value::String(text) => apply(KEYS, "", key, text),
        Value::Array(items) => items.iter().flat_map(|item| judge(key, item)).collect(),
        _ => vec![Outcome::Refused {
            subject: key.to_owned(),
            remedy: "write it as a string or a list of strings, not as a mapping".to_owned(),
        }],
    }
}

/// `parent` is the subject of the key or entry that contains this one.
pub(super) fn apply(scope: &str, parent: &str, name: &str, value: &str) -> Vec<Outcome> {
    let Some((row, matched)) = table::find(scope, name, value) else {
        return Vec::new();
    };
    let is_off = value.is_empty() || caravel_yaml::boolean(value) == Some(false);
    if scope == KEYS && is_off && matched.is_none() {
        return Vec::new();
    }
    let shown = matched.map(|value| format!("={value}")).unwrap_or_default();
    let subject = format!("{parent} {name}{shown}").trim_start().to_owned();
    let text = row.text.to_owned();
    match (row.fate, name) {
        (Fate::Same, _) => vec![set(name, value)],
        (Fate::Mapped, _) => {
            let (key, fixed) = row.target();
            vec![set(key, fixed.unwrap_or(value))]
        }
        (Fate::Entries, _) => {
            // An entry of `kubelet-arg` may contain commas, but the items within one are separated by them.
            let entries = value.split(|letter: char| letter == ',' && scope != KEYS);
            let entries = entries.filter(|entry| !entry.trim().is_empty()).map(split);
            let outcomes = entries.flat_map(|(entry, value)| apply(name, &subject, entry, value));
            outcomes.collect()
        }
        (Fate::Converted, "config") => kubelet_file(&subject, value).unwrap_or_else(|error| {
            let remedy = format!("correct the file {value}: {error}");
            vec![Outcome::Refused { subject, remedy }]
        }),
        (Fate::Converted, "etcd-snapshot-schedule-cron") => match shortest_gap(value) {
            Some(seconds) => vec![set("snapshot-interval", &format!("{seconds}s"))],
            None => {
                let remedy = "correct the schedule, or use `snapshot-interval`".to_owned();
                vec![Outcome::Refused { subject, remedy }]
            }
        },
        // These change the meaning of other keys, which `translate` sees to.
        (Fate::Converted, _) => Vec::new(),
        (Fate::Harmless, _) => vec![Outcome::Harmless {
            subject,
            reason: text,
        }],
        (Fate::Refused, _) => vec![Outcome::Refused {
            subject,
            remedy: text,
        }],
    }
}

fn set(key: &str, value: &str) -> Outcome {
    Outcome::Set {
        key: key.to_owned(),
        value: value.to_owned(),
    }
}

/// Splits `name=value`. k3s also takes `--name`, a name alone for `true`, and `+=` and `-=` to extend its own value.
fn split(entry: &str) -> (&str, &str) {
    let entry = entry.trim().trim_start_matches('-');
    let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
    (name.trim_end_matches(['+', '-']), value)
}

fn kubelet_file(subject: &str, path: &str) -> anyhow::Result<Vec<Outcome>> {
    let text = caravel_yaml::read_file(path)?;
    let mut fields: Map<String, Value> = caravel_yaml::from_str(&text)?;
    // `config` is not a field, and would make a file read itself.
    fields.retain(|name, value| {
        !value.is_null() && !["apiVersion", "kind", "config"].contains(&name.as_str())
    });
    let outcomes = fields.iter().flat_map(|(name, value)| {
        let is_threshold = name == "evictionHard" || name == "evictionSoft";
        let value = as_flag(value, if is_threshold { '<' } else { '=' });
        apply("kubelet-arg", subject, name, &value)
    });
    Ok(outcomes.collect())
}

/// A field's value as the kubelet's flag would have it.
fn as_flag(value: &Value, sign: char) -> String {
    let items: Vec<String> = match value {
        Value::String(text) => return text.clone(),
        Value::Array(items) => items.iter().map(|item| as_flag(item, sign)).collect(),
        Value::Object(entries) => entries
            .iter()
            .map(|(name, item)| format!("{name}{sign}{}", as_flag(item, sign)))
            .collect(),
        other => return other.to_string(),
    };
    items.join(",")
}

/// The shortest time between two of a schedule's first hundred runs, in seconds.
fn shortest_gap(schedule: &str) -> Option<i64> {
    let schedule = Schedule::parse(schedule).ok()?;
    let first = schedule.next(jiff::Timestamp::UNIX_EPOCH);
    let runs = std::iter::successors(first, |run| schedule.next(*run)).take(100);
    let seconds: Vec<i64> = runs.map(|run| run.as_second()).collect();
    seconds.windows(2).map(|pair| pair[1] - pair[0]).min()
}
