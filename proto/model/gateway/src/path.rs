//! Normalizes request paths for Ingresses and Gateways (ADR 78). An ordinary path is scanned once
//! and never copied.
//!
//! A path has these forms:
//!
//! - The [`resolved`] path has no `.` or `..` segments. The backend gets it.
//! - The [`normal`] form also has merged slashes and canonical percent-encoding. Rules are matched
//!   against it.
//! - The [`other_readings`] are further ways in which a backend might interpret the path.
//!   Rules that block a path are matched against these too, so that an odd spelling cannot bypass
//!   them.
//!
//! ```text
//! sent            /a/./b/..//%63;x
//! resolved        /a//%63;x
//! normal          /a/c;x
//! other readings  /a/c
//! ```

#[cfg(test)]
mod tests;

use std::borrow::Cow;

/// Why a path is refused. The message is the body of a 400 response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub enum PathError {
    AboveRoot,
    AmbiguousSegment,
}

impl PathError {
    pub fn message(self) -> &'static str {
        match self {
            Self::AboveRoot => "the path must not lead above the root\n",
            Self::AmbiguousSegment => "the path has an ambiguous . or .. segment\n",
        }
    }
}

/// The path as sent, without the segments `.` and `..`.
///
/// # Errors
/// The path leaves the root, or has a dot segment that only some backends recognize, such as `..;`.
pub fn resolved(sent: &str) -> Result<Cow<'_, str>, PathError> {
    // As a fast check, a dot segment needs a dot after a separator, or a percent escape.
    let is_suspect = |pair: &[u8]| matches!(pair, [b'/' | b'\\', b'.'] | [b'%', _]);
    if !sent.as_bytes().windows(2).any(is_suspect) || !has_dot_segment(sent) {
        return Ok(sent.into());
    }
    let mut kept: Vec<&str> = Vec::new();
    let mut segments = sent.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        match &*normal(segment) {
            "." => {}
            ".." => {
                // As in nginx, an empty segment does not count as a level.
                let parent = kept.iter().rposition(|name| !name.is_empty());
                kept.truncate(parent.ok_or(PathError::AboveRoot)?);
            }
            // Only some backends see a dot segment here, as in `..;` or `..%2Fb`.
            _ if has_dot_segment(segment) => {
                return Err(PathError::AmbiguousSegment);
            }
            _ => {
                kept.push(segment);
                continue;
            }
        }
        // The segment was `.` or `..`. If it was the last one, the path ends in a slash: `/a/b/..`
        // becomes `/a/`.
        if segments.peek().is_none() {
            kept.push("");
        }
    }
    Ok(format!("/{}", kept.join("/")).into())
}

/// Whether any backend might see a `.` or `..` segment in the path.
fn has_dot_segment(path: &str) -> bool {
    // The number of dots in the current segment, or `None` once it has another character.
    let mut dots = Some(0_usize);
    // The added slash ends the last segment.
    for (byte, _) in decode(path).chain([(b'/', false)]) {
        dots = match byte {
            b'/' | b'\\' | b';' if matches!(dots, Some(1 | 2)) => return true,
            b'/' | b'\\' => Some(0),
            b'.' => dots.map(|count| count + 1),
            _ => None,
        };
    }
    false
}

/// The canonical spelling of a path. Repeated slashes are merged, printable ASCII is unescaped, and
/// all other bytes are percent-encoded in upper case. `%2F`, `%25`, `%3F` and `%23` stay escaped.
pub fn normal(resolved: &str) -> Cow<'_, str> {
    let mut previous = 0_u8;
    let is_ordinary = |byte: u8| {
        let is_repeated_slash = previous == b'/' && byte == b'/';
        previous = byte;
        !is_repeated_slash && is_literal(byte)
    };
    if resolved.bytes().all(is_ordinary) {
        return resolved.into();
    }
    let mut normal = String::with_capacity(resolved.len());
    for (byte, was_escaped) in decode(resolved) {
        let is_escaped_slash = byte == b'/' && was_escaped;
        if !is_literal(byte) || is_escaped_slash {
            let digit = |half: u8| char::from(b"0123456789ABCDEF"[usize::from(half)]);
            normal.extend(['%', digit(byte >> 4), digit(byte & 15)]);
        } else if byte != b'/' || !normal.ends_with('/') {
            normal.push(byte.into());
        }
    }
    normal.into()
}

fn is_literal(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'%' | b'?' | b'#')
}

/// The path as nginx matches it: percent-decoded, with repeated slashes merged.
pub fn decoded(path: &str) -> Cow<'_, [u8]> {
    if !path.contains('%') && !path.contains("//") {
        return path.as_bytes().into();
    }
    let mut bytes = Vec::from_iter(decode(path).map(|(byte, _)| byte));
    bytes.dedup_by(|one, other| (*one, *other) == (b'/', b'/'));
    bytes.into()
}

/// Percent-decodes the path. Yields each byte, and whether it was escaped.
fn decode(path: &str) -> impl Iterator<Item = (u8, bool)> {
    let mut rest = path.as_bytes();
    std::iter::from_fn(move || {
        let escaped = leading_escape(rest);
        let byte = escaped.or(rest.first().copied())?;
        rest = &rest[if escaped.is_some() { 3 } else { 1 }..];
        Some((byte, escaped.is_some()))
    })
}

pub(crate) fn leading_escape(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = *text else {
        return None;
    };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

/// The other ways in which a backend might interpret a normalized path: with `%2F` or `\` as a
/// slash, and without `;parameters`. There are at most 15, each normalized.
pub fn other_readings(path: &str) -> Vec<String> {
    if !path.bytes().any(|byte| matches!(byte, b';' | b'\\')) && !path.contains("%2F") {
        return Vec::new();
    }
    // A backend may strip the parameters before or after it converts to slashes.
    let steps: [fn(&str) -> String; 4] = [
        without_parameters,
        |path| path.replace("%2F", "/"),
        |path| path.replace('\\', "/"),
        without_parameters,
    ];
    // A backend may take or skip each step, so apply each step to all the results so far.
    let mut readings = vec![path.to_owned()];
    for step in steps {
        for index in 0..readings.len() {
            let reading = normal(&step(&readings[index])).into_owned();
            if !readings.contains(&reading) {
                readings.push(reading);
            }
        }
    }
    // Leave out the first entry, which is `path` itself.
    readings.split_off(1)
}

fn without_parameters(path: &str) -> String {
    let names = path
        .split('/')
        .filter_map(|segment| segment.split(';').next());
    Vec::from_iter(names).join("/")
}

/// The length of the part of `resolved` that corresponds to `normal_prefix`. That prefix consists
/// of whole segments, and has matched the normal form of the path. In `resolved`, the same segments
/// may be spelled differently. For `//%61/b` and the prefix `/a`, the part is `//%61`.
pub fn prefix_len(resolved: &str, normal_prefix: &str) -> usize {
    let mut rest = resolved;
    for _ in normal_prefix.matches('/') {
        rest = rest
            .trim_start_matches('/')
            .trim_start_matches(|next| next != '/');
    }
    resolved.len() - rest.len()
}
