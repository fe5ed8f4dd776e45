//! Supplies default flags to the commands that are not daemons: the kubeconfig, and the paths that
//! this machine's daemons use according to the configuration file.
//!
//! Flags and environment variables take precedence. Unlike a daemon, a command reads only the keys
//! that it needs. A broken configuration file causes only a warning, because `doctor` and
//! `snapshot` are needed most when something is wrong.
//!
//! For example, if the file has `server-data-dir: /data`, then `caravel snapshot list` becomes
//! `caravel snapshot list --dir=/data/snapshots`.

#[cfg(test)]
mod tests;

use super::files::load;
use super::{FileError, Reader, Setting, find_flag, k3s, positionals, value};
use caravel_client::describe;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use std::cell::{OnceCell, RefCell};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Access to the environment and the file system, which tests replace.
pub struct Host<'a> {
    pub variable: &'a dyn Fn(&str) -> Option<OsString>,
    pub read: Reader<'a>,
    pub is_readable: &'a dyn Fn(&Path) -> bool,
}

/// Adds the default flags to `args`, and returns warnings. An invalid command line is left
/// unchanged.
pub fn apply(args: &mut Vec<OsString>, cli: &Command, host: &Host<'_>) -> Vec<String> {
    let Ok(root) = cli.clone().try_get_matches_from(&*args) else {
        return Vec::new();
    };
    // Descend to the innermost subcommand, and collect the names on the way.
    let (mut command, mut matches, mut names) = (cli, &root, Vec::new());
    while let Some((name, below)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        (command, matches) = (subcommand, below);
        names.push(name);
    }
    let defaults = Defaults {
        cli,
        command,
        matches,
        host,
        settings: OnceCell::new(),
        warnings: RefCell::default(),
    };
    let flags = defaults.flags(&names);
    let words = Vec::from_iter(args.iter().map(|arg| arg.to_str().unwrap_or_default()));
    // Insert the flags right after the name of the innermost subcommand.
    if let Some(at) = positionals(&words, cli).get(names.len().saturating_sub(1)) {
        args.splice(at + 1..at + 1, flags);
    }
    defaults.warnings.into_inner()
}

struct Defaults<'a> {
    /// The whole command line interface, including the daemons' subcommands.
    cli: &'a Command,
    /// The subcommand that is being run.
    command: &'a Command,
    matches: &'a ArgMatches,
    host: &'a Host<'a>,
    /// The settings of the configuration file, which is read only if a default is needed.
    settings: OnceCell<Vec<Setting>>,
    warnings: RefCell<Vec<String>>,
}

impl Defaults<'_> {
    /// Returns the flags to add. `names` is the subcommand's path, such as `["snapshot", "list"]`.
    fn flags(&self, names: &[&str]) -> Vec<OsString> {
        let mut flags = Vec::new();
        let mut kubeconfig = None;
        // A command with `--context` is one that uses a kubeconfig.
        if find_flag(self.command, "context").is_some() {
            kubeconfig = self.matches.get_one::<PathBuf>("kubeconfig").cloned();
            if !self.is_given("kubeconfig") {
                let default = find_flag(self.command, "kubeconfig").and_then(default_path);
                kubeconfig = default.map(|default| self.choose_kubeconfig(default));
                flags.extend(path_flag("kubeconfig", kubeconfig.clone()));
            }
        }
        match names {
            ["image", _] => flags.extend(self.flags_in_common_with("node")),
            // The local server's scheduler settings apply only if the command talks to that server.
            ["explain-pending"] if kubeconfig == self.admin_kubeconfig() => {
                flags.extend(self.flags_in_common_with("server"));
            }
            ["snapshot", "list"] if !self.is_given("dir") => {
                let in_data_dir = || Some(self.server_path("server-data-dir")?.join("snapshots"));
                flags.extend(path_flag(
                    "dir",
                    self.server_path("snapshot-dir").or_else(in_data_dir),
                ));
            }
            ["snapshot", "save" | "verify"] | ["upgrade", "apply"] if !self.is_given("keys") => {
                let keys = self.server_path("etc-dir").map(|etc| etc.join("keys"));
                flags.extend(path_flag("keys", keys));
            }
            _ => {}
        }
        flags
    }

    /// Chooses the kubeconfig, as the first readable file in this list:
    ///
    /// 1. `~/.kube/config`, if `--context` is set.
    /// 2. `default`, the default of `--kubeconfig`.
    /// 3. The admin kubeconfig at the path that the configuration file implies. With an explicit
    ///    `--config`, it comes before `default`.
    /// 4. `~/.kube/config`, unless the user can read a server's datastore. Such a user is root on a
    ///    server and means that server's cluster, but `~/.kube/config` may name another cluster.
    ///
    /// If there is none, it returns the admin kubeconfig's path, so that the error names that file.
    fn choose_kubeconfig(&self, default: PathBuf) -> PathBuf {
        let is_readable = |path: &PathBuf| (self.host.is_readable)(path);
        let home = (self.host.variable)("HOME").filter(|home| !home.is_empty());
        let home = home
            .map(|home| Path::new(&home).join(".kube/config"))
            .filter(is_readable);
        let context = self.matches.get_one::<String>("context");
        if let Some(home) = &home
            && context.is_some_and(|name| !name.is_empty())
        {
            return home.clone();
        }
        let readable_admin = || self.admin_kubeconfig().filter(is_readable);
        if is_readable(&default) {
            // With an explicit `--config`, prefer the kubeconfig of the server that it configures.
            if self.is_given("config")
                && let Some(admin) = readable_admin()
            {
                return admin;
            }
            return default;
        }
        let datastore = self
            .server_path("server-data-dir")
            .map(|data| data.join("db"));
        let is_server = datastore.as_ref().is_some_and(is_readable);
        if let Some(admin) = readable_admin() {
            return admin;
        }
        if !is_server && let Some(home) = home {
            return home;
        }
        self.admin_kubeconfig().unwrap_or(default)
    }

    /// Returns the path to which a server on this machine writes its admin kubeconfig.
    fn admin_kubeconfig(&self) -> Option<PathBuf> {
        let in_etc_dir = || Some(self.server_path("etc-dir")?.join("kubeconfig.yaml"));
        self.server_path("write-kubeconfig").or_else(in_etc_dir)
    }

    /// The configuration file's values for the unset flags that the command has in common with
    /// `daemon`.
    fn flags_in_common_with(&self, daemon: &str) -> Vec<OsString> {
        let unset = self
            .command
            .get_arguments()
            .filter(|arg| !self.is_given(arg.get_id().as_str()));
        let flags = unset.filter_map(|arg| self.flags_from_file(daemon, arg.get_long()?));
        flags.flatten().map(OsString::from).collect()
    }

    /// Resolves a path setting as a server would: from its environment variable, the file, or its
    /// default.
    fn server_path(&self, key: &str) -> Option<PathBuf> {
        let arg = find_flag(self.cli.find_subcommand("server")?, key)?;
        let variable = arg
            .get_env()
            .and_then(|name| (self.host.variable)(name.to_str()?));
        let configured = || {
            let flag = self.flags_from_file("server", key)?.pop()?;
            let (_, path) = flag.split_once('=')?;
            Some(PathBuf::from(path))
        };
        let path = variable
            .filter(|value| !value.is_empty())
            .map(PathBuf::from);
        path.or_else(configured).or_else(|| default_path(arg))
    }

    /// The flags, as `--NAME=VALUE`, that `daemon` gets from a key of the configuration file.
    fn flags_from_file(&self, daemon: &str, key: &str) -> Option<Vec<String>> {
        let arg = find_flag(self.cli.find_subcommand(daemon)?, key)?;
        let setting = self
            .settings()
            .iter()
            .rfind(|setting| super::is_named(arg, &setting.key))?;
        if key.ends_with("-dir")
            && setting
                .value
                .as_str()
                .is_some_and(|path| !path.starts_with('/'))
        {
            self.warnings.borrow_mut().push(format!(
                "{}: {key} is relative, so the daemon may use another directory; make it absolute",
                setting.place
            ));
        }
        match value::flags(arg, key, &setting.value) {
            Ok(flags) => Some(flags),
            Err(errors) => {
                self.warn(&format!("{}: {key} {}", setting.place, errors.join("; ")));
                None
            }
        }
    }

    fn settings(&self) -> &[Setting] {
        self.settings.get_or_init(|| {
            let named = self
                .matches
                .get_one::<PathBuf>("config")
                .filter(|_| self.is_given("config"));
            let path = named.map(|path| path.display().to_string());
            // Translate k3s's keys as a server does.
            let is_node = false;
            // No daemon is being started, so no daemon flag has a value.
            match load(path, self.host.read, &|_flag| None) {
                Ok(files) => return k3s::translate(files.settings, is_node).settings,
                // Only root can read the default file.
                Err(FileError::Read { source, .. })
                    if named.is_none() && source.kind() == ErrorKind::PermissionDenied => {}
                Err(error) => self.warn(&describe(&anyhow::Error::from(error))),
            }
            Vec::new()
        })
    }

    fn warn(&self, problem: &str) {
        let mut warnings = self.warnings.borrow_mut();
        warnings.push(format!("{problem}; using the default settings instead"));
        warnings.dedup();
    }

    /// Whether the flag is set on the command line, or by a non-empty environment variable.
    fn is_given(&self, id: &str) -> bool {
        match self.matches.value_source(id) {
            Some(ValueSource::CommandLine) => true,
            Some(ValueSource::EnvVariable) => self
                .matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .any(|value| !value.is_empty()),
            _ => false,
        }
    }
}

fn default_path(arg: &clap::Arg) -> Option<PathBuf> {
    arg.get_default_values()
        .first()
        .map(|value| value.as_os_str().into())
}

fn path_flag(name: &str, path: Option<PathBuf>) -> Option<OsString> {
    let mut flag = OsString::from(format!("--{name}="));
    flag.push(path?);
    Some(flag)
}
