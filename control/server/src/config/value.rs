//! The types that a cluster-wide setting can have, each with its parser and its stored text.
//!
//! Servers of different releases compare stored texts, so the format of a value's text must never
//! change.

use super::duration;
use caravel_api::Selector;
use caravel_net::{Cidrs, Pool};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::{IntErrorKind, ParseIntError};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

pub type Parser<T> = fn(&str) -> Result<T, String>;

/// How a flag takes its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Switch,
    Single,
    /// One item for each IP family, separated by a comma. A repeated flag replaces the earlier one.
    PerFamily,
    /// Items that are separated by commas. A repeated flag adds items.
    List,
}

pub(super) trait Value: Sized {
    const FORM: Form = Form::Single;

    /// The valid values, if there are only a few.
    fn choices() -> Vec<PossibleValue> {
        Vec::new()
    }

    fn parse(text: &str) -> Result<Self, String>;

    fn text(&self) -> String;
}

/// Implements [`Value`] for types whose stored text is their `Display` output. Each line gives the
/// type, its [`Form`] and its parser.
macro_rules! displayed {
    ($($value:ty: $form:ident, $parse:path;)+) => {$(
        impl Value for $value {
            const FORM: Form = Form::$form;

            fn parse(text: &str) -> Result<Self, String> {
                $parse(text).map_err(|error| format!("{error}"))
            }

            fn text(&self) -> String {
                self.to_string()
            }
        }
    )+};
}

displayed! {
    bool: Switch, bool::from_str;
    String: Single, String::from_str;
    f64: Single, f64::from_str;
    i64: Single, whole_number;
    u64: Single, whole_number;
    usize: Single, whole_number;
    IpAddr: Single, IpAddr::from_str;
    Cidrs: PerFamily, Cidrs::from_str;
    Pool: Single, Pool::from_str;
    Selector: Single, Selector::parse;
}

fn whole_number<T: FromStr<Err = ParseIntError>>(text: &str) -> Result<T, String> {
    T::from_str(text).map_err(|error| match error.kind() {
        IntErrorKind::InvalidDigit => "expected a whole number".to_owned(),
        _ => error.to_string(),
    })
}

/// Implements [`Value`] for enums that derive [`ValueEnum`].
macro_rules! choices {
    ($($value:ty),+) => {$(
        impl Value for $value {
            fn choices() -> Vec<clap::builder::PossibleValue> {
                let variants = <Self as ValueEnum>::value_variants().iter();
                variants.filter_map(ValueEnum::to_possible_value).collect()
            }

            fn parse(text: &str) -> Result<Self, String> {
                <Self as ValueEnum>::from_str(text, false)
            }

            fn text(&self) -> String {
                let choice = self.to_possible_value();
                choice.map_or_else(String::new, |choice| choice.get_name().to_owned())
            }
        }
    )+};
}

pub(super) use choices;

impl Value for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        // First try the stored form, such as `1.5s`. It may have more decimal places than
        // `duration::parse`, which reads Go's duration format, allows.
        if let Some(number) = text.strip_suffix('s')
            && let Ok(seconds) = f64::from_str(number)
            && let Ok(stored) = Self::try_from_secs_f64(seconds)
        {
            return Ok(stored);
        }
        duration::parse(text).map_err(|error| error.to_string())
    }

    fn text(&self) -> String {
        format!("{}s", self.as_secs_f64())
    }
}

impl Value for RangeInclusive<u16> {
    fn parse(text: &str) -> Result<Self, String> {
        let (first, last) = text
            .split_once('-')
            .ok_or("expected FIRST-LAST, as 30000-32767")?;
        let port = |port: &str| {
            u16::from_str(port.trim()).map_err(|error| format!("{port:?} is not a port: {error}"))
        };
        let (first, last) = (port(first)?, port(last)?);
        if first == 0 || first > last {
            return Err(format!("{text:?} is not a port range"));
        }
        Ok(first..=last)
    }

    fn text(&self) -> String {
        format!("{}-{}", self.start(), self.end())
    }
}

impl<T: Value> Value for Option<T> {
    fn choices() -> Vec<PossibleValue> {
        T::choices()
    }

    fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(None);
        }
        T::parse(text).map(Some)
    }

    fn text(&self) -> String {
        self.as_ref().map(T::text).unwrap_or_default()
    }
}

impl<T: Value> Value for Vec<T> {
    const FORM: Form = Form::List;

    fn parse(text: &str) -> Result<Self, String> {
        text.split_terminator(',').map(T::parse).collect()
    }

    fn text(&self) -> String {
        Vec::from_iter(self.iter().map(T::text)).join(",")
    }
}

impl<T: Value + ValueEnum + Ord> Value for BTreeSet<T> {
    const FORM: Form = Form::List;

    fn choices() -> Vec<PossibleValue> {
        T::choices()
    }

    /// Skips unknown items, because a later release may have stored choices that this release
    /// lacks. On the command line, clap still refuses unknown items.
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.split(',').flat_map(T::parse).collect())
    }

    fn text(&self) -> String {
        Vec::from_iter(self.iter().map(T::text)).join(",")
    }
}
