//! The flags of the cluster-wide settings, built from their declarations in
//! `control/server/src/config/cluster.rs`.
//!
//! A *cluster-wide* setting, such as `--cluster-cidr`, has one value for all servers. A server that
//! is not given the flag *inherits* the value from the cluster. Nodes inherit some network settings
//! in the same way, but may override them.
//!
//! [`ClusterArgs`] has a server's flags, and [`NetworkArgs`] has the subset that a node accepts.
//! Both implement clap's traits by hand: `augment_args` declares a flag for each declaration, and
//! `from_arg_matches` keeps the values that were given, as a map from flag name to text.

use crate::cli::{Command, UpArgs};
use crate::config_file::Setting;
use caravel_server::settings::{
    ClusterSettings, DECLARATIONS, Declaration, Form, InvalidValue, Kind, PodNetwork, Values,
    default_of,
};
use clap::builder::PossibleValuesParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches};
use std::net::IpAddr;

/// The unparsed values of the cluster-wide flags that were set explicitly. A parsed value would not
/// show whether the user set it or it is the default.
///
/// This type must be the first field of any struct that contains it. It reads the values from
/// clap's `ArgMatches`, and clap removes each value from there as it fills a field.
#[derive(Clone, Debug)]
pub struct ClusterArgs {
    pub given: Values,
}

impl ClusterArgs {
    /// Returns the settings of this server alone: its explicit values, and the defaults for the
    /// rest. Nothing is inherited. Returns `None` if a value is invalid.
    pub fn own_settings(&self) -> Option<ClusterSettings> {
        ClusterSettings::from_values(&self.given).ok()
    }

    pub fn api_address(&self) -> Option<IpAddr> {
        self.own_settings()?.api_address
    }
}

impl FromArgMatches for ClusterArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Values::new();
        for id in matches.ids().map(clap::Id::as_str) {
            let name = id.replace('_', "-");
            // Only a cluster-wide setting has a declared default.
            let is_cluster_wide = default_of(&name).is_some();
            if !is_cluster_wide {
                continue;
            }
            let source = matches.value_source(id);
            let is_explicit = source.is_some_and(|source| source != ValueSource::DefaultValue);
            if is_explicit && let Some(raw) = matches.get_raw(id) {
                let values: Vec<_> = raw.map(std::ffi::OsStr::to_string_lossy).collect();
                given.insert(name, values.join(","));
            }
        }
        Ok(Self { given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.given.extend(Self::from_arg_matches(matches)?.given);
        Ok(())
    }
}

impl Args for ClusterArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(DECLARATIONS.iter().map(declared_flag))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

/// The unparsed values of the network flags that were set explicitly on a node.
#[derive(Clone, Debug)]
pub struct NetworkArgs {
    pub given: Values,
}

impl NetworkArgs {
    /// Returns the node's settings: its explicit values, and the servers' values for the rest.
    /// `inherited` holds the servers' values, as in `pod-network=cni disable-kube-proxy=true`.
    pub fn resolve(&self, inherited: &str) -> Result<ClusterSettings, InvalidValue> {
        let pairs = inherited.split(' ').filter_map(|pair| pair.split_once('='));
        let mut values: Values = pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        values.extend(self.given.clone());
        let mut settings = ClusterSettings::from_values(&values)?;
        // Caravel's built-in pod network needs its own Service proxy. A node that uses that network
        // therefore ignores an inherited `disable-kube-proxy`.
        if settings.pod_network != PodNetwork::Cni && !self.given.contains_key("disable-kube-proxy")
        {
            settings.disable_kube_proxy = false;
        }
        Ok(settings)
    }
}

impl FromArgMatches for NetworkArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = ClusterArgs::from_arg_matches(matches)?.given;
        given.retain(|name, _| is_for_nodes(name));
        Ok(Self { given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.given.extend(Self::from_arg_matches(matches)?.given);
        Ok(())
    }
}

impl Args for NetworkArgs {
    /// Adds the flags that `command` lacks. `caravel up` already has them among its server's flags.
    fn augment_args(command: clap::Command) -> clap::Command {
        let is_missing = |name: &str| {
            command
                .get_arguments()
                .all(|arg| arg.get_long() != Some(name))
        };
        let missing = DECLARATIONS
            .iter()
            .filter(|declaration| declaration.kind == Kind::Node && is_missing(declaration.name));
        let flags = Vec::from_iter(missing.map(declared_flag));
        command.args(flags)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

fn is_for_nodes(name: &str) -> bool {
    DECLARATIONS
        .iter()
        .any(|declaration| declaration.name == name && declaration.kind == Kind::Node)
}

fn declared_flag(declaration: &Declaration) -> Arg {
    let scope = match declaration.kind {
        Kind::Node => "Cluster-wide, unless a node sets its own",
        _ => "Cluster-wide",
    };
    let arg = Arg::new(declaration.name)
        .long(declaration.name)
        .env(declaration.variable)
        .help(format!("{} {scope}", declaration.help));
    let arg = match declaration.form {
        Form::Switch => return arg.action(ArgAction::SetTrue),
        Form::Single => arg.action(ArgAction::Set),
        Form::PerFamily => arg.action(ArgAction::Set).value_delimiter(','),
        Form::List => arg.action(ArgAction::Append).value_delimiter(','),
    };
    let mut arg = arg.value_name(declaration.placeholder);
    if !declaration.default.is_empty() {
        arg = arg.default_value(declaration.default);
    }
    if declaration.choices.is_empty() {
        arg.value_parser(declaration.value_parser())
    } else {
        arg.value_parser(PossibleValuesParser::new(declaration.choices.clone()))
    }
}

/// Adds the cluster-wide settings of the configuration file to `given`, so that they are not
/// inherited. For example, `disable-kube-proxy: false` must win over the cluster's `true`.
///
/// A key that produced a flag is in `given` already, and keeps its value. Only values such as
/// `false` and `[]` are missing, because they produce no flag. They are added with the setting's
/// default.
pub fn mark_file_settings_as_given(command: &mut Command, file_settings: &[Setting]) {
    let (server, node) = match command {
        Command::Server(args) => (Some(&mut args.cluster), None),
        Command::Node(args) => (None, Some(&mut args.settings.cni.network)),
        Command::Up(args) => {
            let UpArgs { server, node } = &mut **args;
            (Some(&mut server.cluster), Some(&mut node.cni.network))
        }
        _ => return,
    };
    let mut defaults = Values::new();
    for Setting { key, value, .. } in file_settings {
        // A key that is `null` is left out, and so is inherited, unless its default is empty.
        if let Some(default) = default_of(key)
            && (default.is_empty() || !value.is_null())
        {
            defaults.insert(key.clone(), default);
        }
    }
    let add_missing = |given: &mut Values, defaults: Values| {
        for (name, default) in defaults {
            given.entry(name).or_insert(default);
        }
    };
    if let Some(server) = server {
        add_missing(&mut server.given, defaults.clone());
    }
    if let Some(node) = node {
        defaults.retain(|name, _| is_for_nodes(name));
        add_missing(&mut node.given, defaults);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use caravel_server::ServerConfig;
    use clap::Parser as _;

    /// A server's data directory with cached cluster settings. In that cache, each of the 24
    /// settings of release 0.5.0 has a value that differs from its default.
    const CACHED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/settings");

    fn config(data_dir: &str, flags: &[String]) -> ServerConfig {
        let words = [
            "caravel",
            "server",
            "--advertise-address=192.0.2.1",
            "--server-data-dir",
            data_dir,
        ];
        let words = words.into_iter().chain(flags.iter().map(String::as_str));
        let Command::Server(args) = Cli::parse_from(words).command else {
            unreachable!()
        };
        crate::daemons::server::config(*args).unwrap()
    }

    #[test]
    fn an_inherited_value_has_the_effect_of_its_flag() {
        let inherited = config(CACHED, &[]);
        let flags = inherited.shared_flags();
        assert_eq!(flags.len(), 24);
        let given = config("/nonexistent", &flags);
        assert_eq!(given.shared_flags(), flags);
        assert_eq!(inherited.cluster, given.cluster);
    }

    #[test]
    fn a_nodes_own_network_settings_override_the_inherited_ones() {
        // `expected` has the pod network and `disable-kube-proxy`, which is inherited only with
        // `cni`. The unknown setting `of-a-later-release` is ignored.
        let inherited = "pod-network=cni disable-kube-proxy=true of-a-later-release=1";
        for (line, expected) in [
            ("caravel node", (PodNetwork::Cni, true)),
            ("caravel node --pod-network=cni", (PodNetwork::Cni, true)),
            (
                "caravel node --pod-network=builtin",
                (PodNetwork::Builtin, false),
            ),
            (
                "caravel up --pod-network=chained",
                (PodNetwork::Chained, false),
            ),
        ] {
            let node = match Cli::parse_from(line.split(' ')).command {
                Command::Node(args) => args.settings,
                Command::Up(args) => args.node,
                _ => unreachable!(),
            };
            let found = node.cni.network.resolve(inherited).unwrap();
            assert_eq!(
                (found.pod_network, found.disable_kube_proxy),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_flag_set_to_its_default_counts_as_given() {
        // The cluster's cached value is 100, and the flag's default is 12,500.
        assert_eq!(config(CACHED, &[]).cluster.terminated_pod_gc_threshold, 100);
        let flags = ["--terminated-pod-gc-threshold=12500".to_owned()];
        assert_eq!(
            config(CACHED, &flags).cluster.terminated_pod_gc_threshold,
            12_500
        );
    }
}
