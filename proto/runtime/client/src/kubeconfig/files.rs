//! Reads a list of kubeconfig files as kubectl does: missing files are skipped, and the first file
//! that defines a name wins.
//!
//! The files are parsed by `caravel_yaml`, like all YAML in Caravel, and merged by `kube`.

use super::context::Context;
use super::{Kubeconfig, KubeconfigError};
use crate::connect::Credential;
use kube::config;
use serde_json::json;
use std::path::{Path, PathBuf};

pub struct Files {
    merged: config::Kubeconfig,
    /// The original text, which `to_yaml` returns if reading changed nothing. That is so for a
    /// single file that has no relative paths and whose current context is not overridden.
    verbatim: Option<String>,
}

impl Files {
    /// `list` is a path, or several separated by colons. `context` replaces the current context.
    pub fn read(list: &Path, context: Option<&str>) -> Result<Self, KubeconfigError> {
        let mut paths: Vec<PathBuf> = std::env::split_paths(list)
            .filter(|path| path.exists())
            .collect();
        // Treat `list` as one path if that file exists, since a name may contain a colon. Do the
        // same if no file exists, so that the read below reports the error.
        if list.exists() || paths.is_empty() {
            paths = vec![list.to_owned()];
        }
        let context = context.filter(|name| !name.is_empty());
        // The first value wins in a merge, so these fields override those of every file.
        let mut merged = config::Kubeconfig {
            api_version: Some("v1".to_owned()),
            kind: Some("Config".to_owned()),
            current_context: context.map(str::to_owned),
            ..Default::default()
        };
        let mut verbatim = None;
        for path in &paths {
            let shown = || path.display().to_string();
            let text = caravel_yaml::read_file(path)
                .map_err(|error| KubeconfigError::Read(shown(), error))?;
            let file: Option<config::Kubeconfig> = caravel_yaml::from_str(&text)
                .map_err(|error| KubeconfigError::Invalid(shown(), error))?;
            let mut file = file.unwrap_or_default();
            // `merged` already has these two fields.
            file.api_version = None;
            file.kind = None;
            if file.current_context.as_deref() == Some("") {
                file.current_context = None;
            }
            let had_relative_paths = resolve_paths(&mut file, path);
            if !had_relative_paths && paths.len() == 1 && context.is_none() {
                verbatim = Some(text);
            }
            merged = merged.merge(file).map_err(KubeconfigError::Loader)?;
        }
        if context.is_some() {
            // Fail early if the requested context does not exist.
            Context::current(&merged)?;
        }
        Ok(Self { merged, verbatim })
    }

    /// The current context, ready for requests. Blocks while its exec plugin runs, if it has one.
    pub fn authenticate(&self) -> Result<Kubeconfig, KubeconfigError> {
        self.direct_context()?.with_plugins()
    }

    /// The current context with only its certificate or token.
    pub fn without_plugins(&self) -> Result<Kubeconfig, KubeconfigError> {
        self.direct_context()?.without_plugins()
    }

    /// The current context, unless its cluster must be reached through a proxy. A direct connection
    /// would bypass that proxy, and could reach another host that has the same address.
    fn direct_context(&self) -> Result<Context, KubeconfigError> {
        let context = Context::current(&self.merged)?;
        let proxy_url = context.cluster.proxy_url.as_deref();
        if proxy_url.is_some_and(|url| !url.is_empty()) {
            return Err(KubeconfigError::Proxy);
        }
        Ok(context)
    }

    /// The merged files as YAML.
    pub fn to_yaml(&self) -> String {
        let merged = || caravel_yaml::to_string(&json!(self.merged));
        self.verbatim.clone().unwrap_or_else(merged)
    }

    /// Returns `edited`, a modified result of [`Self::without_plugins`], as YAML. A [`Kubeconfig`]
    /// has no field for some settings, so these are copied from the original files:
    ///
    /// - the user, with its exec plugin, if `edited` has no credentials;
    /// - `tls-server-name`, if the server is unchanged;
    /// - `insecure-skip-tls-verify`, if `edited` has no CA.
    pub fn export(&self, edited: &Kubeconfig) -> Result<String, KubeconfigError> {
        let Context { cluster, user, .. } = Context::current(&self.merged)?;
        let mut file = edited.to_json()?;
        if matches!(edited.credential, Credential::Anonymous) {
            file["users"][0]["user"] = json!(user);
        }
        let exported = &mut file["clusters"][0]["cluster"];
        if cluster.tls_server_name.is_some() && cluster.server.as_ref() == Some(&edited.server) {
            exported["tls-server-name"] = json!(cluster.tls_server_name);
        }
        if edited.ca.is_empty() && cluster.insecure_skip_tls_verify == Some(true) {
            exported["insecure-skip-tls-verify"] = json!(true);
        }
        Ok(caravel_yaml::to_string(&file))
    }
}

/// Resolves the relative paths in `file` against the directory of `path`, from which `file` was
/// read. Returns whether any path was relative.
fn resolve_paths(file: &mut config::Kubeconfig, path: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // First collect every field that holds a path, and then rewrite the relative ones.
    let clusters = file
        .clusters
        .iter_mut()
        .flat_map(|entry| &mut entry.cluster);
    let mut fields = Vec::from_iter(clusters.map(|cluster| &mut cluster.certificate_authority));
    for user in file
        .auth_infos
        .iter_mut()
        .flat_map(|entry| &mut entry.auth_info)
    {
        fields.extend([
            &mut user.client_certificate,
            &mut user.client_key,
            &mut user.token_file,
        ]);
        // A command without a slash is looked up in PATH, and so is not a relative path.
        let command = user.exec.as_mut().map(|exec| &mut exec.command);
        fields.extend(
            command.filter(|command| command.as_ref().is_some_and(|name| name.contains('/'))),
        );
    }
    let mut has_changed = false;
    for field in fields {
        if field.as_deref() == Some("") {
            *field = None;
        }
        if let Some(name) = field
            && Path::new(name).is_relative()
        {
            *name = path.with_file_name(&*name).display().to_string();
            has_changed = true;
        }
    }
    has_changed
}
