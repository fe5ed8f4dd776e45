//! Turns the ingress-nginx annotations that change headers into header edits: `proxy-redirect-*`,
//! `proxy-cookie-*`, and an `upstream-vhost` with variables.
//!
//! `annotations.read(name, parse)` returns `None` if the annotation is absent, empty or invalid. An
//! error is a phrase that follows the annotation's value in a message.

use super::given::{AnnotationReader, Parsed};
use crate::options::edits::{Edit, Field};
use crate::options::snippet::RULE_VARIABLES;
use crate::options::template::Template;

pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Vec<Edit<Template>> {
    let to = annotations
        .read("proxy-redirect-to", Ok)
        .filter(|to| *to != "off");
    let edits = [
        annotations.read("proxy-redirect-from", |from| match from {
            // With `default`, nginx replaces the name of its upstream block in `Location`. This
            // proxy sends no such name to a backend, so there is nothing to replace.
            "off" | "default" => Ok(None),
            _ => replacing(Field::Location, from, to.ok_or("needs proxy-redirect-to")?),
        }),
        annotations.read("proxy-cookie-path", |text| pair(Field::CookiePath, text)),
        annotations.read("proxy-cookie-domain", |text| {
            pair(Field::CookieDomain, text)
        }),
    ];
    let mut edits = Vec::from_iter(edits.into_iter().flatten().flatten());
    if annotations
        .text("upstream-vhost")
        .is_some_and(|host| host.contains('$'))
    {
        let host = annotations.read("upstream-vhost", |host| {
            Template::with_variables(host, &RULE_VARIABLES)
        });
        edits.extend(host.map(|host| Edit::Request(http::header::HOST, host)));
    }
    edits
}

/// Parses a value of the form `OLD NEW`, or `off`.
fn pair(field: Field, text: &str) -> Parsed<Option<Edit<Template>>> {
    if text == "off" {
        return Ok(None);
    }
    let (from, to) = text
        .split_once(' ')
        .ok_or("is not an old and a new value")?;
    replacing(field, from, to)
}

/// Returns the edit that replaces `from` with `to` in one field of a response header.
fn replacing(field: Field, from: &str, to: &str) -> Parsed<Option<Edit<Template>>> {
    let [from, to] = [from, to].map(|text| text.trim().trim_matches(['"', '\'']));
    if from.contains(char::is_control) || to.contains(char::is_control) {
        return Err("has a control character");
    }
    Edit::replacing(field, from, to, &RULE_VARIABLES).map(Some)
}
