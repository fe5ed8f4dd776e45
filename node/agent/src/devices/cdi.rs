//! Looks devices up in the files of the Container Device Interface.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use caravel_runtime::{Device, Hook, Mount};
use serde::Deserialize;

use super::edits::Edits;

/// A device in the first wins.
pub(super) const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
const MAX_FILE: u64 = 3 << 20;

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

/// Adds what the devices in `edits.cdi` need. A file that cannot be read matters only if a device is missing.
pub(super) fn resolve(mut edits: Edits, directories: &[&str]) -> Result<Edits, String> {
    let mut missing = BTreeSet::from_iter(std::mem::take(&mut edits.cdi));
    let mut problem = String::new();
    for directory in directories {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let files = BTreeSet::from_iter(entries.map(|it| it.path()));
        let is_spec = |it: &&PathBuf| {
            it.extension()
                .is_some_and(|it| it == "json" || it == "yaml")
        };
        for file in files.iter().filter(is_spec) {
            let spec = read(file).unwrap_or_else(|why| {
                problem = format!(" ({} is invalid: {why})", file.display());
                Spec::default()
            });
            let devices = spec.devices.iter();
            let found = devices.filter(|it| missing.remove(&format!("{}={}", spec.kind, it.name)));
            let found = Vec::from_iter(found);
            for one in (!found.is_empty())
                .then_some(&spec)
                .into_iter()
                .chain(found)
            {
                add(&mut edits, &one.container_edits)
                    .map_err(|what| format!("{}: {what} are not supported", file.display()))?;
            }
        }
    }
    match missing.is_empty() {
        true => Ok(edits),
        false => {
            let names = Vec::from_iter(missing).join(", ");
            let searched = directories.join(" or ");
            Err(format!(
                "unresolvable CDI devices {names:.500}: not in {searched}{problem}"
            ))
        }
    }
}

fn read(file: &Path) -> Result<Spec, String> {
    let size = std::fs::metadata(file).ok().filter(|it| it.is_file());
    if size.is_none_or(|it| it.len() > MAX_FILE) {
        return Err("not a file of at most 3 MiB".into());
    }
    let text = caravel_yaml::read_file(file).map_err(|it| it.to_string())?;
    caravel_yaml::from_str(&text).map_err(|it| it.to_string())
}

fn add(edits: &mut Edits, more: &ContainerEdits) -> Result<(), &'static str> {
    if !more.net_devices.is_empty() {
        return Err("network devices");
    }
    let pairs = more.env.iter().filter_map(|it| it.split_once('='));
    (edits.forced_env).extend(pairs.map(|(name, value)| (name.into(), value.into())));
    for node in more.device_nodes.iter().cloned() {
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
        let read_only = mount.options.iter().any(|it| it == "ro");
        let source = mount.host_path.unwrap_or_default();
        let mut options = mount.options;
        options.retain(|it| caravel_pod::spec::BIND_MOUNT_OPTIONS.contains(&it.as_str()));
        let bind = Mount::bind(source, mount.container_path, read_only);
        edits.mounts.push(Mount { options, ..bind });
    }
    edits
        .hooks
        .extend(more.hooks.iter().cloned().map(|it| Hook {
            stage: it.hook_name,
            path: it.path,
            args: it.args,
            env: it.env,
            timeout_seconds: it.timeout,
        }));
    (edits.groups).extend(more.additional_gids.iter().filter(|it| **it != 0));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_brings_its_own_edits_and_those_of_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let spec = "\u{feff}kind: a.com/gpu\r\ncontainerEdits: {env: [ALL=1]}\r\ndevices:\r\n\
            - {name: '0', containerEdits: {env: [ONE=a=b], deviceNodes: [{path: /dev/gpu0}, {path: /b, type: b, major: 1, fileMode: 432, gid: 44}], mounts: [{options: [ro, bind, noexec]}]}}\r\n\
            - {name: '1', containerEdits: {env: [OTHER=1]}}\r\n";
        std::fs::write(directory.path().join("a.yaml"), spec).unwrap();
        std::fs::write(directory.path().join("b.json"), "{").unwrap();
        let of = |name: &str| {
            let edits = Edits {
                cdi: vec![name.into()],
                ..Edits::default()
            };
            resolve(edits, &[directory.path().to_str().unwrap()])
        };
        let edits = of("a.com/gpu=0").unwrap();
        assert_eq!(
            format!("{:?}", edits.forced_env),
            r#"{"ALL": "1", "ONE": "a=b"}"#
        );
        assert_eq!(edits.devices[0].source, Path::new("/dev/gpu0"));
        assert_eq!(edits.devices[1].number, Some((true, 1, 0)));
        assert_eq!(edits.devices[1].access, [Some(0o660), None, Some(44)]);
        assert!(edits.mounts[0].read_only && edits.mounts[0].options == ["noexec"]);
        let error = of("a.com/gpu=2").unwrap_err();
        assert!(error.starts_with("unresolvable CDI devices a.com/gpu=2"));
        assert!(error.contains("b.json is invalid"), "{error}");
    }
}
