//! Converts the value of one key of the configuration file into command-line flags, and checks each
//! flag's value with the flag's own clap parser.

use clap::{Arg, ArgAction, Command};
use serde_json::Value;
use std::error::Error as _;
use std::num::{IntErrorKind, ParseIntError};

/// Returns the flags for `key: value`, or all errors. Each error is the rest of a sentence that
/// begins with the key, such as "must be a single value, not a list".
pub(super) fn flags(arg: &Arg, key: &str, value: &Value) -> Result<Vec<String>, Vec<String>> {
    let is_switch = matches!(arg.get_action(), ArgAction::SetTrue);
    // `yes` and `off` are read as booleans only if the flag takes a boolean, because a node, for
    // example, may be named `no`.
    let choices = arg.get_possible_values();
    let is_boolean = is_switch
        || choices
            .iter()
            .map(|choice| choice.get_name())
            .eq(["true", "false"]);
    let boolean = value
        .as_str()
        .and_then(caravel_yaml::boolean)
        .filter(|_| is_boolean)
        .map(Value::Bool);
    let repeats = matches!(arg.get_action(), ArgAction::Append);
    let delimiter = arg.get_value_delimiter();
    let wrong = |expected: &str, found: &str| vec![format!("must be {expected}, not {found}")];
    let texts: Vec<String> = match boolean.as_ref().unwrap_or(value) {
        Value::Null => return Ok(Vec::new()),
        Value::Bool(is_set) if is_switch => {
            return Ok(Vec::from_iter(is_set.then(|| format!("--{key}"))));
        }
        _ if is_switch => {
            return Err(wrong(
                "true or false",
                value.as_str().unwrap_or("a list or mapping"),
            ));
        }
        Value::Array(items) if repeats || delimiter.is_some() => {
            let items: Option<_> = items
                .iter()
                .filter(|item| !item.is_null())
                .map(scalar)
                .collect();
            items.ok_or_else(|| wrong("a list of strings", "a nested list or mapping"))?
        }
        Value::Array(_) => return Err(wrong("a single value", "a list")),
        other => vec![scalar(other).ok_or_else(|| wrong("a single value", "a mapping"))?],
    };
    let mut items: Vec<&str> = match delimiter {
        Some(delimiter) => texts
            .iter()
            .flat_map(|text| text.split(delimiter))
            .map(str::trim)
            .collect(),
        None => texts.iter().map(String::as_str).collect(),
    };
    // Drop the empty items that stray commas produce. A single empty value is kept, because it may
    // mean "none".
    if delimiter.is_some() && items.len() > 1 {
        items.retain(|item| !item.is_empty());
    }
    let items: Vec<String> = items.into_iter().map(|item| decimal(arg, item)).collect();
    let errors: Vec<String> = items
        .iter()
        .filter_map(|item| parse_error(arg, item))
        .collect();
    if !errors.is_empty() {
        return Err(errors);
    }
    if repeats || items.is_empty() {
        return Ok(items.iter().map(|item| format!("--{key}={item}")).collect());
    }
    Ok(vec![format!("--{key}={}", items.join(","))])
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
