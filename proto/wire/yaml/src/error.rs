//! A YAML error with its field path and position. It prints as in this example:
//!
//! ```text
//! rules[0].name: missing field `as` at line 7 column 17
//! ```

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: String,
    path: String,
    position: Option<Position>,
}

/// A line and a column, both counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub line: u32,
    pub column: u32,
}

impl Error {
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            path: String::new(),
            position: None,
        }
    }

    /// Sets the position unless it is set already, so that the innermost one wins.
    pub(crate) fn at(mut self, position: Position) -> Self {
        self.position.get_or_insert(position);
        self
    }

    /// Prepends a key, or an index in brackets, to the path.
    pub(crate) fn prepend_path(mut self, step: &str) -> Self {
        let attached = self.path.is_empty() || self.path.starts_with('[');
        self.path = format!("{step}{}{}", if attached { "" } else { "." }, self.path);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.message)?;
        match self.position {
            Some(Position { line, column }) => write!(f, " at line {line} column {column}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }
}
