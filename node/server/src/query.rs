//! Parses a request's query string, in which names may repeat.

use caravel_api::percent::decode_query;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid value for {name}: {value:?}")]
pub(crate) struct InvalidNumber {
    name: &'static str,
    value: String,
    source: std::num::ParseIntError,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode_query(name), decode_query(value))
        });
        Self(pairs.collect())
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    pub fn all(&self, name: &str) -> Vec<String> {
        self.0
            .iter()
            .filter(|(key, _)| key == name)
            .map(|(_, value)| value.clone())
            .collect()
    }

    /// Whether the parameter is true according to Go's `strconv.ParseBool`.
    pub fn flag(&self, name: &str) -> bool {
        matches!(
            self.text(name),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True")
        )
    }

    /// Returns `None` if the parameter is absent or empty.
    pub fn number(&self, name: &'static str) -> Result<Option<i64>, InvalidNumber> {
        match self.text(name) {
            None | Some("") => Ok(None),
            Some(text) => text.parse().map(Some).map_err(|source| InvalidNumber {
                name,
                value: text.to_owned(),
                source,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_encoded_and_malformed_parameters_are_parsed() {
        let query = Query::parse(
            "command=sh&command=-c&command=echo%20a%26b+c&tty=1&n=5&bad=x&empty=&pc=%zz",
        );
        assert_eq!(query.all("command"), ["sh", "-c", "echo a&b c"]);
        assert!(query.flag("tty") && !query.flag("stdin"));
        assert_eq!(
            (
                query.number("n"),
                query.number("none"),
                query.number("empty")
            ),
            (Ok(Some(5)), Ok(None), Ok(None))
        );
        assert!(query.number("bad").is_err());
        assert_eq!(query.text("pc"), Some("%zz"));
    }
}
