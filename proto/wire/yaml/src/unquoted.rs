//! Finds the values of a configuration file that lack their quotes, so that YAML would take their
//! start for a tag or an anchor and drop it. `password: !secret` would be an empty password.
//!
//! The messages never repeat the text, because it is often a secret.

use crate::events::Event;

/// The parser expands the `!!` of a standard tag to this prefix.
pub(crate) const STANDARD_TAG_PREFIX: &str = "tag:yaml.org,2002:";

const SCALAR_TAGS: &[&str] = &[
    "binary",
    "bool",
    "float",
    "int",
    "merge",
    "null",
    "str",
    "timestamp",
];
const COLLECTION_TAGS: &[&str] = &["map", "omap", "pairs", "seq", "set"];

/// Returns the error message if the event starts such a value.
pub(crate) fn mistake(event: &Event) -> Option<&'static str> {
    let (tag, known_tags) = match event {
        // An anchor's name also ends at `:` or `?`, so `&ab:cd` would be read as `:cd`.
        Event::Scalar {
            text,
            plain: true,
            tag: None,
            anchor: Some(_),
        } if text.is_empty() || text.starts_with([':', '?']) => {
            return Some("a leading & starts a YAML anchor, so quote this value");
        }
        Event::Scalar { tag, .. } => (tag.as_deref()?, SCALAR_TAGS),
        Event::SequenceStart { tag, .. } | Event::MappingStart { tag, .. } => {
            (tag.as_deref()?, COLLECTION_TAGS)
        }
        _ => return None,
    };
    let name = tag.strip_prefix(STANDARD_TAG_PREFIX);
    let is_known = name.is_some_and(|name| known_tags.contains(&name));
    (!is_known).then_some("a leading ! starts a YAML tag, so quote this value")
}

#[cfg(test)]
mod tests {
    use crate::{from_str, settings, to_json};
    use serde_json::{Value, json};

    #[test]
    fn a_configuration_refuses_a_value_that_would_lose_its_start_but_a_manifest_does_not() {
        for value in [
            "!secret",
            "!secret words",
            "!secret 'words'",
            "!secret [words]",
            "!secret {some: words}",
            "!!secret",
            "!<secret>",
            "!",
            "! secret",
            "&secret",
            "&secret # comment",
            "&secret:words",
            "&secret?words",
            "&a !secret",
        ] {
            let text = format!("logins:\n- user: ann\n  password: {value}\nport: 1\n");
            let error = from_str::<Value>(&text).unwrap_err().to_string();
            assert!(
                error.starts_with("logins[0].password: ")
                    && error.ends_with("quote this value at line 3 column 13")
                    && !error.contains("secret"),
                "{value}: {error}"
            );
            assert_eq!(settings(&text).unwrap_err().to_string(), error);
            assert!(to_json(text.as_bytes(), &|_| false).is_ok(), "{value}");
        }
    }

    #[test]
    fn a_configuration_may_have_quotes_standard_tags_and_anchors_on_values() {
        for (text, expected) in [
            ("['!a', \"&b\", c!, d&e]", json!(["!a", "&b", "c!", "d&e"])),
            ("!!seq [!!str 1, !!int '2', !!map {}]", json!(["1", 2, {}])),
            (
                "[&a x, *a, &b '', *b, &c ~]",
                json!(["x", "x", "", "", null]),
            ),
            (
                "a: &a\n  b: 1\nc: *a",
                json!({"a": {"b": 1}, "c": {"b": 1}}),
            ),
        ] {
            assert_eq!(from_str::<Value>(text), Ok(expected), "{text}");
        }
    }
}
