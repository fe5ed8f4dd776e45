//! Decides whether the drop-in files in `config.yaml.d` and the `K3S_*` variables are read (ADR
//! 99).
//!
//! Releases up to 0.5.0 ignored both. A machine that such a release installed may have stale
//! drop-ins or variables, which must not take effect after an upgrade. That machine reads them only
//! if its main configuration file sets [`KEY`].

use super::{Lookup, Setting};
use caravel_bootstrap::joining;
use caravel_server::preflight::is_from_early_release;
use std::path::PathBuf;

/// The key that overrides the decision. It has no flag, because it is needed before the flags are
/// assembled.
const KEY: &str = "read-k3s-sources";

/// Returns whether drop-ins and `K3S_*` variables are read, and removes [`KEY`] from the `settings`
/// of the main file. `given` returns the value of a flag or of its environment variable.
pub(super) fn reads_k3s_sources(settings: &mut Vec<Setting>, given: Lookup<'_>) -> bool {
    let choice = text(settings, KEY).and_then(caravel_yaml::boolean);
    if let Some(choice) = choice {
        settings.retain(|setting| setting.key != KEY);
        return choice;
    }
    let directory = |key: &str, default: &str| {
        let in_file = text(settings, key).unwrap_or(default);
        given(key).map_or_else(|| PathBuf::from(in_file), PathBuf::from)
    };
    let etc_dir = directory("etc-dir", "/etc/caravel");
    let node_data_dir = directory("node-data-dir", "/var/lib/caravel/node");
    // Releases up to 0.5.0 did not record `created_by` in a node's identity file.
    let identity = joining::stored(&joining::directory(&node_data_dir));
    let is_early_node = matches!(identity, Ok(Some(identity)) if identity.created_by.is_none());
    !is_early_node && !is_from_early_release(&etc_dir)
}

/// The notice about the files or variables that are not read, and its remedy.
pub(super) fn notice(ignored: &[String]) -> Option<(String, String)> {
    let message = format!("these are not read: {}", ignored.join(", "));
    let remedy = format!("remove them, or set \"{KEY}: true\" in the main configuration file");
    (!ignored.is_empty()).then_some((message, remedy))
}

fn text<'a>(settings: &'a [Setting], key: &str) -> Option<&'a str> {
    let setting = settings.iter().find(|setting| setting.key == key)?;
    setting.value.as_str()
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;
    use crate::config_file::merge;
    use clap::CommandFactory as _;
    use std::ffi::OsString;

    #[test]
    fn a_machine_of_an_earlier_release_reads_drop_ins_only_if_asked() {
        let node = include_str!("../../../../tests/upgrade/node-identity/identity.json");
        let new_node =
            include_str!("../../../../tests/upgrade/node-identity/identity-created-by.json");
        let server = include_str!("../../../../tests/upgrade/formats/enrollment.json");
        let new_server =
            include_str!("../../../../tests/upgrade/formats/enrollment-created-by.json");
        // Columns: a file that the machine's first start wrote, its contents, a line of the main
        // configuration file, and whether drop-ins are read. Only the `new_*` contents record the
        // release that wrote them.
        for (file, state, setting, is_read) in [
            ("peer/other", "", "", true),
            ("peer/server.json", server, "", false),
            ("peer/server.json", server, "read-k3s-sources: true", true),
            ("peer/server.json", new_server, "", true),
            ("tls/identity.json", node, "", false),
            ("tls/identity.json", new_node, "", true),
        ] {
            let temporary = tempfile::tempdir().unwrap();
            for (name, text) in [(file, state), ("c.d/10.yaml", "max-pods: 7")] {
                let path = temporary.path().join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
            let root = temporary.path().display();
            let line = format!("caravel up --config={root}/c --etc-dir {root}");
            let args = line.split(' ').map(OsString::from).collect();
            let text = format!("node-data-dir: {root}\n{setting}");
            let has_variable = |_: &str| false;
            let merged =
                merge(args, &Cli::command(), &has_variable, &|_| Ok(text.clone())).unwrap();
            assert_eq!(
                merged.get("max-pods").is_some(),
                is_read,
                "{file} {setting}"
            );
            // Drop-ins that are not read cause a notice.
            assert_eq!(merged.notices.is_empty(), is_read, "{file} {setting}");
        }
    }
}
