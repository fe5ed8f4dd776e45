//! Reads the configuration file and its drop-ins, as k3s does.
//!
//! The drop-ins of `config.yaml` are the YAML files in `config.yaml.d`, in the order of their
//! names. A key's value replaces the value from an earlier file, and `KEY+` appends to that value.

use super::{DEFAULT, FileError, Lookup, Reader, Setting, upgraded};
use std::io::ErrorKind;

pub(super) struct Files {
    pub settings: Vec<Setting>,
    /// The paths of the drop-ins, if this machine ignores drop-ins and the `K3S_*` variables. A
    /// machine that was installed with release 0.5.0 or earlier does so.
    pub ignored_drop_ins: Option<Vec<String>>,
}

/// Reads the file `named`, or the default file, and its drop-ins. A named file may be absent only
/// if it has drop-ins.
///
/// `read` supplies the main file, so that a caller can check a text that it has not saved yet.
/// `flag_value` returns the value of a flag or of its environment variable.
pub(super) fn load(
    named: Option<String>,
    read: Reader<'_>,
    flag_value: Lookup<'_>,
) -> Result<Files, FileError> {
    let path = named.clone().unwrap_or_else(|| DEFAULT.to_owned());
    let directory = format!("{path}.d");
    let drop_ins = list_drop_ins(&directory);
    let is_optional = named.is_none() || drop_ins.as_ref().is_ok_and(|paths| !paths.is_empty());
    let mut settings = Vec::new();
    let main_text = read(&path);
    let is_absent = main_text
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let is_skipped = is_absent && is_optional;
    if !is_skipped {
        merge_file(&mut settings, path, main_text)?;
    }
    // A machine that was installed with release 0.5.0 or earlier ignores drop-ins, unless the main
    // file sets `read-k3s-sources`. The call removes that key from `settings`.
    if !upgraded::reads_k3s_sources(&mut settings, flag_value) {
        let ignored_drop_ins = Some(drop_ins.unwrap_or_default());
        return Ok(Files {
            settings,
            ignored_drop_ins,
        });
    }
    let drop_ins = drop_ins.map_err(|source| FileError::Read {
        path: directory,
        source,
    })?;
    for path in drop_ins {
        let text = caravel_yaml::read_file(&path);
        merge_file(&mut settings, path, text)?;
    }
    Ok(Files {
        settings,
        ignored_drop_ins: None,
    })
}

fn list_drop_ins(directory: &str) -> std::io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if (extension == "yaml" || extension == "yml") && !path.is_dir() {
            paths.push(path.display().to_string());
        }
    }
    paths.sort();
    Ok(paths)
}

fn merge_file(
    settings: &mut Vec<Setting>,
    path: String,
    text: std::io::Result<String>,
) -> Result<(), FileError> {
    let entries = match text.map(|text| caravel_yaml::settings(&text)) {
        Ok(Ok(entries)) => entries,
        Ok(Err(source)) => return Err(FileError::Yaml { path, source }),
        Err(source) => return Err(FileError::Read { path, source }),
    };
    // This file's keys replace those of earlier files. `KEY+` removes nothing, because no stored
    // key ends in `+`. A key that is repeated within this file is kept twice, and is later reported
    // as a duplicate.
    settings.retain(|earlier| entries.iter().all(|entry| entry.key != earlier.key));
    for entry in entries {
        let place = format!("{path}:{}", entry.line);
        let key = entry.key.trim_end_matches('+');
        let appends = entry.key.ends_with('+');
        if appends && let Some(earlier) = settings.iter_mut().find(|earlier| earlier.key == key) {
            earlier.append(entry.value);
            earlier.place = format!("{} and {place}", earlier.place);
        } else {
            settings.push(Setting::new(key, entry.value, &place));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn later_files_replace_keys_or_append_to_them() {
        let etc = tempfile::tempdir().unwrap();
        let drop_ins = etc.path().join("c.yaml.d");
        std::fs::create_dir_all(drop_ins.join("directory.yaml")).unwrap();
        for (name, text) in [
            ("20.YML", "name: c\ntls-san+: c\nnode-label+: [new=1]"),
            ("10.yaml", "name: b\ntls-san+: [b]"),
            ("30.yaml.bak", "name: backup"),
        ] {
            std::fs::write(drop_ins.join(name), text).unwrap();
        }
        let path = etc.path().join("c.yaml").display().to_string();
        let values = |read: Reader<'_>| {
            // `load` looks in Caravel's directories for an old installation, which would ignore
            // drop-ins. Point every directory flag at a missing path, so that it finds none.
            let flag_value = |_flag: &str| Some("/nonexistent".to_owned());
            let files = load(Some(path.clone()), read, &flag_value);
            let settings = files.unwrap().settings.into_iter();
            serde_json::Value::from_iter(settings.map(|setting| (setting.key, setting.value)))
        };
        assert_eq!(
            values(&|_| Ok("name: a\ntls-san: a\nmtu: 1".to_owned())),
            json!({"name": "c", "tls-san": ["a", "b", "c"], "mtu": "1", "node-label": ["new=1"]})
        );
        let without_main_file = values(&|_| Err(ErrorKind::NotFound.into()));
        assert_eq!(without_main_file["tls-san"], json!(["b", "c"]));
    }
}
