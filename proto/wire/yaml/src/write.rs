//! Writes JSON values as YAML, laid out as kubectl prints it. A string is quoted wherever a YAML
//! 1.1 or 1.2 reader could take it for another type.
//!
//! `write_block` writes one item or member on each line, and calls itself for the children. It
//! leaves empty and very deep collections to `write_flow`, which writes `[a, b]` or `{a: b}`. A
//! string is written as a `|` block, unquoted or in double quotes, whichever is the first that
//! preserves it.

use std::fmt::Write as _;

use serde_json::Value;

use crate::scalar::{Scalar, resolve};

/// Collections with more indentation than this are written on one line, so that indentation
/// cannot multiply the output's size.
const MAX_INDENT: usize = 64;
/// A longer key needs the explicit `? ` form.
const MAX_SIMPLE_KEY_BYTES: usize = 1000;

pub fn to_string(value: &Value) -> String {
    let mut out = String::new();
    write_block(&mut out, value, 0);
    out
}

fn is_block_collection(value: &Value, indent: usize) -> bool {
    let is_non_empty = match value {
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        _ => false,
    };
    is_non_empty && indent <= MAX_INDENT
}

fn pad(out: &mut String, indent: usize) {
    out.extend(std::iter::repeat_n(' ', indent));
}

/// Writes `value` in block style, including its final line break. For a collection, the caller has
/// already indented the first line to `indent`.
fn write_block(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Array(items) if is_block_collection(value, indent) => {
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    pad(out, indent);
                }
                out.push_str("- ");
                write_block(out, item, indent + 2);
            }
        }
        Value::Object(members) if is_block_collection(value, indent) => {
            for (index, (name, member)) in members.iter().enumerate() {
                if index > 0 {
                    pad(out, indent);
                }
                let is_explicit_key = write_key(out, name, write_string);
                // After `? KEY`, the colon must start a new line.
                if is_explicit_key {
                    out.push('\n');
                    pad(out, indent);
                }
                out.push(':');
                // As in kubectl's output, a list is not indented below its key.
                let inner = indent + if member.is_array() { 0 } else { 2 };
                if is_block_collection(member, inner) {
                    out.push('\n');
                    pad(out, inner);
                } else {
                    out.push(' ');
                }
                write_block(out, member, inner);
            }
        }
        // The lines of a `|` block need indentation, which a top-level string does not have.
        Value::String(text) if indent > 0 && fits_literal_block(text) => {
            // `|` keeps the final line break, and `|-` drops it.
            out.push_str(if text.ends_with('\n') { "|\n" } else { "|-\n" });
            for line in text.lines() {
                if !line.is_empty() {
                    pad(out, indent);
                }
                out.push_str(line);
                out.push('\n');
            }
        }
        Value::String(text) => {
            write_string(out, text);
            out.push('\n');
        }
        _ => {
            write_flow(out, value);
            out.push('\n');
        }
    }
}

/// Writes a key, and returns whether it needed the explicit `? ` form.
fn write_key(out: &mut String, name: &str, write: fn(&mut String, &str)) -> bool {
    let start = out.len();
    write(out, name);
    let explicit = out.len() - start > MAX_SIMPLE_KEY_BYTES;
    if explicit {
        out.insert_str(start, "? ");
    }
    explicit
}

/// Writes `value` in flow style, on one line.
fn write_flow(out: &mut String, value: &Value) {
    match value {
        Value::Array(items) => {
            out.push('[');
            for (index, item) in items.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_flow(out, item);
            }
            out.push(']');
        }
        Value::Object(members) => {
            out.push('{');
            for (index, (name, member)) in members.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_key(out, name, write_quoted);
                out.push_str(": ");
                write_flow(out, member);
            }
            out.push('}');
        }
        Value::String(text) => write_quoted(out, text),
        other => out.push_str(&other.to_string()),
    }
}

fn is_printable(c: char) -> bool {
    !c.is_control()
        && !matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
}

/// Whether the text has several lines that a `|` block keeps exactly, without an indentation or `+`
/// indicator.
fn fits_literal_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with([' ', '\n'])
        && !text.ends_with("\n\n")
        && text.lines().all(|line| !line.ends_with(' '))
        && text.chars().all(|c| c == '\n' || is_printable(c))
}

fn write_string(out: &mut String, text: &str) {
    // Unquoted text must not contain YAML syntax, and must resolve to a string when it is read.
    let reads_back_unquoted = text
        .starts_with(|c: char| c.is_alphanumeric() || c == '/' || c == '_')
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !text.contains(" #")
        && text.chars().all(is_printable)
        && matches!(resolve(text), Scalar::String(_));
    if reads_back_unquoted && !may_be_misread(text) {
        out.push_str(text);
    } else {
        write_quoted(out, text);
    }
}

/// Whether other YAML readers may take the text for a number or a timestamp, even where this crate
/// reads a string.
fn may_be_misread(text: &str) -> bool {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        let is_base_60 = text.contains(':'); // 12:30
        let is_date = text.get(4..5) == Some("-"); // 2001-01-01
        let is_hexadecimal = text.starts_with("0x");
        if is_base_60 || is_date || is_hexadecimal {
            return true;
        }
    }
    // This includes numbers that are too large, such as `1e999`.
    text.parse::<f64>().is_ok()
}

fn write_quoted(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            _ if is_printable(c) => out.push(c),
            // Writing to a String cannot fail.
            _ => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
        }
    }
    out.push('"');
}
