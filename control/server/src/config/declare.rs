//! The macro that turns the declarations of the cluster-wide settings, in `cluster.rs`, into the
//! struct `ClusterSettings` and the table `DECLARATIONS` (ADR 99). The cluster stores each setting
//! once, and a server *inherits* the stored value.

use super::value::{Form, Parser, Value};
use clap::builder::{PossibleValue, ValueParser};
use std::collections::BTreeMap;
use std::fmt::Display;

/// The values of settings by flag name, each written as on a command line. An empty string stands
/// for an optional setting that has no value.
pub type Values = BTreeMap<String, String>;

/// How the servers share a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The value cannot change while existing objects depend on it, as Services depend on the
    /// Service CIDR.
    Fixed,
    /// A server takes the cluster's value when it starts.
    Changeable,
    /// Like `Changeable`, but the value is needed before the store opens. The server reads it from
    /// a file in which it caches the cluster's settings.
    Early,
    /// The cluster stores the value in an annotation. Users can change the annotation with kubectl,
    /// and nodes watch it.
    Annotation,
    /// A setting of nodes. Each node takes the cluster's value unless it is configured with its
    /// own, so servers may have different values.
    Node,
    /// The value depends on a server's own files, so it is not inherited. It is only compared
    /// between servers, to report differences.
    Compared,
}

/// A cluster-wide setting, with everything that its flag needs.
pub struct Declaration {
    /// The flag without `--`, which is also the key in the configuration file.
    pub name: &'static str,
    /// The environment variable.
    pub variable: &'static str,
    pub help: &'static str,
    pub default: &'static str,
    pub kind: Kind,
    /// The name of the value in `--help`, such as `DURATION`.
    pub placeholder: &'static str,
    /// Whether the flag is a switch, takes one value, or takes a list.
    pub form: Form,
    pub choices: Vec<PossibleValue>,
    /// Checks a value or one item of a list, and returns the text that the cluster stores.
    pub(crate) canonical: Parser<String>,
}

impl Declaration {
    /// The strings are leaked, because clap needs static strings and the table is built once.
    pub(super) fn new<T: Value>(
        field: &str,
        help: &'static str,
        default: impl Display,
        kind: Kind,
        placeholder: &'static str,
        canonical: Parser<String>,
    ) -> Self {
        Self {
            name: field.replace('_', "-").leak(),
            variable: format!("CARAVEL_{}", field.to_uppercase()).leak(),
            help: help.trim(),
            default: default.to_string().leak(),
            kind,
            placeholder,
            form: T::FORM,
            choices: T::choices(),
            canonical,
        }
    }

    /// Returns the flag's parser, which yields the text that the cluster stores.
    pub fn value_parser(&self) -> ValueParser {
        ValueParser::new(self.canonical)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{name} {value:?} is invalid: {reason}")]
pub struct InvalidValue {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) reason: String,
}

/// Parses the value that `values` has for a `field` of `ClusterSettings`. If the value is absent,
/// `default` is parsed instead.
pub(super) fn parsed<T>(
    values: &Values,
    field: &str,
    default: impl Display,
    parse: Parser<T>,
) -> Result<T, InvalidValue> {
    let name = field.replace('_', "-");
    let value = values.get(&name).cloned();
    let value = value.unwrap_or_else(|| default.to_string());
    parse(&value).map_err(|reason| InvalidValue {
        name,
        value,
        reason,
    })
}

/// A declaration is the help text as a doc comment, followed by
/// `field: Type = default, Kind, "PLACEHOLDER"` and optionally by a parsing function. For example:
///
/// ```text
/// /// DNS domain of the cluster.
/// cluster_domain: String = "cluster.local", Fixed, "DOMAIN";
/// ```
///
/// This yields the field `ClusterSettings::cluster_domain`, and a [`Declaration`] for the flag
/// `--cluster-domain` and the variable `CARAVEL_CLUSTER_DOMAIN`.
macro_rules! declare {
    // The two `@parser` rules choose a setting's parser: the one of its type, unless the
    // declaration names a function.
    (@parser $value:ty) => { <$value as Value>::parse };
    (@parser $value:ty, $parse:path) => { |text| $parse(text).map_err(|error| error.to_string()) };
    ($(
        $(#[doc = $help:literal])+
        $field:ident: $value:ty = $default:expr, $kind:ident, $placeholder:literal $(, $parse:path)?;
    )+) => {
        /// The values of the settings that every server inherits.
        #[derive(Clone, Debug, PartialEq)]
        pub struct ClusterSettings {
            $($(#[doc = $help])+ pub $field: $value,)+
        }

        impl ClusterSettings {
            /// Parses `values`. A setting that is absent gets its default.
            pub fn from_values(values: &Values) -> Result<Self, InvalidValue> {
                Ok(Self {
                    $($field: parsed::<$value>(
                        values,
                        stringify!($field),
                        $default,
                        declare!(@parser $value $(, $parse)?),
                    )?,)+
                })
            }
        }

        /// One entry for each field of [`ClusterSettings`].
        pub static DECLARATIONS: LazyLock<Vec<Declaration>> = LazyLock::new(|| {
            vec![$(Declaration::new::<$value>(
                stringify!($field),
                concat!($($help),+),
                $default,
                Kind::$kind,
                $placeholder,
                // Parsing and printing again gives the stored text: `5m0s` becomes `300s`.
                |text| {
                    let parse: Parser<$value> = declare!(@parser $value $(, $parse)?);
                    parse(text).map(|value| Value::text(&value))
                },
            ),)+]
        });
    };
}

pub(super) use declare;
