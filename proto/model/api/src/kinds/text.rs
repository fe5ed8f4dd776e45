//! The strings of a resource type: static for built-in kinds, and owned for custom resources.

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::ops::Deref;

use serde::{Serialize, Serializer};

/// A static or owned string. It derefs to `str`; `to_owned` and `to_string` give a `String`.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Text(Cow<'static, str>);

impl Text {
    pub const fn new(text: &'static str) -> Text {
        Text(Cow::Borrowed(text))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The static string, for building the table of built-in kinds at compile time. Panics if the
    /// string is owned.
    pub(super) const fn as_static(&self) -> &'static str {
        match &self.0 {
            Cow::Borrowed(text) => text,
            Cow::Owned(_) => panic!("the string is not static"),
        }
    }
}

impl Deref for Text {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}
impl Borrow<str> for Text {
    fn borrow(&self) -> &str {
        &self.0
    }
}
impl AsRef<str> for Text {
    fn as_ref(&self) -> &str {
        &self.0
    }
}
impl From<String> for Text {
    fn from(text: String) -> Text {
        Text(Cow::Owned(text))
    }
}
impl From<&Text> for serde_json::Value {
    fn from(text: &Text) -> serde_json::Value {
        text.as_str().into()
    }
}
impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

macro_rules! compares_with {
    ($($Other:ty)*) => {$(
        impl PartialEq<$Other> for Text {
            fn eq(&self, other: &$Other) -> bool {
                let other: &str = other;
                *self.0 == *other
            }
        }
        impl PartialEq<Text> for $Other {
            fn eq(&self, other: &Text) -> bool {
                other == self
            }
        }
    )*};
}
compares_with!(str &str String);

/// A list of names: short names or categories.
#[derive(Debug)]
pub enum NameList {
    /// The names of a built-in kind.
    Fixed(&'static [&'static str]),
    /// The names from a CRD.
    Custom(Vec<String>),
}

impl NameList {
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let (fixed, owned) = match self {
            NameList::Fixed(names) => (*names, &[][..]),
            NameList::Custom(names) => (&[][..], names.as_slice()),
        };
        fixed
            .iter()
            .copied()
            .chain(owned.iter().map(String::as_str))
    }

    /// The static names, for building the table at compile time. Panics if they are owned.
    pub(super) const fn as_static(&self) -> &'static [&'static str] {
        match self {
            NameList::Fixed(names) => names,
            NameList::Custom(_) => panic!("the names are not static"),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.iter().any(|listed| listed == name)
    }
}

impl Serialize for NameList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}
