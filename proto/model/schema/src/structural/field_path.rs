//! Parses the field paths of CRDs, such as `.spec.a` or `.spec['a.b']`.

use caravel_api::Path;

use super::Structural;

/// A field path that is malformed, or names no field of the schema.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadFieldPath(String);

impl Structural {
    /// Looks up `path` below this structural schema. `from` is the path of this schema itself.
    /// Returns the field's schema and its full path, in the form that validation errors use.
    /// `brackets` allows the `['a.b']` notation.
    pub fn field(
        &self,
        path: &str,
        brackets: bool,
        from: &Path,
    ) -> Result<(&Structural, Path), BadFieldPath> {
        let (mut node, mut at) = (self, from.clone());
        for name in steps(path, brackets).map_err(BadFieldPath)? {
            at = node.path_to(&at, &name);
            node = node
                .child(&name)
                .ok_or_else(|| BadFieldPath("does not refer to a valid field".to_owned()))?;
        }
        Ok((node, at))
    }

    /// Appends `name` to `from`: as `.name` for a declared property, and as `[name]` for a map key.
    pub(super) fn path_to(&self, from: &Path, name: &str) -> Path {
        if self.properties.contains_key(name) {
            from.child(name)
        } else {
            from.key(name)
        }
    }
}

/// Splits a path into field names.
fn steps(path: &str, brackets: bool) -> Result<Vec<String>, String> {
    let (mut names, mut rest) = (Vec::new(), path);
    while !rest.is_empty() {
        if let Some(inner) = rest.strip_prefix('[') {
            if !brackets {
                return Err("array notation is not allowed".to_owned());
            }
            let (name, after) = quoted(inner)?;
            names.push(name);
            rest = after;
        } else if let Some(inner) = rest.strip_prefix('.') {
            let end = inner.find(['.', '[', ']']).unwrap_or(inner.len());
            if end == 0 {
                return Err("unexpected end of JSON path".to_owned());
            }
            names.push(inner[..end].to_owned());
            rest = &inner[end..];
        } else {
            // Quote the text up to the next delimiter, or the delimiter itself if it comes first.
            let end = rest
                .find(['.', '[', ']'])
                .map_or(rest.len(), |end| end.max(1));
            return Err(format!("expected [ or . but got: {}", &rest[..end]));
        }
    }
    Ok(names)
}

/// Parses the `'name']` that follows a `[`. Returns the unescaped name and the rest of the text.
fn quoted(text: &str) -> Result<(String, &str), String> {
    let inner = text.strip_prefix('\'').ok_or_else(|| {
        let end = text.find(']').unwrap_or(text.len());
        format!("expected single quoted string but got {}", &text[..end])
    })?;
    let (mut name, mut escaped) = (String::new(), false);
    for (at, character) in inner.char_indices() {
        match character {
            '\'' | '\\' if escaped => {
                name.push(character);
                escaped = false;
            }
            other if escaped => {
                return Err(format!(
                    "invalid string literal: invalid escape char \\{other}"
                ));
            }
            '\\' => escaped = true,
            '\'' => {
                let after = inner[at + 1..].strip_prefix(']');
                return Ok((name, after.ok_or("unexpected end of JSON path")?));
            }
            other => name.push(other),
        }
    }
    Err("unexpected end of JSON path".to_owned())
}
