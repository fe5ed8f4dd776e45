//! Converts the settings of a k3s or kubeadm installation into keys of Caravel's configuration
//! file, which accepts the keys of k3s. It does no I/O.

pub(crate) mod k3s;
pub(crate) mod kubeadm;

use serde_json::{Map, Value};
use std::collections::BTreeMap;

pub type Mapping = Map<String, Value>;

#[derive(Debug, Default)]
pub struct Settings {
    pub keys: Mapping,
    /// The HTTP proxy variables of the old systemd service.
    pub environment: BTreeMap<String, String>,
    /// Each setting that is not carried over, with what to do about it.
    pub omitted: Vec<(String, &'static str)>,
}

/// Adds `value`, or its items, to the list at `key`.
pub fn append(keys: &mut Mapping, key: &str, value: Value) {
    let items = |value: Value| match value {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        single => vec![single],
    };
    let mut list = items(keys.remove(key).unwrap_or_default());
    for item in items(value) {
        if !list.contains(&item) {
            list.push(item);
        }
    }
    keys.insert(key.to_owned(), list.into());
}

/// Splits a line at spaces, with the quotes and escapes that systemd and a shell have in common.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) => word.get_or_insert_default().extend(characters.next()),
            ('\'' | '"', None) => {
                quote = Some(character);
                // A quote starts a word, so that `""` gives an empty one.
                word.get_or_insert_default();
            }
            (_, Some(open)) if character == open => quote = None,
            (_, None) if character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

/// The variables of an environment file.
fn variables(text: &str) -> BTreeMap<String, String> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.to_owned(), words(value).join(" ")))
        .collect()
}

/// Parses flags of the forms `--name=value`, `--name value` and `--name` into names and values. A
/// flag without a value gets `true`.
fn flags(words: &[String]) -> Vec<(String, String)> {
    let mut flags = Vec::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            continue;
        }
        let flag = word.trim_start_matches('-');
        let (name, value) = flag.split_once('=').unwrap_or_else(|| {
            let next = words.next_if(|next| !next.starts_with('-'));
            (flag, next.map_or("true", String::as_str))
        });
        flags.push((name.to_owned(), value.to_owned()));
    }
    flags
}
