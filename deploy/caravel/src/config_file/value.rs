//! Converts the value of one key of the configuration file into command-line flags, and checks each
//! flag's value with the flag's own clap parser. The result depends on the kind of flag:
//!
//! ```text
//! switch            log-json: yes                  --log-json
//! single value      peer-port: 0x10                --peer-port=16
//! repeatable        tls-san: a, b                  --tls-san=a --tls-san=b
//! comma-separated   node-ip: [10.0.0.1, fd00::1]   --node-ip=10.0.0.1,fd00::1
//! ```
//!
//! The file's scalars arrive as strings, even numbers and booleans. The flag gives them a type.

use clap::{Arg, ArgAction, Command};
use serde_json::Value;
use std::error::Error as _;
use std::num::{IntErrorKind, ParseIntError};

/// Returns the flags for `key: value`, or all errors. Each error is the rest of a sentence that
/// begins with the key, such as "must be a single value, not a list".
pub(super) fn flags(arg: &Arg, key: &str, value: &Value) -> Result<Vec<String>, Vec<String>> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        return switch_flags(key, value);
    }
    let texts = texts_of(arg, value)?;
    let items: Vec<String> = split(&texts, arg.get_value_delimiter())
        .into_iter()
        .map(|item| decimal(arg, item))
        .collect();
    let errors: Vec<String> = items
        .iter()
        .filter_map(|item| parse_error(arg, item))
        .collect();
    if !errors.is_empty() {
        return Err(errors);
    }
    // A repeatable flag is written once for each item. An empty list produces no flag.
    if is_repeatable(arg) || items.is_empty() {
        return Ok(items.iter().map(|item| format!("--{key}={item}")).collect());
    }
    Ok(vec![format!("--{key}={}", items.join(","))])
}

/// Returns `--key` for a true value, and no flag for a false one.
fn switch_flags(key: &str, value: &Value) -> Result<Vec<String>, Vec<String>> {
    match value.as_bool().or_else(|| spelled_boolean(value)) {
        Some(true) => Ok(vec![format!("--{key}")]),
        Some(false) => Ok(Vec::new()),
        None => {
            let found = value.as_str().unwrap_or("a list or mapping");
            Err(must_be("true or false", found))
        }
    }
}

/// Checks that the value has a shape that the flag accepts, and returns its strings.
fn texts_of(arg: &Arg, value: &Value) -> Result<Vec<String>, Vec<String>> {
    // `yes` and `off` are read as booleans only if the flag takes a boolean, because a node, for
    // example, may be named `no`.
    if takes_boolean(arg)
        && let Some(boolean) = spelled_boolean(value)
    {
        return Ok(vec![boolean.to_string()]);
    }
    let takes_list = is_repeatable(arg) || arg.get_value_delimiter().is_some();
    match value {
        Value::Array(list) if takes_list => {
            let texts: Option<Vec<String>> = list
                .iter()
                .filter(|item| !item.is_null())
                .map(scalar)
                .collect();
            texts.ok_or_else(|| must_be("a list of strings", "a nested list or mapping"))
        }
        Value::Array(_) => Err(must_be("a single value", "a list")),
        other => match scalar(other) {
            Some(text) => Ok(vec![text]),
            None => Err(must_be("a single value", "a mapping")),
        },
    }
}

/// Splits each text at the flag's delimiter, if the flag has one.
fn split(texts: &[String], delimiter: Option<char>) -> Vec<&str> {
    let Some(delimiter) = delimiter else {
        return texts.iter().map(String::as_str).collect();
    };
    let mut items: Vec<&str> = texts
        .iter()
        .flat_map(|text| text.split(delimiter))
        .map(str::trim)
        .collect();
    // Drop the empty items that stray commas produce. A single empty value is kept, because it may
    // mean "none".
    if items.len() > 1 {
        items.retain(|item| !item.is_empty());
    }
    items
}

fn is_repeatable(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

fn takes_boolean(arg: &Arg) -> bool {
    let choices = arg.get_possible_values();
    let names = choices.iter().map(|choice| choice.get_name());
    names.eq(["true", "false"])
}

/// Reads a string such as `true`, `yes` or `off` as a boolean.
fn spelled_boolean(value: &Value) -> Option<bool> {
    value.as_str().and_then(caravel_yaml::boolean)
}

fn must_be(expected: &str, found: &str) -> Vec<String> {
    vec![format!("must be {expected}, not {found}")]
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// Converts YAML's other spellings of a number, such as `0x10` and `1_000`, to decimal if the flag
/// accepts only the decimal form. Any other text is returned unchanged.
fn decimal(arg: &Arg, text: &str) -> String {
    match caravel_yaml::from_str(text) {
        Ok(Value::Number(number))
            if parse_error(arg, text).is_some()
                && parse_error(arg, &number.to_string()).is_none() =>
        {
            number.to_string()
        }
        _ => text.to_owned(),
    }
}

/// Returns the reason why the parser of `arg` rejects `text`, if it does.
fn parse_error(arg: &Arg, text: &str) -> Option<String> {
    // Run the parser through a command that has only this one flag.
    let alone = Arg::new("value")
        .long("value")
        .value_parser(arg.get_value_parser().clone())
        .ignore_case(arg.is_ignore_case_set());
    let error = Command::new("caravel")
        .arg(alone)
        .try_get_matches_from(["caravel", &format!("--value={text}")])
        .err()?;
    let choices = arg.get_possible_values();
    let why = match error.source() {
        Some(cause) => match cause.downcast_ref().map(ParseIntError::kind) {
            Some(IntErrorKind::InvalidDigit) => "expected a whole number".to_owned(),
            _ => cause.to_string(),
        },
        None if choices.is_empty() => "it must not be empty".to_owned(),
        None => format!(
            "expected one of {}",
            Vec::from_iter(choices.iter().map(|choice| choice.get_name())).join(", ")
        ),
    };
    // Flags with `hide_env_values` hold secrets, so the message omits their value.
    let shown = if arg.is_hide_env_values_set() {
        String::new()
    } else {
        format!(" {text:?}")
    };
    Some(format!("has an invalid value{shown}: {why}"))
}
