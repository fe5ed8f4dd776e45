//! The query of a log search, parsed from the parameters of `pods/log?report=search`.

use caravel_api::Selector;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::pattern::Pattern;
use crate::workload::Workload;

/// The pod name in a request's path that means all pods of the namespace. It is not a valid name
/// for a real pod.
pub const ALL_PODS: &str = "-";
pub const DEFAULT_LINES: usize = 1000;
pub const MAX_LINES: usize = 10_000;
const MAX_PARAMETER_BYTES: usize = 4096;
const MAX_POD_NAME_BYTES: usize = 253;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{parameter} {problem}")]
pub struct BadQuery {
    pub parameter: &'static str,
    pub problem: String,
}

/// The conditions that a log line must all meet. Both ends of the time range are included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Query {
    pub pod: Option<String>,
    pub workload: Option<Workload>,
    pub label_selector: String,
    pub container: Option<String>,
    pub since: Timestamp,
    pub until: Timestamp,
    pub pattern: Pattern,
    /// How many of the newest matches are wanted.
    pub lines: usize,
}

impl Query {
    /// Parses a request. `get` looks up a query parameter, and returns `None` for an empty one.
    /// Do not call this on an async worker, because it compiles the pattern, which can be slow.
    pub fn parse<'a>(
        pod: &str,
        get: &dyn Fn(&str) -> Option<&'a str>,
        now: Timestamp,
    ) -> Result<Self, BadQuery> {
        for [one, other] in [["sinceTime", "sinceSeconds"], ["text", "regex"]] {
            if get(one).is_some() && get(other).is_some() {
                return Err(bad(one, format!("cannot be combined with {other}")));
            }
        }
        let pattern = Pattern {
            text: get("regex").or(get("text")).unwrap_or_default().to_owned(),
            is_regex: get("regex").is_some(),
            ignore_case: parse_parameter(get, "ignoreCase", parse_bool)?.unwrap_or(false),
        };
        if let Err(problem) = pattern.compile() {
            let parameter = if pattern.is_regex { "regex" } else { "text" };
            return Err(bad(parameter, problem.to_string()));
        }
        let since_time = parse_parameter(get, "sinceTime", parse_time)?;
        let since_seconds =
            parse_parameter(get, "sinceSeconds", |text| parse_seconds_ago(text, now))?;
        let query = Self {
            pod: (pod != ALL_PODS).then(|| pod.to_owned()),
            workload: parse_parameter(get, "workload", |text| {
                text.parse::<Workload>().map_err(|error| error.to_string())
            })?,
            label_selector: parse_parameter(get, "labelSelector", check_selector)?
                .unwrap_or_default(),
            container: parse_parameter(get, "container", |name| Ok(name.to_owned()))?,
            since: since_time.or(since_seconds).unwrap_or(Timestamp::MIN),
            until: parse_parameter(get, "untilTime", parse_time)?.unwrap_or(Timestamp::MAX),
            pattern,
            lines: parse_parameter(get, "tailLines", parse_line_count)?.unwrap_or(DEFAULT_LINES),
        };
        if pod.len() > MAX_POD_NAME_BYTES {
            return Err(bad("the pod's name", "must be no more than 253 bytes"));
        }
        if query.until < query.since {
            return Err(bad("the time range", "ends before it starts"));
        }
        Ok(query)
    }
}

fn bad(parameter: &'static str, problem: impl Into<String>) -> BadQuery {
    let problem = problem.into();
    BadQuery { parameter, problem }
}

fn parse_parameter<'a, T>(
    get: &dyn Fn(&str) -> Option<&'a str>,
    parameter: &'static str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, BadQuery> {
    let parsed = get(parameter).map(|text| {
        if text.len() > MAX_PARAMETER_BYTES {
            return Err(format!("must be no more than {MAX_PARAMETER_BYTES} bytes"));
        }
        parse(text)
    });
    parsed
        .transpose()
        .map_err(|problem| bad(parameter, problem))
}

fn parse_bool(text: &str) -> Result<bool, String> {
    text.parse().or(Err("must be true or false".to_owned()))
}

/// Parses a number of seconds, and returns the time that long before `now`.
fn parse_seconds_ago(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let seconds = match text.parse::<i64>() {
        Ok(seconds) if seconds > 0 => seconds,
        _ => return Err("must be a number above 0".to_owned()),
    };
    let age = SignedDuration::from_secs(seconds);
    Ok(now.checked_sub(age).unwrap_or(Timestamp::MIN))
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    text.parse()
        .or(Err("must be a time such as 2026-01-02T15:04:05Z".to_owned()))
}

fn check_selector(text: &str) -> Result<String, String> {
    Selector::parse(text).map_err(|error| format!("is not valid: {error}"))?;
    Ok(text.to_owned())
}

fn parse_line_count(text: &str) -> Result<usize, String> {
    let count = text.parse().ok();
    count
        .filter(|count| (1..=MAX_LINES).contains(count))
        .ok_or_else(|| format!("must be between 1 and {MAX_LINES}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(parameters: &str) -> Result<Query, BadQuery> {
        let get = |name: &str| {
            let mut pairs = parameters
                .split('&')
                .filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
        };
        Query::parse(ALL_PODS, &get, "2026-01-01T00:01:00Z".parse().unwrap())
    }

    #[test]
    fn a_query_survives_the_json_round_trip_to_a_node() {
        let query = parse("sinceSeconds=60&regex=a+&workload=cj/x&labelSelector=a!=b").unwrap();
        assert_eq!(query.since.to_string(), "2026-01-01T00:00:00Z");
        assert_eq!((&query.pod, query.lines), (&None, DEFAULT_LINES));
        for query in [query, parse("").unwrap()] {
            let json = serde_json::to_string(&query).unwrap();
            assert_eq!(serde_json::from_str::<Query>(&json).unwrap(), query);
        }
    }

    #[test]
    fn bad_parameters_are_named() {
        for (parameters, expected) in [
            ("tailLines=0", "tailLines must be between 1 and 10000"),
            ("tailLines=10001", "tailLines must be between"),
            ("sinceSeconds=-1", "sinceSeconds must be a number above 0"),
            ("untilTime=yesterday", "untilTime must be a time"),
            ("text=a&regex=b", "text cannot be combined with regex"),
            ("regex=(", "regex is not a regular expression"),
            ("labelSelector=a b c", "labelSelector is not valid"),
            ("workload=web", "workload must be KIND/NAME"),
            ("ignoreCase=maybe", "ignoreCase must be true or false"),
            (
                "sinceSeconds=1&untilTime=2020-01-01T00:00:00Z",
                "the time range ends before it starts",
            ),
        ] {
            let error = parse(parameters).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{parameters}: {error}");
        }
    }
}
