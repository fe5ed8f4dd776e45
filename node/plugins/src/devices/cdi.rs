//! Resolves devices from the spec files of the Container Device Interface (CDI).
//!
//! A spec file lists the *edits* of each device: the environment variables, device nodes, mounts
//! and hooks to add to a container.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use caravel_runtime::{Device, Hook, Mount};
use serde::Deserialize;

use super::edits::Edits;

/// The directories of the spec files. If both define a device, the first directory takes
/// precedence.
pub(super) const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
const MAX_FILE: u64 = 3 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    #[error("{}: {feature} are not supported", file.display())]
    Unsupported {
        file: PathBuf,
        feature: &'static str,
    },
    #[error("unresolvable CDI devices {devices:.500}: not in {directories}{}", hint(invalid.as_deref()))]
    Unresolvable {
        devices: String,
        directories: String,
        /// The last invalid spec file, which may be the one that defines the devices.
        invalid: Option<Box<(PathBuf, SpecError)>>,
    },
}

/// A CDI spec file cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    #[error("not a file of at most 3 MiB")]
    TypeOrSize,
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Parse(#[from] caravel_yaml::Error),
}

fn hint(invalid: Option<&(PathBuf, SpecError)>) -> String {
    invalid.map_or_else(String::new, |(file, error)| {
        format!(" ({} is invalid: {error})", file.display())
    })
}

/// Either a whole spec file or one device in it. A file sets `kind` and `devices`, a device sets
/// `name`, and both can have edits.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    kind: String,
    name: String,
    devices: Vec<Spec>,
    container_edits: ContainerEdits,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<Entry>,
    mounts: Vec<Entry>,
    hooks: Vec<Entry>,
    additional_gids: Vec<u32>,
    net_devices: Vec<Entry>,
}

/// A device node, a mount or a hook.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    path: PathBuf,
    host_path: Option<PathBuf>,
    container_path: PathBuf,
    permissions: String,
    r#type: String,
    major: i64,
    minor: i64,
    file_mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
    options: Vec<String>,
    hook_name: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

/// Takes the device names from `edits.cdi`, and adds the edits of those devices to `edits`. An
/// unreadable spec file is reported only if a device is not found.
pub(super) fn resolve(mut edits: Edits, directories: &[&str]) -> Result<Edits, CdiError> {
    let mut missing = BTreeSet::from_iter(std::mem::take(&mut edits.cdi));
    let mut invalid = None;
    for directory in directories {
        for file in spec_files(directory) {
            match read(&file) {
                Ok(spec) => add_missing_devices(&mut edits, &spec, &mut missing)
                    .map_err(|feature| CdiError::Unsupported { file, feature })?,
                Err(error) => invalid = Some(Box::new((file, error))),
            }
        }
    }
    if missing.is_empty() {
        return Ok(edits);
    }
    Err(CdiError::Unresolvable {
        devices: Vec::from_iter(missing).join(", "),
        directories: directories.join(" or "),
        invalid,
    })
}

/// Lists the JSON and YAML files in `directory`, sorted by name. An unreadable directory has none.
fn spec_files(directory: &str) -> BTreeSet<PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return BTreeSet::new();
    };
    let is_spec = |file: &PathBuf| {
        file.extension()
            .is_some_and(|extension| extension == "json" || extension == "yaml")
    };
    entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_spec)
        .collect()
}

/// Adds the edits of the `missing` devices that `spec` defines, and removes those devices from
/// `missing`. An error is the name of an unsupported feature.
fn add_missing_devices(
    edits: &mut Edits,
    spec: &Spec,
    missing: &mut BTreeSet<String>,
) -> Result<(), &'static str> {
    let mut found = Vec::new();
    for device in &spec.devices {
        let was_missing = missing.remove(&format!("{}={}", spec.kind, device.name));
        if was_missing {
            found.push(device);
        }
    }
    // The edits at the top of a file apply once if any of its devices is used.
    if !found.is_empty() {
        add(edits, &spec.container_edits)?;
    }
    for device in found {
        add(edits, &device.container_edits)?;
    }
    Ok(())
}

fn read(file: &Path) -> Result<Spec, SpecError> {
    let regular_file = std::fs::metadata(file)
        .ok()
        .filter(|metadata| metadata.is_file());
    if regular_file.is_none_or(|metadata| metadata.len() > MAX_FILE) {
        return Err(SpecError::TypeOrSize);
    }
    let text = caravel_yaml::read_file(file)?;
    Ok(caravel_yaml::from_str(&text)?)
}

/// Adds `more` to `edits`. An error is the name of an unsupported feature.
fn add(edits: &mut Edits, more: &ContainerEdits) -> Result<(), &'static str> {
    if !more.net_devices.is_empty() {
        return Err("network devices");
    }
    let pairs = more
        .env
        .iter()
        .filter_map(|variable| variable.split_once('='));
    edits
        .forced_env
        .extend(pairs.map(|(name, value)| (name.into(), value.into())));
    for node in more.device_nodes.iter().cloned() {
        // The type is `b` for a block device, and `c` or `u` for a character device.
        let is_numbered = node.major > 0 && matches!(node.r#type.as_str(), "b" | "c" | "u");
        edits.devices.push(Device {
            number: is_numbered.then_some((node.r#type == "b", node.major, node.minor)),
            source: node.host_path.unwrap_or(node.path.clone()),
            target: node.path,
            permissions: node.permissions,
            access: [node.file_mode, node.uid, node.gid],
        });
    }
    for mount in more.mounts.iter().cloned() {
        if !matches!(mount.r#type.as_str(), "" | "bind" | "none") {
            return Err("mounts other than bind mounts");
        }
        let read_only = mount.options.iter().any(|option| option == "ro");
        let source = mount.host_path.unwrap_or_default();
        let mut options = mount.options;
        options.retain(|option| caravel_pod::spec::BIND_MOUNT_OPTIONS.contains(&option.as_str()));
        let bind = Mount::bind(source, mount.container_path, read_only);
        edits.mounts.push(Mount { options, ..bind });
    }
    edits
        .hooks
        .extend(more.hooks.iter().cloned().map(|hook| Hook {
            stage: hook.hook_name,
            path: hook.path,
            args: hook.args,
            env: hook.env,
            timeout_seconds: hook.timeout,
        }));
    edits
        .groups
        .extend(more.additional_gids.iter().filter(|gid| **gid != 0));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_resolves_to_its_own_edits_and_those_of_its_file() {
        let directory = tempfile::tempdir().unwrap();
        // The file has a byte order mark and Windows line endings. The mode 432 is 0o660.
        let spec = "\u{feff}kind: a.com/gpu\r\ncontainerEdits: {env: [ALL=1]}\r\ndevices:\r\n\
            - {name: '0', containerEdits: {env: [ONE=a=b], deviceNodes: [{path: /dev/gpu0}, {path: /b, type: b, major: 1, fileMode: 432, gid: 44}], mounts: [{options: [ro, bind, noexec]}]}}\r\n\
            - {name: '1', containerEdits: {env: [OTHER=1]}}\r\n";
        std::fs::write(directory.path().join("a.yaml"), spec).unwrap();
        std::fs::write(directory.path().join("b.json"), "{").unwrap();
        let resolve_device = |name: &str| {
            let edits = Edits {
                cdi: vec![name.into()],
                ..Edits::default()
            };
            resolve(edits, &[directory.path().to_str().unwrap()])
        };
        let edits = resolve_device("a.com/gpu=0").unwrap();
        assert_eq!(
            format!("{:?}", edits.forced_env),
            r#"{"ALL": "1", "ONE": "a=b"}"#
        );
        assert_eq!(edits.devices[0].source, Path::new("/dev/gpu0"));
        assert_eq!(edits.devices[1].number, Some((true, 1, 0)));
        assert_eq!(edits.devices[1].access, [Some(0o660), None, Some(44)]);
        assert!(edits.mounts[0].read_only && edits.mounts[0].options == ["noexec"]);
        let error = resolve_device("a.com/gpu=2").unwrap_err().to_string();
        assert!(error.starts_with("unresolvable CDI devices a.com/gpu=2"));
        assert!(error.contains("b.json is invalid"), "{error}");
    }
}
