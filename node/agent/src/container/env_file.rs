//! Implements `fileKeyRef`, which reads an environment variable from a file that an earlier
//! container wrote into an `emptyDir`. Follows `pkg/kubelet/util/env`.
//!
//! An error never quotes the file's content, which may be secret.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Container, FileKeySelector, Pod};

/// The limit on the total size of one container's env files. A limit for each file would not be
/// enough, because a pod can name one large file through many different paths.
const MAX_BYTES: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum EnvFileError {
    #[error("cannot find the emptyDir volume {0:?} referenced by FileKeyRef")]
    NoVolume(String),
    #[error("couldn't parse env file {path:?}: {source}")]
    Read { path: String, source: ReadError },
    #[error("environment variable key {key:?} not found in file {path:?}")]
    NoKey { key: String, path: String },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the container's env files exceed {} MiB", MAX_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("invalid environment variable format at line {line}: {reason}")]
pub(super) struct SyntaxError {
    line: usize,
    reason: &'static str,
}

/// The files of one container, each read once.
pub(super) struct EnvFiles<'a> {
    pod: &'a Pod,
    volumes: &'a BTreeMap<String, PathBuf>,
    /// The keys that the container's `fileKeyRef`s name. Only their values are kept in memory.
    wanted: HashSet<&'a str>,
    /// The files that have been read, by volume name and path.
    files: BTreeMap<(&'a str, &'a str), Parsed>,
    /// The total size of the files that have been read.
    bytes: usize,
}

/// The variables before a file's first invalid line. The invalid line is reported only if a
/// requested key is not among these variables.
struct Parsed {
    values: HashMap<String, String>,
    error: Option<SyntaxError>,
}

impl<'a> EnvFiles<'a> {
    pub fn new(
        pod: &'a Pod,
        container: &'a Container,
        volumes: &'a BTreeMap<String, PathBuf>,
    ) -> Self {
        let variables = container.env.iter().flatten();
        let sources =
            variables.filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref());
        let wanted = sources.map(|source| source.key.as_str()).collect();
        Self {
            pod,
            volumes,
            wanted,
            files: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Returns the key's value, or `None` if the key is optional and is missing or empty. This
    /// blocks while it reads the file.
    pub fn value(
        &mut self,
        selector: &'a FileKeySelector,
    ) -> Result<Option<Vec<u8>>, EnvFileError> {
        let FileKeySelector {
            key,
            path,
            volume_name,
            optional,
        } = selector;
        let read_error = |source: ReadError| EnvFileError::Read {
            path: path.clone(),
            source,
        };
        let parsed = match self.files.entry((volume_name, path)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                // Only `emptyDir` volumes are accepted, because reading any other kind could hang.
                let mut all = self
                    .pod
                    .spec
                    .iter()
                    .flat_map(|spec| &spec.volumes)
                    .flatten();
                let is_empty_dir =
                    all.any(|volume| volume.name == *volume_name && volume.empty_dir.is_some());
                let volume = self.volumes.get(volume_name).filter(|_| is_empty_dir);
                let volume = volume.ok_or_else(|| EnvFileError::NoVolume(volume_name.clone()))?;
                // `read_inside` does not let the path or a symlink lead out of the volume.
                let text = caravel_runtime::read_inside(volume, path)
                    .map_err(|error| read_error(error.into()))?;
                self.bytes += text.len();
                if self.bytes > MAX_BYTES {
                    return Err(read_error(ReadError::TooLarge));
                }
                new.insert(Parsed::new(&text, &self.wanted))
            }
        };
        match parsed.get(key).map_err(read_error)? {
            found if !found.is_empty() => Ok(Some(found.into())),
            _ if *optional == Some(true) => Ok(None),
            _ => Err(EnvFileError::NoKey {
                key: key.clone(),
                path: path.clone(),
            }),
        }
    }
}

impl Parsed {
    fn new(text: &str, wanted: &HashSet<&str>) -> Self {
        let mut values = HashMap::new();
        let parsed = parse(text, |name, value| {
            if wanted.contains(name) {
                values.entry(name.to_owned()).or_insert(value);
            }
        });
        Self {
            values,
            error: parsed.err(),
        }
    }

    /// The first value of the key. Empty if there is none.
    fn get(&self, key: &str) -> Result<&str, ReadError> {
        match (self.values.get(key), &self.error) {
            (Some(value), _) => Ok(value),
            (None, Some(error)) => Err(ReadError::Syntax(*error)),
            (None, None) => Ok(""),
        }
    }
}

/// Calls `found` for each `KEY='value'`, and stops at the first invalid line. A value is in single
/// quotes, has no escapes, and may span lines:
///
/// ```text
/// # Blank lines and comments are skipped.
/// HOST='db'   # A comment may follow a value.
/// TEXT='first line
/// second line'
/// ```
fn parse(text: &str, mut found: impl FnMut(&str, String)) -> Result<(), SyntaxError> {
    let blank = [' ', '\t'];
    let mut lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let invalid = |reason| SyntaxError {
            line: number,
            reason,
        };
        let line = line.trim_start_matches(blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once('=').ok_or_else(|| invalid("missing '='"))?;
        if name.is_empty() || name.ends_with(blank) {
            return Err(invalid("a name must come directly before '='"));
        }
        let mut value = String::new();
        // As in a shell, a space after `=` ends the value.
        if !rest.starts_with(blank) {
            let mut rest = (rest.strip_prefix('\''))
                .ok_or_else(|| invalid("value must be enclosed in single quotes"))?;
            // Append whole lines to the value until one has the closing quote.
            let (last_line, after) = loop {
                if let Some(parts) = rest.split_once('\'') {
                    break parts;
                }
                value.extend([rest, "\n"]);
                let (next_line, _) = lines
                    .next()
                    .ok_or_else(|| invalid("unclosed single quote"))?;
                rest = next_line;
            };
            value.push_str(last_line);
            let after = after.trim_start_matches(blank);
            if !after.is_empty() && !after.starts_with('#') {
                return Err(invalid("unexpected content after closing quote"));
            }
        }
        found(name, value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each path is read only once, and the total size over all paths is limited.
    #[test]
    fn env_files_are_read_once_and_their_total_size_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        let text = format!("K='v'\n#{}", "x".repeat(3 << 20));
        std::fs::write(directory.path().join("env"), &text).unwrap();
        let volumes = BTreeMap::from([("v".to_owned(), directory.path().to_owned())]);
        let pod = serde_json::json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}], "containers": [{"name": "c",
            "env": [{"name": "K", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": "K"}}}]}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let sources = Vec::from_iter((0..6).map(|dots| FileKeySelector {
            key: "K".into(),
            path: "./".repeat(dots) + "env",
            volume_name: "v".into(),
            optional: None,
        }));
        let mut files = EnvFiles::new(&pod, &pod.spec.as_ref().unwrap().containers[0], &volumes);
        // The paths `env`, `./env`, `././env` and so on name the same file of 3 MiB. Five of them
        // fit in the limit however often they are used, and the sixth does not.
        for source in sources[..5].iter().cycle().take(100) {
            assert_eq!(files.value(source).unwrap(), Some(b"v".into()));
        }
        assert_eq!(files.bytes, 5 * text.len());
        assert!(
            files
                .value(&sources[5])
                .unwrap_err()
                .to_string()
                .contains("16 MiB")
        );
    }

    #[test]
    fn values_must_be_in_single_quotes() {
        // Each row has a file's text, and the expected value of `K` or a part of the error.
        for (text, expected) in [
            // A BOM, comments and CRLF are accepted. Nothing is expanded, and the first `K` counts.
            (
                "\u{feff}# note\r\n  A='1' # one\r\nK='$x=\\n'\r\nK='2'",
                Ok("$x=\\n"),
            ),
            // The first `K=` is only a line of the value of `A`.
            ("A='x\nK=\n'\nK='a\n\nb'", Ok("a\n\nb")),
            ("K= 'a'", Ok("")),
            ("A='a'", Ok("")),
            ("K=a", Err("line 1: value must be enclosed")),
            ("\nK ='a'", Err("line 2: a name must")),
            ("K='a'b", Err("after closing quote")),
            ("K='a\n", Err("unclosed")),
            ("K", Err("missing '='")),
            // An invalid line after the key is ignored.
            ("K='a'\nB", Ok("a")),
        ] {
            match (Parsed::new(text, &["K"].into()).get("K"), expected) {
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (found, expected) => assert_eq!(found.ok(), expected.ok(), "{text}"),
            }
        }
    }
}
