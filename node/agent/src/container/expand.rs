//! Expands `$(NAME)` in commands, arguments, values and sub-paths. Upstream:
//! third_party/forked/golang/expansion.
//!
//! For example, if `A` is `1` and `B` is not defined:
//!
//! ```text
//! $(A)    1
//! $(B)    $(B)   an undefined variable stays as it is
//! $$(A)   $(A)   $$ is an escaped $
//! $A      $A     only the form with parentheses is a reference
//! ```

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Container;

/// Linux's limit on the length of one argument or variable (`MAX_ARG_STRLEN`).
pub(crate) const MAX_ARG_BYTES: usize = 128 * 1024;
/// Linux's limit on all arguments and variables together, however large the stack limit is. It is
/// enforced during expansion, because each variable can be twice as long as the previous one, as
/// with `$(A)$(A)`.
pub(crate) const MAX_TOTAL_BYTES: usize = 6 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpandError {
    #[error("is longer than {MAX_ARG_BYTES} bytes, the most that Linux passes to a program")]
    TooLong,
    #[error(
        "takes the total above {MAX_TOTAL_BYTES} bytes, the most that Linux passes to a program"
    )]
    TooMuch,
    #[error("contains a NUL byte")]
    Nul,
    #[error("refers to a variable that is not valid UTF-8")]
    NotText,
}

#[derive(Debug, thiserror::Error)]
#[error("{field}[{index}] {error}")]
pub(crate) struct ElementError {
    field: &'static str,
    index: usize,
    #[source]
    error: ExpandError,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SubPathError {
    #[error("missing value for {}", .0.join(", "))]
    Missing(Vec<String>),
    #[error("subPathExpr of volumeMount {0:?} {1}")]
    Invalid(String, ExpandError),
}

/// Replaces each `$(NAME)` for which `value` returns something, and `$$` with `$`. Everything else is copied unchanged.
pub(crate) fn expand<'a>(
    text: &str,
    mut value: impl FnMut(&str) -> Option<&'a [u8]>,
) -> Result<Vec<u8>, ExpandError> {
    let mut out = Vec::new();
    let mut rest = text;
    let last_close = text.rfind(')').unwrap_or(0);
    // Each round handles one `$`. The loop stops early once the result is too long.
    while out.len() < MAX_ARG_BYTES
        && let Some(at) = rest.find('$')
    {
        out.extend(rest[..at].bytes());
        rest = &rest[at + 1..];
        // If no `)` follows, do not search for one: repeating that search for each `$(` would take
        // quadratic time.
        let position = text.len() - rest.len();
        let can_close = position < last_close;
        if let Some(after) = rest.strip_prefix('$') {
            out.push(b'$');
            rest = after;
        } else if can_close
            && let Some(inner) = rest.strip_prefix('(')
            && let Some((name, after)) = inner.split_once(')')
        {
            match value(name) {
                Some(bytes) => out.extend(bytes),
                None => out.extend(format!("$({name})").bytes()),
            }
            rest = after;
        } else {
            out.push(b'$');
        }
    }
    out.extend(rest.bytes());
    if out.len() >= MAX_ARG_BYTES {
        return Err(ExpandError::TooLong);
    }
    Ok(out)
}

/// Like [`expand`], but the result must be UTF-8 without NUL bytes, as for an argument or a path.
fn expand_text<'a>(
    text: &str,
    value: impl FnMut(&str) -> Option<&'a [u8]>,
) -> Result<String, ExpandError> {
    match String::from_utf8(expand(text, value)?) {
        Ok(text) if text.contains('\0') => Err(ExpandError::Nul),
        text => text.map_err(|_| ExpandError::NotText),
    }
}

/// Expands the `subPathExpr` of the mount of `volume`. As in the kubelet, every variable must have
/// a value. An empty variable would select the parent directory. An undefined one would stay as the
/// literal `$(NAME)`, which is a directory that all replicas share.
pub(crate) fn sub_path<'a>(
    volume: &str,
    expression: &str,
    value: impl Fn(&str) -> Option<&'a [u8]>,
) -> Result<String, SubPathError> {
    let mut missing = BTreeSet::new();
    let path = expand_text(expression, |name| {
        let found = value(name).filter(|bytes| !bytes.is_empty());
        if found.is_none() {
            missing.insert(name.to_owned());
        }
        found
    });
    if !missing.is_empty() {
        return Err(SubPathError::Missing(Vec::from_iter(missing)));
    }
    path.map_err(|error| SubPathError::Invalid(volume.to_owned(), error))
}

/// Expands the list `field` of a container. The error names the element, never a value.
pub(crate) fn expand_all<'a>(
    field: &'static str,
    list: &[String],
    value: impl Fn(&str) -> Option<&'a [u8]>,
) -> Result<Vec<String>, ElementError> {
    let mut total = 0;
    let expanded = list.iter().enumerate().map(|(index, text)| {
        let text = expand_text(text, &value).and_then(|text| {
            total += text.len();
            (total <= MAX_TOTAL_BYTES)
                .then_some(text)
                .ok_or(ExpandError::TooMuch)
        });
        text.map_err(|error| ElementError {
            field,
            index,
            error,
        })
    });
    expanded.collect()
}

/// The command of an exec probe. As in the kubelet, only literal values count, and a variable with `valueFrom` is empty.
pub(crate) fn probe_command(
    container: &Container,
    command: &[String],
) -> Result<Vec<String>, ElementError> {
    let variables = container.env.iter().flatten();
    let values: std::collections::HashMap<&str, &str> = variables
        .map(|variable| {
            (
                &*variable.name,
                variable.value.as_deref().unwrap_or_default(),
            )
        })
        .collect();
    expand_all("command", command, |name| {
        values.get(name).map(|value| value.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expansion_matches_upstream() {
        for (text, want) in [
            ("$(A)", "1"),
            ("x$(A)y$(B)z", "x1y$(B)z"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A ${A} $", "$A ${A} $"),
            ("$(A", "$(A"),
            ("$0 $1", "$0 $1"),
            ("$(E)", ""),
            ("ä$(A)ö", "ä1ö"),
        ] {
            let got = expand_text(text, |name| match name {
                "A" => Some(b"1"),
                "E" => Some(b""),
                _ => None,
            });
            assert_eq!(got.as_deref(), Ok(want), "{text}");
        }
    }

    #[test]
    fn a_sub_path_needs_a_value_for_every_variable() {
        for (expression, want) in [
            ("logs/$(A)", Ok("logs/1")),
            ("$$(B)/$B/$(B", Ok("$(B)/$B/$(B")),
            ("logs/$(EMPTY)", Err("missing value for EMPTY")),
            ("$(EMPTY)", Err("missing value for EMPTY")),
            ("logs/$(B)", Err("missing value for B")),
            ("$(C)/$(A)/$(B)-$(C)", Err("missing value for B, C")),
            ("logs/$()", Err("missing value for ")),
            (
                "$(A)\0",
                Err("subPathExpr of volumeMount \"v\" contains a NUL byte"),
            ),
        ] {
            let got = sub_path("v", expression, |name| match name {
                "A" => Some(&b"1"[..]),
                "EMPTY" => Some(&b""[..]),
                _ => None,
            });
            let got = got.map_err(|error| error.to_string());
            assert_eq!(got.as_deref().map_err(String::as_str), want, "{expression}");
        }
    }

    #[test]
    fn probes_see_literal_values_only() {
        let container = serde_json::json!({"name": "c", "env": [
            {"name": "PORT", "value": "1"}, {"name": "PORT", "value": "2"},
            {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]});
        let command = ["$(PORT)", "$(KEY)", "$(date)"].map(String::from);
        let got = probe_command(&serde_json::from_value(container).unwrap(), &command);
        assert_eq!(got.unwrap(), ["2", "", "$(date)"]);
    }

    #[test]
    fn arguments_must_be_utf8_and_within_the_size_limits() {
        let large = vec![b'x'; 100_000];
        let value = |name: &str| match name {
            "LARGE" => Some(&large[..]),
            "LATIN" => Some(&b"\xfc"[..]),
            _ => None,
        };
        for (text, count, want) in [
            ("$(LARGE)$(LARGE)", 1, "args[0] is longer"),
            // 63 arguments of 100,000 bytes are the first to exceed 6 MiB.
            ("$(LARGE)", 1000, "args[62] takes the total"),
            ("$(LATIN)", 1, "args[0] refers to a variable"),
            ("a\0", 1, "args[0] contains a NUL"),
        ] {
            let error = expand_all("args", &vec![text.to_owned(); count], value).unwrap_err();
            assert!(error.to_string().starts_with(want), "{error}");
        }
    }
}
