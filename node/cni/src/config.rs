//! Selects and parses the node's CNI network configuration file. The *built-in network* is
//! Caravel's own pod network, after which other plugins can be chained.
//!
//! [`first`] selects the file if CNI plugins provide the pod network, and [`chained`] selects it if
//! they run after the built-in network. Both call `load`, which parses and validates one file.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// containerd's message for a missing configuration, which `caravel doctor` recognizes in the Ready
/// condition.
pub const NOT_INITIALIZED: &str = "cni plugin not initialized";

/// The name of the built-in network and of its plugin.
pub const BUILTIN: &str = "caravel";
/// The built-in network's file. The installers of chained plugins extend the first file by name.
/// This name sorts first, so they choose it even if files of other networks are left over.
pub const BUILTIN_FILE: &str = "00-caravel.conflist";
/// The supported versions of the specification, in ascending order.
pub(crate) const VERSIONS: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];
const MAX_BYTES: u64 = 2 << 20;
const MAX_PLUGINS: usize = 32;

/// A plugin's configuration, whose schema only the plugin knows. It has a valid `type`.
pub(crate) type Plugin = Map<String, Value>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Network {
    pub name: String,
    pub cni_version: String,
    pub(crate) plugins: Vec<Plugin>,
    pub(crate) disable_gc: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{NOT_INITIALIZED}: no network config found in {0}")]
    Absent(PathBuf),
    #[error("invalid CNI configuration {path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
}

impl Network {
    /// Whether a plugin takes this argument in its `runtimeConfig`.
    pub fn has_capability(&self, name: &str) -> bool {
        self.plugins
            .iter()
            .any(|plugin| has_capability(plugin, name))
    }

    /// Whether the network uses this plugin, directly or as an inlined delegate of another.
    pub fn has_plugin(&self, name: &str) -> bool {
        self.has_field(&|key, text| key == "type" && text == name)
    }

    /// Whether the name or path of Multus's default network contains `word`.
    pub fn delegates_to(&self, word: &str) -> bool {
        self.has_field(&|key, text| key == "clusterNetwork" && text.contains(word))
    }

    /// Whether the network uses the built-in plugin, either directly or as Multus's default
    /// network. Multus may refer to that network by path or by name.
    fn uses_builtin(&self) -> bool {
        self.has_plugin(BUILTIN)
            || self.has_field(&|key, text| {
                key == "clusterNetwork" && (text == BUILTIN || text.ends_with(BUILTIN_FILE))
            })
    }

    /// Whether `matches` accepts the key and value of any string field of a plugin, at any depth.
    fn has_field(&self, matches: &dyn Fn(&str, &str) -> bool) -> bool {
        fn find(key: &str, value: &Value, matches: &dyn Fn(&str, &str) -> bool) -> bool {
            match value {
                Value::String(text) => matches(key, text),
                Value::Array(items) => items.iter().any(|item| find(key, item, matches)),
                Value::Object(fields) => {
                    fields.iter().any(|(key, value)| find(key, value, matches))
                }
                _ => false,
            }
        }
        let mut fields = self.plugins.iter().flatten();
        fields.any(|(key, value)| find(key, value, matches))
    }

    pub(crate) fn is_at_least(&self, version: &str) -> bool {
        version_index(&self.cni_version) >= version_index(version)
    }
}

/// Returns the position of a version in `VERSIONS`, for comparisons.
pub(crate) fn version_index(version: &str) -> Option<usize> {
    VERSIONS.iter().position(|known| *known == version)
}

pub(crate) fn type_of(plugin: &Plugin) -> &str {
    plugin
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or_default()
}

pub(crate) fn has_capability(plugin: &Plugin, capability: &str) -> bool {
    plugin
        .get("capabilities")
        .is_some_and(|all| all[capability] == true)
}

/// Loads the first file by name, as containerd does. A broken file is not skipped, because the next
/// may describe another network. Files that use the built-in network are ignored: they are left
/// over from when the node chained plugins onto it.
pub fn first(directory: &Path) -> Result<Network, ConfigError> {
    for path in files(directory, &["conf", "conflist", "json"])? {
        let network = load(&path)?;
        if !network.uses_builtin() {
            return Ok(network);
        }
    }
    Err(ConfigError::Absent(directory.to_owned()))
}

/// Loads the configuration for running plugins after the built-in network: the first file other
/// than [`BUILTIN_FILE`] that uses the built-in plugin, or else [`BUILTIN_FILE`] itself. Files of
/// other networks are ignored.
pub fn chained(directory: &Path) -> Result<Network, ConfigError> {
    let builtin_file = directory.join(BUILTIN_FILE);
    for path in files(directory, &["conf", "conflist", "json"])? {
        // Parse only the files that mention the built-in network, so that a broken file of another
        // network causes no error.
        let names_builtin = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(BUILTIN);
        if path != builtin_file && read(&path).is_ok_and(names_builtin) {
            let network = load(&path)?;
            if network.uses_builtin() {
                return Ok(network);
            }
        }
    }
    let network = load(&builtin_file)?;
    if !network.uses_builtin() {
        let reason = format!("it lacks the plugin {:?}", BUILTIN);
        return Err(ConfigError::Invalid {
            path: builtin_file,
            reason,
        });
    }
    Ok(network)
}

/// Lists the files with these extensions, sorted by name.
fn files(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, ConfigError> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(|error| invalid(directory, error))?,
    };
    let is_config = |path: &PathBuf| {
        extensions.iter().any(|known| {
            path.extension()
                .is_some_and(|extension| extension == *known)
        }) && path.is_file()
    };
    let mut paths = Vec::from_iter(
        entries
            .flatten()
            .map(|entry| entry.path())
            .filter(is_config),
    );
    paths.sort();
    Ok(paths)
}

fn invalid(path: &Path, reason: impl ToString) -> ConfigError {
    ConfigError::Invalid {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(io::Error::other("it is larger than 2 MiB"));
    }
    Ok(bytes)
}

fn read_object(path: &Path) -> Result<Plugin, ConfigError> {
    let bytes = read(path).map_err(|error| invalid(path, error))?;
    serde_json::from_slice(&bytes).map_err(|error| invalid(path, error))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    name: String,
    #[serde(default)]
    cni_version: String,
    #[serde(default)]
    cni_versions: Vec<String>,
    #[serde(default)]
    plugins: Vec<Plugin>,
}

/// Parses and validates one configuration file.
fn load(path: &Path) -> Result<Network, ConfigError> {
    let object = read_object(path)?;
    let header: Header =
        serde_json::from_value(object.clone().into()).map_err(|error| invalid(path, error))?;
    if !is_valid_name(&header.name) {
        return Err(invalid(
            path,
            "\"name\" may have only letters, digits, '_', '.' and '-'",
        ));
    }
    let version = newest_supported_version(&header);
    let mut plugins = header.plugins;
    let is_list = path
        .extension()
        .is_some_and(|extension| extension == "conflist");
    if !is_list {
        // A `.conf` or `.json` file is itself the configuration of a single plugin.
        plugins = vec![object.clone()];
    } else if !is_true(&object, "loadOnlyInlinedPlugins") {
        // Further plugins may be configured in a directory that is named after the network.
        let plugin_files = files(&path.with_file_name(&header.name), &["conf"])?;
        // One file more than the limit is enough for `validate_plugins` to refuse the list.
        for file in plugin_files.iter().take(MAX_PLUGINS + 1) {
            plugins.push(read_object(file)?);
        }
    }
    validate_plugins(path, &plugins)?;
    let Some(version) = version else {
        let reason = format!("\"cniVersion\" must be one of {}", VERSIONS.join(", "));
        return Err(invalid(path, reason));
    };
    Ok(Network {
        cni_version: version.to_owned(),
        name: header.name,
        plugins,
        disable_gc: is_true(&object, "disableGC"),
    })
}

fn is_valid_name(name: &str) -> bool {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "_.-".contains(character);
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.chars().all(is_allowed)
}

/// Whether the field is true, as a boolean or as a string.
fn is_true(object: &Map<String, Value>, key: &str) -> bool {
    object
        .get(key)
        .is_some_and(|value| *value == true || *value == "true")
}

/// The newest supported version that the file offers. A file that names none gets the oldest.
fn newest_supported_version(header: &Header) -> Option<&'static str> {
    if header.cni_version.is_empty() && header.cni_versions.is_empty() {
        return Some(VERSIONS[0]);
    }
    let offered = header.cni_versions.iter().chain([&header.cni_version]);
    let newest = offered.filter_map(|version| version_index(version)).max()?;
    Some(VERSIONS[newest])
}

fn validate_plugins(path: &Path, plugins: &[Plugin]) -> Result<(), ConfigError> {
    if !(1..=MAX_PLUGINS).contains(&plugins.len()) {
        return Err(invalid(
            path,
            format!("it must list 1 to {MAX_PLUGINS} plugins"),
        ));
    }
    let mut types = plugins.iter().map(type_of);
    if types.any(|name| name.is_empty() || name.contains('/')) {
        return Err(invalid(
            path,
            "each plugin needs a \"type\" that is a file name",
        ));
    }
    Ok(())
}
