//! Reads the kubeconfig of a command as kubectl does: a list of files is merged, and the first to define a name wins.

use crate::cli::AdminArgs;
use anyhow::Context as _;
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// The lists of a kubeconfig, each with the key of an entry's body and the members that name a file.
const LISTS: [(&str, &str, &[&str]); 3] = [
    ("clusters", "cluster", &["certificate-authority"]),
    ("contexts", "context", &[]),
    ("users", "user", &["client-certificate", "client-key"]),
];

/// The text of one kubeconfig. A single file that names no relative path is returned as it is.
pub fn text(admin: &AdminArgs) -> anyhow::Result<String> {
    let list = &admin.kubeconfig;
    let mut paths: Vec<PathBuf> = std::env::split_paths(list)
        .filter(|path| path.exists())
        .collect();
    if list.exists() || paths.is_empty() {
        paths = vec![list.clone()];
    }
    let mut merged = Map::new();
    for path in &paths {
        let shown = path.display();
        let text = caravel_yaml::read_file(path).with_context(|| {
            format!("read {shown} (run this on a server, or pass --kubeconfig)")
        })?;
        let file: Map<String, Value> = caravel_yaml::from_str(&text)
            .with_context(|| format!("{shown}: the kubeconfig is not readable"))?;
        let resolved = with_absolute_paths(file.clone(), path);
        if paths.len() == 1 && resolved == file {
            return Ok(text);
        }
        merge(&mut merged, resolved);
    }
    Ok(caravel_yaml::to_string(&merged.into()))
}

/// A relative path starts at the directory of the file that names it.
fn with_absolute_paths(mut file: Map<String, Value>, path: &Path) -> Map<String, Value> {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for (list, body, members) in LISTS {
        for entry in file
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            for member in members {
                if let Some(Value::String(name)) = entry.pointer_mut(&format!("/{body}/{member}"))
                    && !name.is_empty()
                {
                    *name = path.with_file_name("").join(&*name).display().to_string();
                }
            }
        }
    }
    file
}

fn merge(merged: &mut Map<String, Value>, file: Map<String, Value>) {
    for (key, value) in file {
        match (merged.entry(key).or_insert(Value::Null), value) {
            (Value::Array(known), Value::Array(entries)) => {
                for entry in entries {
                    if !known.iter().any(|earlier| earlier["name"] == entry["name"]) {
                        known.push(entry);
                    }
                }
            }
            (unset, value) if unset.is_null() || *unset == "" => *unset = value,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_client::Kubeconfig;

    #[test]
    fn a_list_is_merged_as_kubectl_merges_it() {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("ca.pem", "CA"),
            (
                "a",
                "current-context: ''\nusers: [{name: u, user: {token: first}}]\nclusters: null",
            ),
            (
                "b",
                "current-context: x\ncontexts: [{name: x, context: {cluster: c, user: u}}]\nusers: [{name: u, user: {token: second}}]\n\
                clusters: [{name: c, cluster: {server: 'https://c', certificate-authority: ca.pem}}]",
            ),
            ("c", "current-context: other"),
        ] {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        let list = ["gone", "a", "b", "c"]
            .map(|name| dir.path().join(name).display().to_string())
            .join("::");
        let merged = Kubeconfig::parse(
            &text(&AdminArgs {
                kubeconfig: list.into(),
            })
            .unwrap(),
        )
        .unwrap();
        assert_eq!(
            (merged.server.as_str(), merged.ca.as_str()),
            ("https://c", "CA")
        );
        assert!(merged.to_yaml().unwrap().contains("token: first"));
    }
}
