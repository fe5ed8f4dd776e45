//! `fileKeyRef`: a variable from a file that an earlier container wrote into an `emptyDir`. Follows `pkg/kubelet/util/env`.
//!
//! An error never quotes the file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{FileKeySelector, Pod};

/// None if the key is optional, and missing or empty.
pub(super) fn value(
    pod: &Pod,
    volumes: &BTreeMap<String, PathBuf>,
    source: &FileKeySelector,
) -> Result<Option<Vec<u8>>, String> {
    let FileKeySelector {
        key,
        path,
        volume_name,
        optional,
    } = source;
    // Reading any other kind could block.
    let mut all = pod.spec.iter().flat_map(|it| &it.volumes).flatten();
    let is_empty_dir = all.any(|it| it.name == *volume_name && it.empty_dir.is_some());
    let volume = volumes.get(volume_name).filter(|_| is_empty_dir);
    let volume = volume.ok_or_else(|| {
        format!("cannot find the emptyDir volume {volume_name:?} referenced by FileKeyRef")
    })?;
    let text = caravel_runtime::read_inside(volume, path).map_err(|error| error.to_string());
    let found = text.and_then(|text| find(&text, key));
    match found.map_err(|why| format!("couldn't parse env file {path:?}: {why}"))? {
        found if !found.is_empty() => Ok(Some(found.into())),
        _ if *optional == Some(true) => Ok(None),
        _ => Err(format!(
            "environment variable key {key:?} not found in file {path:?}"
        )),
    }
}

/// The first `KEY='value'`. Empty if there is none.
fn find(text: &str, key: &str) -> Result<String, String> {
    let blank = [' ', '\t'];
    let mut lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let invalid =
            |why: &str| format!("invalid environment variable format at line {number}: {why}");
        let line = line.trim_start_matches(blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once('=').ok_or_else(|| invalid("missing '='"))?;
        if name.is_empty() || name.ends_with(blank) {
            return Err(invalid("a name must stand directly before '='"));
        }
        let mut value = String::new();
        // As in a shell, a space after `=` ends the value.
        if !rest.starts_with(blank) {
            let mut rest = (rest.strip_prefix('\''))
                .ok_or_else(|| invalid("value must be enclosed in single quotes"))?;
            let (last, after) = loop {
                if let Some(parts) = rest.split_once('\'') {
                    break parts;
                }
                value.extend([rest, "\n"]);
                rest = lines
                    .next()
                    .ok_or_else(|| invalid("unclosed single quote"))?
                    .0;
            };
            value.push_str(last);
            let after = after.trim_start_matches(blank);
            if !after.is_empty() && !after.starts_with('#') {
                return Err(invalid("unexpected content after closing quote"));
            }
        }
        if name == key {
            return Ok(value);
        }
    }
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stand_in_single_quotes() {
        for (text, expected) in [
            (
                "\u{feff}# note\r\n  A='1' # one\r\nK='$x=\\n'\r\nK='2'",
                Ok("$x=\\n"),
            ),
            ("A='x\nK=\n'\nK='a\n\nb'", Ok("a\n\nb")),
            ("K= 'a'", Ok("")),
            ("A='a'", Ok("")),
            ("K=a", Err("line 1: value must be enclosed")),
            ("\nK ='a'", Err("line 2: a name must")),
            ("K='a'b", Err("after closing quote")),
            ("K='a\n", Err("unclosed")),
            ("K", Err("missing '='")),
        ] {
            match (find(text, "K"), expected) {
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (found, expected) => assert_eq!(found.ok().as_deref(), expected.ok(), "{text}"),
            }
        }
    }
}
