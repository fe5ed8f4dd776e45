//! Records which cluster-wide flags were set explicitly. A parsed value alone does not show whether
//! the user set it or it is the default.

use super::Command;
use crate::config_file::Setting;
use caravel_server::settings::{Values, default_of};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};

/// The raw values of the cluster-wide flags that were set explicitly.
///
/// It must be the first field of the struct that contains it, because clap removes each value from
/// the matches as it fills a field.
#[derive(Clone, Debug)]
pub struct GivenFlags(pub Values);

impl FromArgMatches for GivenFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = matches.ids().filter_map(|id| {
            let name = id.as_str().replace('_', "-");
            default_of(&name)?;
            if matches.value_source(id.as_str())? == ValueSource::DefaultValue {
                return None;
            }
            let values = matches.get_raw(id.as_str())?;
            let values: Vec<_> = values.map(std::ffi::OsStr::to_string_lossy).collect();
            Some((name, values.join(",")))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for GivenFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// Also records the keys of the configuration file that turn a setting off. clap never sees them,
/// because `false`, `[]` and `null` produce no flag.
pub fn add_keys(command: &mut Command, keys: &[Setting]) {
    let GivenFlags(given) = match command {
        Command::Server(args) => &mut args.given,
        Command::Up(args) => &mut args.server.given,
        _ => return,
    };
    for Setting { key, value, .. } in keys {
        if default_of(key).is_some_and(|default| default.is_empty() || !value.is_null()) {
            given.entry(key.clone()).or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use caravel_server::ServerConfig;
    use clap::Parser as _;

    /// Its cache has a value other than the default for every inherited setting.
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
        let effect = |config: ServerConfig| {
            let config = ServerConfig {
                data_dir: CACHED.into(),
                pod_encryption: None,
                settings: caravel_server::settings::LocalSettings::default(),
                ui: caravel_server::UiConfig::default(),
                ..config
            };
            format!("{config:?}")
        };
        assert_eq!(effect(inherited), effect(given));
    }

    #[test]
    fn a_flag_set_to_its_default_counts_as_given() {
        assert_eq!(config(CACHED, &[]).terminated_pod_threshold, 100);
        let flags = ["--terminated-pod-gc-threshold=12500".to_owned()];
        assert_eq!(config(CACHED, &flags).terminated_pod_threshold, 12_500);
    }
}
