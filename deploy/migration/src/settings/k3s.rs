//! Reads the settings of a k3s service, and converts them into keys of Caravel's configuration
//! file. In k3s, flags override configuration files, which override environment variables.
//!
//! The caller runs [`Service::parse`] on the systemd unit, [`Service::merge`] to add the
//! configuration files, and [`Service::settings`] to convert the result. For example:
//!
//! ```text
//! variable   K3S_TOKEN=K10abc::server:secret
//! file       disable: [coredns]
//! flags      --disable=traefik --cluster-init
//! result     {server-token: secret, disable: [coredns, traefik]}
//! ```

use super::{Mapping, Settings, append, flags, variables, words};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The configuration key of each short flag, and of each `K3S_` variable that is not named after
/// its key.
const ALIASES: [(&str, &str); 10] = [
    ("c", "config"),
    ("d", "data-dir"),
    ("i", "node-ip"),
    ("o", "write-kubeconfig"),
    ("s", "server"),
    ("t", "token"),
    ("config-file", "config"),
    ("kubeconfig-group", "write-kubeconfig-group"),
    ("kubeconfig-mode", "write-kubeconfig-mode"),
    ("kubeconfig-output", "write-kubeconfig"),
];
/// The keys that a `K3S_` variable can set. Other variables are ignored, because k3s's installer
/// also saves unrelated ones, such as `K3S_VERSION`.
const VARIABLE_KEYS: &str = "agent-token agent-token-file config data-dir debug lb-server-port resolv-conf selinux token vpn-auth vpn-auth-file \
    write-kubeconfig write-kubeconfig-group write-kubeconfig-mode";
/// The keys that refer to the old cluster and its files. They are dropped, because the migration
/// replaces that cluster.
const DROPPED_KEYS: [&str; 12] = [
    "cluster-init",
    "config",
    "data-dir",
    "datastore-cafile",
    "datastore-certfile",
    "datastore-endpoint",
    "datastore-keyfile",
    "node-name",
    "private-registry",
    "server",
    "token-file",
    "with-node-id",
];

/// The repeatable flags, besides those that end in `-arg`.
const REPEATABLE_FLAGS: &str = "cluster-cidr cluster-dns disable node-external-ip node-ip node-label node-taint service-cidr tls-san";

/// The systemd service of k3s.
pub(crate) struct Service {
    pub program: PathBuf,
    pub is_server: bool,
    /// All of the service's environment variables.
    variables: BTreeMap<String, String>,
    /// The configuration keys that are set by `K3S_` variables.
    keys_from_variables: Mapping,
    keys_from_flags: Mapping,
}

impl Service {
    /// `unit` is the text of the unit and its drop-ins, and `environment` is the text of the unit's
    /// environment files.
    pub fn parse(unit: &str, environment: &str) -> Option<Self> {
        let unit = unit.replace("\\\n", " ");
        // The last `ExecStart` counts, since a drop-in overrides the unit's.
        let line = unit
            .lines()
            .rev()
            .find_map(|line| line.trim().strip_prefix("ExecStart="))?;
        let variables = service_variables(&unit, environment);
        let command = expand_command(line, &variables);
        let role = command
            .iter()
            .find(|word| matches!(word.as_str(), "server" | "agent"))?;
        let mut keys_from_flags = Mapping::new();
        for (name, value) in flags(&command) {
            set_from_flag(&mut keys_from_flags, key_of(&name), scalar(&value));
        }
        Some(Self {
            program: command.first()?.into(),
            is_server: role == "server",
            keys_from_variables: keys_set_by(&variables),
            variables,
            keys_from_flags,
        })
    }

    pub fn config_file(&self) -> PathBuf {
        // Only for this key, the variable wins over the flag.
        let given = self
            .keys_from_variables
            .get("config")
            .or(self.keys_from_flags.get("config"));
        let given = given.and_then(Value::as_str);
        given.unwrap_or("/etc/rancher/k3s/config.yaml").into()
    }

    /// `files` are the texts of the configuration file and its drop-ins, in order.
    pub fn merge(&self, files: &[String]) -> Result<Mapping, caravel_yaml::Error> {
        // k3s turns the keys of its files into flags. So the files override variables, and a
        // repeatable setting gets the values of both the files and the command line.
        let mut merged = self.keys_from_variables.clone();
        for file in files {
            let keys: Option<Mapping> = caravel_yaml::from_str(file)?;
            for (key, value) in keys.unwrap_or_default() {
                // A key such as `tls-san+` appends to the earlier value instead of replacing it.
                if let Some(key) = key.strip_suffix('+') {
                    append(&mut merged, key, value);
                } else {
                    merged.insert(key, value);
                }
            }
        }
        for (key, value) in self.keys_from_flags.clone() {
            set_from_flag(&mut merged, key, value);
        }
        Ok(merged)
    }

    /// Converts the result of `merge` to Caravel's settings. `registries` is the path of the file
    /// that configures image registries.
    pub fn settings(self, mut keys: Mapping, registries: Option<&str>) -> Settings {
        keys.retain(|key, _| !DROPPED_KEYS.contains(&key.as_str()));
        keys.extend(registries.map(|path| ("registries".to_owned(), Value::from(path))));
        for (k3s_key, caravel_key) in [("token", "server-token"), ("agent-token", "agent-token")] {
            // An agent's tokens are dropped. A server keeps their secrets, so that they still admit
            // new machines.
            let token = keys.remove(k3s_key);
            if self.is_server
                && let Some(Value::String(token)) = token
            {
                keys.insert(caravel_key.to_owned(), secret_of(&token).into());
            }
        }
        // In k3s, `advertise-address` defaults to the first `node-ip`.
        if self.is_server
            && let Some(address) = first_node_ip(&keys)
        {
            keys.entry("advertise-address").or_insert(address);
        }
        let mut omitted = Vec::new();
        let storage = keys.remove("default-local-storage-path");
        if storage.is_some_and(|path| path != "/var/lib/rancher/k3s/storage") {
            let remedy = "Existing volumes stay there. For new ones, create a StorageClass with that directory as its nodePath.";
            omitted.push(("default-local-storage-path".to_owned(), remedy));
        }
        let mut environment = self.variables;
        environment.retain(|name, _| name.to_uppercase().ends_with("_PROXY"));
        Settings {
            keys,
            environment,
            omitted,
        }
    }
}

/// Returns the variables of the unit's `Environment=` lines and of its environment files. As in
/// systemd, the files take precedence.
fn service_variables(unit: &str, environment: &str) -> BTreeMap<String, String> {
    let lines = unit
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Environment="));
    let mut assigned = BTreeMap::new();
    for assignment in lines.flat_map(words) {
        if let Some((name, value)) = assignment.split_once('=') {
            assigned.insert(name.to_owned(), value.to_owned());
        }
    }
    assigned.extend(variables(environment));
    assigned
}

/// Splits a command line, and replaces each `$NAME` or `${NAME}` by that variable's words.
fn expand_command(line: &str, variables: &BTreeMap<String, String>) -> Vec<String> {
    let mut command = Vec::new();
    for word in words(line) {
        if let Some(reference) = word.strip_prefix('$') {
            let name = reference.trim_matches(['{', '}']);
            command.extend(words(variables.get(name).map_or("", String::as_str)));
        } else {
            command.push(word);
        }
    }
    command
}

/// Returns the keys that `K3S_` variables set. For example, `K3S_DATA_DIR` sets `data-dir`.
fn keys_set_by(variables: &BTreeMap<String, String>) -> Mapping {
    let mut keys = Mapping::new();
    for (name, value) in variables {
        if let Some(name) = name.strip_prefix("K3S_")
            && !value.is_empty()
        {
            let key = key_of(&name.to_lowercase().replace('_', "-"));
            if VARIABLE_KEYS.split_whitespace().any(|known| known == key) {
                keys.insert(key, scalar(value));
            }
        }
    }
    keys
}

/// Returns the secret of a token. A full token is `K10HASH::USER:SECRET`, whose hash identifies
/// k3s's CA and so is of no further use. Any other token is only a secret.
fn secret_of(token: &str) -> &str {
    match token.strip_prefix("K10") {
        Some(rest) => rest.rsplit_once(':').map_or(rest, |(_, secret)| secret),
        None => token,
    }
}

/// Returns the first address of the key `node-ip`. The key holds a string or a list of strings, and
/// each string may have several addresses, separated by commas.
fn first_node_ip(keys: &Mapping) -> Option<Value> {
    let addresses = match keys.get("node-ip")? {
        Value::Array(list) => list.first()?,
        single => single,
    };
    addresses.as_str()?.split(',').next().map(Value::from)
}

/// Sets a key from a flag. A repeatable flag adds its value to the list, and any other flag
/// replaces the earlier value.
fn set_from_flag(keys: &mut Mapping, key: String, value: Value) {
    let is_list = key.ends_with("-arg") || REPEATABLE_FLAGS.split(' ').any(|list| list == key);
    if is_list && keys.contains_key(&key) {
        append(keys, &key, value);
    } else {
        keys.insert(key, value);
    }
}

fn key_of(name: &str) -> String {
    let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
    alias.map_or(name, |(_, key)| key).to_owned()
}

fn scalar(text: &str) -> Value {
    text.parse().map_or_else(|_| text.into(), Value::Bool)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn flags_variables_and_files_are_merged() {
        // Columns: the arguments in `ExecStart`, the environment file, the configuration files, and
        // Caravel's expected settings.
        for (command, environment, files, expected) in [
            (
                "server \\\n\t'--disable' \\\n\t'traefik' \\\n\t'--disable=servicelb' '--secrets-encryption' \\\n",
                "",
                &["disable: [coredns]\ncluster-init: true\nnode-ip: [192.0.2.1]"][..],
                json!({"disable": ["coredns", "traefik", "servicelb"], "secrets-encryption": true, "node-ip": ["192.0.2.1"], "advertise-address": "192.0.2.1"}),
            ),
            (
                "server",
                "K3S_TOKEN='K10abc::server:secret'\nK3S_KUBECONFIG_MODE=\"644\"",
                &[
                    "tls-san: a\nwrite-kubeconfig-mode: '600'",
                    "tls-san+: [b]",
                    "",
                ],
                json!({"server-token": "secret", "tls-san": ["a", "b"], "write-kubeconfig-mode": "600"}),
            ),
            (
                "server --kube-apiserver-arg=b=2 --cluster-domain a --cluster-domain b\nEnvironment=\"K3S_TOKEN=a b\" K3S_DEBUG=true",
                "K3S_DEBUG=false",
                &["kube-apiserver-arg: a=1"],
                json!({"kube-apiserver-arg": ["a=1", "b=2"], "cluster-domain": "b", "server-token": "a b", "debug": false}),
            ),
            (
                "agent $EXTRA -d /data",
                "K3S_URL=https://a:6443\nK3S_TOKEN=secret\nK3S_VERSION=v1\nEXTRA='-i 192.0.2.2'",
                &[],
                json!({"node-ip": "192.0.2.2"}),
            ),
        ] {
            let unit = format!(
                "[Service]\nExecStartPre=-/sbin/modprobe overlay\nExecStart=/opt/bin/k3s \\\n    {command}\n"
            );
            let service = Service::parse(&unit, environment).unwrap();
            assert_eq!(service.program, PathBuf::from("/opt/bin/k3s"));
            let files = Vec::from_iter(files.iter().map(ToString::to_string));
            let merged = service.merge(&files).unwrap();
            assert_eq!(Value::from(service.settings(merged, None).keys), expected);
        }
    }
}
