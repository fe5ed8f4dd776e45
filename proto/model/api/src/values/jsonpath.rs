//! JSONPath, as CRDs use it for printer columns, selectable fields and the scale subresource.
//!
//! Follows the subset of `k8s.io/client-go/util/jsonpath` that CRDs need: fields, `['quoted']`,
//! `[0]`, `[1:3]`, `[*]`, `..field` and `[?(@.type=="Ready")]`. Only parsing can fail.
//!
//! A path is a list of segments. `find` starts with the whole object, and applies each segment to
//! all matches of the previous one:
//!
//! ```text
//! .spec.ports[?(@.port>80)].name  ->  Field(spec), Field(ports), Filter(.port > 80), Field(name)
//! ```
//!
//! `parse_segments` parses a name with `field`, and the contents of `[...]` with `bracket`. A
//! `filter` in brackets contains a path of its own, and so calls `parse_segments` again.

use serde_json::Value;

/// The most matches that a path yields, which bounds its cost on a large object.
const MAX_MATCHES: usize = 1024;
/// The deepest nesting of brackets, because filters are parsed and evaluated recursively.
const MAX_NESTING: usize = 4;

/// A path that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unrecognized path {0:?}")]
pub struct BadPath(String);

/// A parsed path.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath(Vec<Segment>);

#[derive(Clone, Debug, PartialEq)]
enum Segment {
    Field(String),
    Index(i64),
    Slice(Option<i64>, Option<i64>),
    All,
    /// Recursive descent (`..`): this value and all its descendants.
    Descendants,
    Filter(Filter),
}

#[derive(Clone, Debug, PartialEq)]
struct Filter {
    path: JsonPath,
    /// The operator and its right-hand side. `None` tests only that `path` exists.
    comparison: Option<(Compare, Value)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compare {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// Longer operators come first, because `<` is a prefix of `<=`.
const OPERATORS: &[(&str, Compare)] = &[
    ("==", Compare::Equal),
    ("!=", Compare::NotEqual),
    ("<=", Compare::LessOrEqual),
    (">=", Compare::GreaterOrEqual),
    ("<", Compare::Less),
    (">", Compare::Greater),
];

impl JsonPath {
    /// Parses a path such as `.spec.replicas`, optionally in braces.
    pub fn parse(text: &str) -> Result<JsonPath, BadPath> {
        let inner = text
            .strip_prefix('{')
            .and_then(|inner| inner.strip_suffix('}'))
            .unwrap_or(text);
        parse_segments(inner.strip_prefix('$').unwrap_or(inner))
            .map(JsonPath)
            .ok_or_else(|| BadPath(text.to_owned()))
    }

    /// All matches, in order.
    pub fn find<'v>(&self, value: &'v Value) -> Vec<&'v Value> {
        let mut found = vec![value];
        for segment in &self.0 {
            let mut next = Vec::new();
            for value in found {
                if next.len() < MAX_MATCHES {
                    segment.select(value, &mut next);
                }
            }
            next.truncate(MAX_MATCHES);
            found = next;
        }
        found
    }

    /// The first match.
    pub fn first<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        self.find(value).into_iter().next()
    }
}

impl Segment {
    fn select<'v>(&self, value: &'v Value, found: &mut Vec<&'v Value>) {
        match (self, value) {
            (Segment::Field(name), Value::Object(members)) => found.extend(members.get(name)),
            (Segment::Index(at), Value::Array(items)) => {
                found.extend(resolve_index(*at, items.len()).and_then(|at| items.get(at)));
            }
            (Segment::Slice(from, to), Value::Array(items)) => {
                let from = from.map_or(0, |at| slice_bound(at, items.len()));
                let to = to.map_or(items.len(), |at| slice_bound(at, items.len()));
                found.extend(items.get(from..to.max(from)).into_iter().flatten());
            }
            (Segment::All, Value::Array(items)) => found.extend(items),
            (Segment::All, Value::Object(members)) => found.extend(members.values()),
            (Segment::Descendants, _) => collect_descendants(value, found),
            (Segment::Filter(filter), Value::Array(items)) => {
                found.extend(items.iter().filter(|item| filter.matches(item)));
            }
            _ => {}
        }
    }
}

fn collect_descendants<'v>(value: &'v Value, found: &mut Vec<&'v Value>) {
    if found.len() >= MAX_MATCHES {
        return;
    }
    found.push(value);
    match value {
        Value::Array(items) => items
            .iter()
            .for_each(|item| collect_descendants(item, found)),
        Value::Object(members) => members
            .values()
            .for_each(|member| collect_descendants(member, found)),
        _ => {}
    }
}

/// Resolves an index. A negative index counts from the end. The result may equal `length`, which is
/// valid as the bound of a slice.
fn resolve_index(at: i64, length: usize) -> Option<usize> {
    let length = i64::try_from(length).ok()?;
    let at = if at < 0 { at + length } else { at };
    if at > length {
        return None;
    }
    usize::try_from(at).ok()
}

/// Resolves the bound of a slice. A bound outside the array moves to the nearer end.
fn slice_bound(at: i64, length: usize) -> usize {
    match resolve_index(at, length) {
        Some(index) => index,
        None if at < 0 => 0,
        None => length,
    }
}

impl Filter {
    fn matches(&self, item: &Value) -> bool {
        let found = self.path.first(item);
        let Some((compare, wanted)) = &self.comparison else {
            return found.is_some();
        };
        let Some(found) = found else { return false };
        let order = match (found, wanted) {
            (Value::Number(a), Value::Number(b)) => a.as_f64().partial_cmp(&b.as_f64()),
            (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
            (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
            _ => None,
        };
        match compare {
            Compare::Equal => order.is_some_and(|order| order.is_eq()),
            Compare::NotEqual => order.is_none_or(|order| order.is_ne()),
            Compare::Less => order.is_some_and(|order| order.is_lt()),
            Compare::LessOrEqual => order.is_some_and(|order| order.is_le()),
            Compare::Greater => order.is_some_and(|order| order.is_gt()),
            Compare::GreaterOrEqual => order.is_some_and(|order| order.is_ge()),
        }
    }
}

fn parse_segments(mut text: &str) -> Option<Vec<Segment>> {
    let mut segments = Vec::new();
    while let Some(first) = text.chars().next() {
        if let Some(rest) = text.strip_prefix("..") {
            segments.push(Segment::Descendants);
            // A field name or a bracket follows `..` directly, without a third dot.
            text = rest;
            if !text.starts_with('[') {
                text = field(text, &mut segments)?;
            }
            continue;
        }
        text = match first {
            // A dot is ignored at the end of the path, or before a bracket.
            '.' if text.len() == 1 => "",
            '.' if text[1..].starts_with('[') => &text[1..],
            '.' => field(&text[1..], &mut segments)?,
            '[' => {
                let end = closing_bracket(text)?;
                segments.push(bracket(text[1..end].trim())?);
                &text[end + 1..]
            }
            // Only the first field may omit its dot.
            _ if segments.is_empty() => field(text, &mut segments)?,
            _ => return None,
        };
    }
    Some(segments)
}

/// Parses a field name, in which `\.` is a literal dot, and returns the remaining text.
fn field<'t>(text: &'t str, segments: &mut Vec<Segment>) -> Option<&'t str> {
    let (mut name, mut escaped) = (String::new(), false);
    let mut end = text.len();
    for (at, character) in text.char_indices() {
        match character {
            _ if escaped => {
                name.push(character);
                escaped = false;
            }
            '\\' => escaped = true,
            '.' | '[' => {
                end = at;
                break;
            }
            ']' | '{' | '}' | '(' | ')' => return None,
            _ => name.push(character),
        }
    }
    if name.is_empty() || escaped {
        return None;
    }
    segments.push(if name == "*" {
        Segment::All
    } else {
        Segment::Field(name)
    });
    Some(&text[end..])
}

/// The offset of the `]` that matches the opening bracket. Quoted brackets are ignored.
fn closing_bracket(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0, None);
    for (at, character) in text.char_indices() {
        match (character, quote) {
            (_, Some(open)) if character == open => quote = None,
            (_, Some(_)) => {}
            ('\'' | '"', None) => quote = Some(character),
            ('[', None) if depth == MAX_NESTING => return None,
            ('[', None) => depth += 1,
            (']', None) => {
                depth -= 1;
                if depth == 0 {
                    return Some(at);
                }
            }
            _ => {}
        }
    }
    None
}

/// Parses the text between `[` and `]`.
fn bracket(text: &str) -> Option<Segment> {
    if let Some(condition) = text
        .strip_prefix("?(")
        .and_then(|rest| rest.strip_suffix(')'))
    {
        return filter(condition.trim()).map(Segment::Filter);
    }
    if text == "*" {
        return Some(Segment::All);
    }
    if let Some(Value::String(name)) = literal(text) {
        return Some(Segment::Field(name));
    }
    let Some((from, to)) = text.split_once(':') else {
        return text.trim().parse().ok().map(Segment::Index);
    };
    // A bound may be omitted, as in `[1:]`.
    let parse_bound = |text: &str| match text.trim() {
        "" => Ok(None),
        digits => digits.parse::<i64>().map(Some),
    };
    Some(Segment::Slice(
        parse_bound(from).ok()?,
        parse_bound(to).ok()?,
    ))
}

/// Parses a filter without its `?(` and `)`, such as `@.port>80` or `@.name`.
fn filter(text: &str) -> Option<Filter> {
    let rest = text.strip_prefix('@')?;
    // Take the leftmost operator. If two start at the same offset, take the longer one.
    let operator = OPERATORS
        .iter()
        .filter_map(|(operator, compare)| Some((rest.find(operator)?, operator.len(), *compare)))
        .min_by_key(|(at, length, _)| (*at, std::cmp::Reverse(*length)));
    let (path, comparison) = match operator {
        None => (rest, None),
        Some((at, length, compare)) => (
            &rest[..at],
            Some((compare, literal(rest[at + length..].trim())?)),
        ),
    };
    let path = JsonPath(parse_segments(path.trim())?);
    Some(Filter { path, comparison })
}

/// Parses `'text'`, `"text"`, a number or a boolean.
fn literal(text: &str) -> Option<Value> {
    for quote in ['\'', '"'] {
        if text.len() >= 2
            && let Some(inner) = text
                .strip_prefix(quote)
                .and_then(|rest| rest.strip_suffix(quote))
        {
            return Some(inner.replace("\\'", "'").replace("\\\"", "\"").into());
        }
    }
    match text {
        "true" => Some(true.into()),
        "false" => Some(false.into()),
        _ if text.starts_with(|first: char| first.is_ascii_digit() || first == '-') => {
            serde_json::from_str(text).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn nesting_is_bounded() {
        let nested = |depth| format!(".a{}{}", "[?(@.a".repeat(depth), ")]".repeat(depth));
        assert!(JsonPath::parse(&nested(MAX_NESTING)).is_ok());
        assert!(JsonPath::parse(&nested(100_000)).is_err());
    }

    #[test]
    fn paths() {
        let object = json!({
            "metadata": {"name": "a", "annotations": {"a.b/c": "x"}},
            "spec": {"ports": [{"port": 80}, {"port": 81, "name": "x"}]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "Old", "status": "False"}]},
        });
        for (path, want) in [
            (".metadata.name", json!(["a"])),
            ("{.metadata.name}", json!(["a"])),
            (r".metadata.annotations.a\.b/c", json!(["x"])),
            (".metadata.annotations['a.b/c']", json!(["x"])),
            (
                ".status.conditions[?(@.type==\"Ready\")].status",
                json!(["True"]),
            ),
            (
                ".status.conditions[?(@.type != 'Ready')].status",
                json!(["False"]),
            ),
            (".spec.ports[?(@.port>80)].port", json!([81])),
            (".spec.ports[?(@.name)].port", json!([81])),
            (".spec.ports[*].port", json!([80, 81])),
            (".spec.ports[-1:].port", json!([81])),
            (".spec.ports[0].port", json!([80])),
            (".spec.ports[7].port", json!([])),
            ("..port", json!([80, 81])),
            (".spec.nothing.at.all", json!([])),
        ] {
            assert_eq!(
                json!(JsonPath::parse(path).unwrap().find(&object)),
                want,
                "{path}"
            );
        }
        for bad in [".a[", ".a[x]", ".a..", ".a]b", ".a[?(b)]"] {
            assert!(JsonPath::parse(bad).is_err(), "{bad}");
        }
    }
}
