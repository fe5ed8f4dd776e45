//! Parses a *story*, the script of one simulated run. The first line is its setup, and each further
//! line is `[second, step]` in JSON. A step that could have no effect is rejected, such as a step
//! that names an unknown node.

use std::str::FromStr;

use anyhow::{Context as _, ensure};
use serde_json::{Value, from_value};

use super::{NODES, Setup, Step, Story};
use crate::workload::apps;

impl FromStr for Story {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let line = lines.next().context("the story is empty")?;
        let setup: Setup =
            serde_json::from_str(line).with_context(|| format!("invalid setup {line}"))?;
        ensure!(
            (1..=5).contains(&setup.servers),
            "a story has 1 to 5 servers"
        );
        let steps =
            lines.map(|line| step(line, setup).with_context(|| format!("invalid step {line}")));
        Ok(Self {
            setup,
            steps: steps.collect::<Result<_, _>>()?,
        })
    }
}

fn step(line: &str, setup: Setup) -> anyhow::Result<(u64, Step)> {
    let (second, fields): (u64, Value) = serde_json::from_str(line)?;
    let host = &fields["host"];
    if let Some(app) = fields["app"].as_str().or(host["node-of"].as_str()) {
        ensure!(
            apps::workloads().any(|known| known.name() == app),
            "apps.yaml has no application {app}"
        );
    }
    for (number, last) in [
        (&fields["node"], NODES),
        (&host["node"], NODES),
        (&host["server"], setup.servers),
    ] {
        ensure!(
            number
                .as_u64()
                .is_none_or(|number| (1..=last).contains(&number)),
            "host {number} is not among 1 to {last}"
        );
    }
    for deadline in ["by", "until"] {
        ensure!(
            fields[deadline].as_u64().is_none_or(|at| at >= second),
            "`{deadline}` is before the step"
        );
    }
    // `Step` is an untagged enum, whose parse error would not name the wrong field. So the variant
    // is chosen here.
    let step = if fields.get("user").is_some() {
        Step::User(from_value(fields)?)
    } else if fields.get("fault").is_some() {
        Step::Fault(from_value(fields)?)
    } else if fields.get("expect").is_some() {
        Step::Expect(from_value(fields)?)
    } else {
        from_value(fields)?
    };
    Ok((second, step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_mistake() {
        // The columns are the number of servers, a step at second 10, and a part of the error.
        #[rustfmt::skip]
        let cases = [
            (0, r#"{"writes":1}"#, "1 to 5 servers"),
            (1, r#"{"user":"create","app":"nope"}"#, "no application nope"),
            (1, r#"{"fault":"replace","node":9}"#, "host 9"),
            (1, r#"{"fault":"kill","host":{"server":2},"seconds":1}"#, "host 2"),
            (1, r#"{"fault":"starts"}"#, "missing field `seconds`"),
            (1, r#"{"expect":"Pod/a","until":9}"#, "`until` is before"),
        ];
        for (servers, step, expected) in cases {
            let text = format!("{{\"seed\":1,\"servers\":{servers}}}\n[10,{step}]");
            let error = format!("{:#}", text.parse::<Story>().unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_generated_story_round_trips_through_its_text() {
        for story in (1..=500).map(crate::story::generate::story) {
            assert_eq!(story.to_string().parse::<Story>().unwrap(), story);
        }
    }
}
