//! The query string of a request, decoded once.
//!
//! Repeated keys, such as exec's `command`, are kept in order. [`Query::text`] treats an empty
//! value as absent, and [`Query::get`] does not. Parsing never fails: an invalid percent-escape is
//! kept as it is.

use caravel_api::percent;

/// Decoded query parameters in the order they were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string such as `a=1&b=%20`. `None` gives an empty query.
    #[must_use]
    pub fn parse(raw: Option<&str>) -> Self {
        let pairs = raw
            .unwrap_or_default()
            .split('&')
            .filter(|part| !part.is_empty());
        Self(
            pairs
                .map(|pair| {
                    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                    (percent::decode_query(key), percent::decode_query(value))
                })
                .collect(),
        )
    }

    /// The first value of `key`, `None` when absent.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    /// The first value of `key` when it is not empty.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// Every value of `key`, in order.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    /// Reads a boolean as upstream does. It is true if the key is present and its value is neither
    /// `0` nor `false`, so an empty value is true.
    #[must_use]
    pub fn flag(&self, key: &str) -> bool {
        self.get(key)
            .is_some_and(|value| !matches!(value.to_ascii_lowercase().as_str(), "0" | "false"))
    }

    /// The value of `key` as an integer, `None` when it is absent or empty.
    ///
    /// # Errors
    /// The value is not an integer. The error holds the value's text.
    pub fn number(&self, key: &str) -> Result<Option<i64>, String> {
        match self.text(key) {
            None => Ok(None),
            Some(text) => text.parse().map(Some).map_err(|_| text.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_as_text_flags_and_numbers() {
        let query = Query::parse(Some(
            "command=sh&command=-c&labelSelector=a%3Db%2Cc+in+%28d%29&watch&x=%zz&n=12&m=1x",
        ));
        assert_eq!(query.all("command").collect::<Vec<_>>(), ["sh", "-c"]);
        assert_eq!(query.get("labelSelector"), Some("a=b,c in (d)"));
        assert!(query.flag("watch"));
        assert!(!query.flag("follow"));
        assert_eq!(query.get("x"), Some("%zz"));
        assert_eq!(query.number("n"), Ok(Some(12)));
        assert_eq!(query.number("m"), Err("1x".to_owned()));
        assert_eq!(query.number("none"), Ok(None));
    }
}
