//! Translates one key of k3s's configuration, by the table in `docs/reference/k3s.md`.
//!
//! A key's row gives its *fate*: the key is kept, turned into a Caravel key, ignored, or refused.
//!
//! Some keys hold *entries* of the form `name=value`, as in `kubelet-arg: max-pods=250`. The entry
//! `max-pods` has a row of its own, which is looked up in the *scope* `kubelet-arg`.

use super::table::{self, Fate, TOP_LEVEL_SCOPE};
use caravel_api::cron::Schedule;
use serde_json::{Map, Value};

/// The result of translating a key or an entry. A `subject` names the key or entry in a message,
/// and never quotes a value that may be secret.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Set { key: String, value: String },
    Harmless { subject: String, reason: String },
    Refused { subject: String, remedy: String },
}

/// Whether k3s has the key and Caravel does not.
pub fn is_k3s_only(key: &str) -> bool {
    table::row_for_name(TOP_LEVEL_SCOPE, key).is_some_and(|row| row.fate != Fate::Same)
}

/// Translates a key for which [`is_k3s_only`] is true.
pub fn translate_key(key: &str, value: &Value) -> Vec<Outcome> {
    match value {
        Value::Null => Vec::new(),
        Value::String(text) => apply(TOP_LEVEL_SCOPE, "", key, text),
        Value::Array(items) => items
            .iter()
            .flat_map(|item| translate_key(key, item))
            .collect(),
        _ => vec![Outcome::Refused {
            subject: key.to_owned(),
            remedy: "write it as a string or a list of strings, not as a mapping".to_owned(),
        }],
    }
}

/// Translates the key or entry `name` by its row in `scope`. `parent` is the subject of the
/// enclosing key or entry, and is empty for a top-level key.
///
/// It calls itself for each entry, with `name` as the new scope. For example,
/// `kubelet-arg: feature-gates=ImageVolume=true` takes three calls:
///
/// ```text
/// scope           name            value                            fate
/// (top level)     kubelet-arg     feature-gates=ImageVolume=true   Entries
/// kubelet-arg     feature-gates   ImageVolume=true                 Entries
/// feature-gates   ImageVolume     true                             Harmless
/// ```
pub(super) fn apply(scope: &str, parent: &str, name: &str, value: &str) -> Vec<Outcome> {
    // `row_value` is set if the row is about one specific value, as in `name=value`.
    let Some((row, row_value)) = table::find(scope, name, value) else {
        return Vec::new();
    };
    let is_off = value.is_empty() || caravel_yaml::boolean(value) == Some(false);
    // A key that is switched off, such as `selinux: false`, asks for nothing. The exception is a
    // value with a row of its own, such as `tls-san-security=false`.
    if scope == TOP_LEVEL_SCOPE && is_off && row_value.is_none() {
        return Vec::new();
    }
    // The subject shows a value only if the table has it, because any other value may be secret.
    let shown = row_value
        .map(|value| format!("={value}"))
        .unwrap_or_default();
    let subject = format!("{parent} {name}{shown}").trim_start().to_owned();
    let text = row.text.to_owned();
    match (row.fate, name) {
        (Fate::Same, _) => vec![set(name, value)],
        (Fate::Mapped, _) => {
            let (key, fixed_value) = row.target();
            vec![set(key, fixed_value.unwrap_or(value))]
        }
        (Fate::Entries, _) => {
            // Commas separate only nested entries. `kubelet-arg: feature-gates=A=true,B=false` is
            // one entry of `kubelet-arg`, with the two nested entries `A` and `B`.
            let commas_separate = scope != TOP_LEVEL_SCOPE;
            let entries = value.split(|letter: char| commas_separate && letter == ',');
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
        // The remaining converted keys, such as `etcd-s3`, set nothing themselves. They change the
        // meaning of other keys, which `super::translate` handles.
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

/// Splits `name=value`. k3s also accepts `--name`, a name alone for `true`, and `name+=` or
/// `name-=`, which add to k3s's own value.
fn split(entry: &str) -> (&str, &str) {
    let entry = entry.trim().trim_start_matches('-');
    let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
    (name.trim_end_matches(['+', '-']), value)
}

/// Translates the fields of the KubeletConfiguration file that `kubelet-arg: config=FILE` names.
fn kubelet_file(subject: &str, path: &str) -> anyhow::Result<Vec<Outcome>> {
    let text = caravel_yaml::read_file(path)?;
    let mut fields: Map<String, Value> = caravel_yaml::from_str(&text)?;
    // Drop null fields and the type fields. Also drop `config`, which is not a valid field and
    // could make the file include itself.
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

/// Formats a field's value as the kubelet's flag would have it. `sign` separates a map's keys from
/// their values.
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
