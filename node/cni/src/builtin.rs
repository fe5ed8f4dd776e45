//! Presents Caravel's built-in pod network as the CNI plugin `caravel`, so that other plugins can
//! be chained after this plugin or delegate to it.
//!
//! The node has connected the pod before any plugin runs, so this plugin only describes the pod's
//! interface. It reads that from the pod's `Record`, a file in the directory `records`.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde_json::{Value, json};

pub use crate::config::{BUILTIN as NAME, BUILTIN_FILE as FILE};
use crate::config::{VERSIONS, version_index};
pub use crate::record::Link;
use crate::record::Record;
use crate::{CniError, INTERFACE, Settings, failed};

/// The hidden subcommand that the plugin's script runs.
pub const COMMAND: &str = "cni-plugin";
/// The CNI versions before this index in `VERSIONS` do not support chaining.
const MIN_VERSION_INDEX: usize = 2;
/// The error codes of the CNI specification.
const INCOMPATIBLE_VERSION: u32 = 1;
const UNKNOWN_CONTAINER: u32 = 3;
const INVALID_VARIABLE: u32 = 4;
/// The default configuration. It has version 0.4.0, because some plugins that are still common do
/// not support 1.0.0.
const DEFAULT_CONFIG: &str = r#"{
  "cniVersion": "0.4.0",
  "name": "caravel",
  "plugins": [
    {"type": "caravel"}
  ]
}
"#;

/// Writes the configuration. An existing file is kept, because other installers append their
/// plugins to it.
pub fn install_config(settings: &Settings) -> Result<(), CniError> {
    let path = settings.conf_dir.join(FILE);
    if path.exists() {
        return Ok(());
    }
    replace(&path, DEFAULT_CONFIG, 0o644).map_err(failed("write", &path))
}

/// Installs the plugin's executable, which only delegating plugins such as Multus need. The
/// executable is a script, because a symlink would not resolve inside the delegating plugin's
/// container.
pub fn install_plugin(settings: &Settings, program: &Path, records: &Path) -> Result<(), CniError> {
    let Some(path) = plugin_path(settings) else {
        return Ok(());
    };
    let quoted = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
    let script = format!(
        "#!/bin/sh\nexec {} {COMMAND} {}\n",
        quoted(program),
        quoted(records)
    );
    if path.exists() && !is_plugin(&path) {
        let already_exists = io::Error::from(io::ErrorKind::AlreadyExists);
        let write_error = failed("write", &path);
        return Err(write_error(already_exists));
    }
    if fs::read(&path).is_ok_and(|old| old == script.as_bytes()) {
        return Ok(());
    }
    replace(&path, &script, 0o755).map_err(failed("write", &path))
}

pub fn uninstall(settings: &Settings) {
    let _ = fs::remove_file(settings.conf_dir.join(FILE));
    if let Some(path) = plugin_path(settings)
        && is_plugin(&path)
    {
        let _ = fs::remove_file(path);
    }
}

fn plugin_path(settings: &Settings) -> Option<PathBuf> {
    let directory = settings.bin_dirs.first()?;
    Some(directory.join(NAME))
}

/// Whether the file is the script that `install_plugin` writes. A file of that name could also be
/// the `caravel` program itself, or a wrapper for it.
fn is_plugin(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() < 4096)
        && fs::read_to_string(path).is_ok_and(|script| script.contains(&format!("' {COMMAND} '")))
}

fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let mut new = caravel_host::files::Replacement::new(path, mode)?;
    new.write_all(text.as_bytes())?;
    new.file()
        .set_permissions(fs::Permissions::from_mode(mode))?;
    new.commit_content()
}

/// Builds the CNI result that describes the pod's link on the built-in network.
pub(crate) fn result(record: &Record, version: &str) -> Option<Value> {
    let link = record.builtin.as_ref()?;
    let (mut ips, mut routes) = (Vec::new(), Vec::new());
    for (ip, gateway) in &link.addresses {
        let (family, everything) = if ip.is_ipv4() {
            ("4", "0.0.0.0/0")
        } else {
            ("6", "::/0")
        };
        // `interface` is an index into `interfaces` below.
        let mut entry = json!({"address": IpNet::from(*ip), "gateway": gateway, "interface": 1});
        if version_index(version) < version_index("1.0.0") {
            entry["version"] = family.into();
        }
        ips.push(entry);
        routes.push(json!({"dst": everything, "gw": gateway}));
    }
    let interfaces =
        json!([{"name": link.host_interface}, {"name": INTERFACE, "sandbox": record.netns}]);
    Some(json!({"cniVersion": version, "interfaces": interfaces, "ips": ips, "routes": routes}))
}

/// Implements the plugin. `variable` reads an environment variable, and `input` is the plugin's
/// stdin. Returns the JSON to print: either a result, which some commands do not have, or an error
/// with one of the CNI specification's codes.
pub fn respond(
    records: &Path,
    variable: impl Fn(&str) -> String,
    input: impl io::Read,
) -> Result<Option<Value>, Value> {
    let config: Value = serde_json::from_reader(input.take(4 << 20)).unwrap_or_default();
    let version = config["cniVersion"].as_str().unwrap_or("1.1.0");
    let error =
        |code: u32, message: &str| json!({"cniVersion": version, "code": code, "msg": message});
    let command = variable("CNI_COMMAND");
    let supports_chaining = version_index(version).is_some_and(|index| index >= MIN_VERSION_INDEX);
    match command.as_str() {
        "VERSION" => Ok(Some(
            json!({"cniVersion": version, "supportedVersions": VERSIONS[MIN_VERSION_INDEX..]}),
        )),
        "DEL" | "GC" | "STATUS" => Ok(None),
        "ADD" | "CHECK" if !supports_chaining => {
            Err(error(INCOMPATIBLE_VERSION, "incompatible CNI version"))
        }
        "ADD" | "CHECK" if variable("CNI_IFNAME") != INTERFACE => Err(error(
            INVALID_VARIABLE,
            "the built-in network can only be a pod's eth0",
        )),
        "ADD" | "CHECK" => {
            let record = read_record(records, &variable("CNI_CONTAINERID"));
            let Some(found) = record.and_then(|record| result(&record, version)) else {
                return Err(error(
                    UNKNOWN_CONTAINER,
                    "the node has not connected this container to the built-in network",
                ));
            };
            // CHECK prints nothing on success.
            Ok((command == "ADD").then_some(found))
        }
        _ => Err(error(INVALID_VARIABLE, "unknown CNI_COMMAND")),
    }
}

fn read_record(records: &Path, container_id: &str) -> Option<Record> {
    // The ID becomes part of a path, so it must not contain `/` or `..`.
    if !container_id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    Record::read(&Record::path(records, container_id)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_plugins_own_script_is_replaced_or_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let settings = Settings {
            conf_dir: path(""),
            bin_dirs: vec![path("")],
            netns_dir: path(""),
            timeout: std::time::Duration::ZERO,
        };
        let install = |program| install_plugin(&settings, &path(program), &path("records"));
        // Another program's file must survive, even with a name that suits a temporary file.
        fs::write(path("caravel.new"), "theirs").unwrap();
        install("a").and_then(|()| install("b")).unwrap();
        uninstall(&settings);
        assert!(!path(NAME).exists());
        // It also survives under the plugin's own name.
        fs::rename(path("caravel.new"), path(NAME)).unwrap();
        assert!(install("a").is_err());
        uninstall(&settings);
        assert_eq!(fs::read_to_string(path(NAME)).unwrap(), "theirs");
    }
}
