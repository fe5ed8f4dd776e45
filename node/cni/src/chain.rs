//! Runs the CNI operations (ADD, DEL, STATUS and GC) on a list of plugins: it builds each plugin's
//! input, and calls the plugins in the order that the CNI specification requires.
//!
//! A `Network` is a CNI network configuration with its list of plugins. A `Record` describes one
//! pod's attachment to a network.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::config::{Plugin, has_capability, type_of};
use crate::record::Record;
use crate::result::{self, AddResult};
use crate::{CniError, INTERFACE, Network, PluginError, builtin, invoke, netns};

/// The parameters that all plugin calls of one operation share.
struct Operation<'a> {
    /// The `CNI_COMMAND` in lower case.
    name: &'static str,
    network: &'a Network,
    bin_dirs: &'a [PathBuf],
    record: Option<&'a Record>,
    timeout: Duration,
}

impl<'a> Operation<'a> {
    fn on(record: &'a Record, name: &'static str, timeout: Duration) -> Self {
        Self {
            name,
            network: &record.network,
            bin_dirs: &record.bin_dirs,
            record: Some(record),
            timeout,
        }
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let path =
            Vec::from_iter(self.bin_dirs.iter().map(|path| path.to_string_lossy())).join(":");
        let mut all = vec![
            ("CNI_COMMAND", self.name.to_uppercase()),
            ("CNI_PATH", path),
        ];
        if let Some(Record {
            container_id,
            namespace,
            name,
            uid,
            netns,
            ..
        }) = self.record
        {
            let arguments = format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_INFRA_CONTAINER_ID={container_id};K8S_POD_UID={uid}"
            );
            let netns = netns::exists(netns).then(|| netns.display().to_string());
            all.extend([
                ("CNI_CONTAINERID", container_id.clone()),
                ("CNI_NETNS", netns.unwrap_or_default()),
                ("CNI_IFNAME", INTERFACE.to_owned()),
                ("CNI_ARGS", arguments),
            ]);
        }
        all
    }

    async fn call(
        &self,
        plugin: &Plugin,
        fields: &[(&str, &Value)],
    ) -> Result<Vec<u8>, PluginError> {
        let version = &self.network.cni_version;
        // The built-in plugin is not a program. The node has already connected the pod, so this
        // only describes the pod's interface.
        if type_of(plugin) == builtin::NAME {
            let result = self
                .record
                .and_then(|record| builtin::result(record, version));
            return Ok(result.unwrap_or_default().to_string().into_bytes());
        }
        let mut input = plugin.clone();
        input.insert("name".into(), self.network.name.as_str().into());
        input.insert("cniVersion".into(), version.as_str().into());
        input.extend(
            fields
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).clone())),
        );
        // Pass the plugin the runtime values, such as port mappings, for which it declares a
        // capability.
        let offered = self.record.iter().flat_map(|record| &record.capabilities);
        let taken = offered.filter(|(name, _)| has_capability(plugin, name));
        let taken = Map::from_iter(taken.map(|(name, value)| (name.clone(), value.clone())));
        if !taken.is_empty() {
            input.insert("runtimeConfig".into(), taken.into());
        }
        let program = invoke::find(type_of(plugin), self.bin_dirs)?;
        let input = Value::Object(input).to_string();
        invoke::run(&program, &self.variables(), input.as_bytes(), self.timeout).await
    }
}

fn failure(plugin: &Plugin, operation: &'static str) -> impl FnOnce(PluginError) -> CniError {
    move |source| CniError::Plugin {
        plugin: type_of(plugin).to_owned(),
        operation,
        source,
    }
}

/// Checks that all plugins are installed. Call it before an ADD, because a missing plugin would
/// make the following DEL fail too.
pub fn find_plugins(network: &Network, bin_dirs: &[PathBuf]) -> Result<(), CniError> {
    for plugin in network
        .plugins
        .iter()
        .filter(|plugin| type_of(plugin) != builtin::NAME)
    {
        invoke::find(type_of(plugin), bin_dirs).map_err(failure(plugin, "add"))?;
    }
    Ok(())
}

pub(crate) async fn add(record: &Record, timeout: Duration) -> Result<AddResult, CniError> {
    let operation = Operation::on(record, "add", timeout);
    let mut last: Option<AddResult> = None;
    for plugin in &record.network.plugins {
        let previous = Vec::from_iter(last.iter().map(|last| ("prevResult", &last.json)));
        let output = operation.call(plugin, &previous).await;
        let result = output.and_then(|output| result::parse(&output, &record.network.cni_version));
        last = Some(result.map_err(failure(plugin, "add"))?);
    }
    last.ok_or(CniError::NoAddress)
}

/// Runs DEL in reverse order, and returns the failed plugins in the list's order. Unlike libcni, it
/// continues after a failure, so that a broken plugin at the end of the list cannot keep the first
/// plugin from releasing the pod's IP address.
pub(crate) async fn delete(record: &Record, timeout: Duration) -> Vec<(Plugin, CniError)> {
    let operation = Operation::on(record, "del", timeout);
    let cached = record
        .result
        .iter()
        .filter(|_| record.network.is_at_least("0.4.0"));
    let previous = Vec::from_iter(cached.map(|result| ("prevResult", result)));
    let mut failures = Vec::new();
    for plugin in record.network.plugins.iter().rev() {
        match operation.call(plugin, &previous).await {
            Ok(_) => {}
            Err(PluginError::Reported(message)) if is_already_deleted(&message, record) => {}
            Err(error) => failures.insert(0, (plugin.clone(), failure(plugin, "delete")(error))),
        }
    }
    failures
}

/// Whether a DEL error only means that nothing was left to delete. containerd treats these messages
/// as success, so existing plugins can be expected to keep returning them.
fn is_already_deleted(message: &str, record: &Record) -> bool {
    message.contains("not found")
        || message.contains("no such file or directory") && !netns::exists(&record.netns)
}

pub(crate) async fn status(
    network: &Network,
    bin_dirs: &[PathBuf],
    timeout: Duration,
) -> Result<(), CniError> {
    let operation = Operation {
        name: "status",
        network,
        bin_dirs,
        record: None,
        timeout,
    };
    if !network.is_at_least("1.1.0") {
        return Ok(());
    }
    for plugin in &network.plugins {
        operation
            .call(plugin, &[])
            .await
            .map_err(failure(plugin, "status"))?;
    }
    Ok(())
}

/// Runs GC. `valid` are the container IDs to keep, and `timeout` is divided among the plugins.
pub(crate) async fn collect_garbage(
    network: &Network,
    bin_dirs: &[PathBuf],
    valid: &[String],
    timeout: Duration,
) -> Result<(), CniError> {
    let timeout = timeout / u32::try_from(network.plugins.len()).unwrap_or(1).max(1);
    let operation = Operation {
        name: "gc",
        network,
        bin_dirs,
        record: None,
        timeout,
    };
    let valid = Value::from_iter(
        valid
            .iter()
            .map(|id| json!({"containerID": id, "ifname": INTERFACE})),
    );
    // An early version of the specification used the second key.
    let fields = [
        ("cni.dev/valid-attachments", &valid),
        ("cni.dev/attachments", &valid),
    ];
    // Every plugin is called, and the first error is returned.
    let mut outcome = Ok(());
    for plugin in &network.plugins {
        let result = operation.call(plugin, &fields).await;
        if let Err(error) = result
            && outcome.is_ok()
        {
            outcome = Err(failure(plugin, "gc")(error));
        }
    }
    outcome
}
