//! Pretty-prints JSON without reordering its keys, like Go's `json.Indent` with two spaces.

/// Deeper levels are not indented further, so that deep nesting cannot make the output many times
/// larger than the input.
const MAX_INDENT: usize = 32;

/// Indents a JSON document. Malformed input gives badly indented output, but never a panic.
pub(crate) fn indent(json: &[u8]) -> Vec<u8> {
    indent_at(json, 0)
}

/// As [`indent`], for a value that is nested `depth` levels deep.
pub(crate) fn indent_at(json: &[u8], mut depth: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len() * 2);
    let mut rest = json;
    let new_line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth.min(MAX_INDENT), b' ');
    };
    while let Some((&byte, after)) = rest.split_first() {
        match byte {
            b'"' => {
                let length = string_length(rest);
                out.extend_from_slice(&rest[..length]);
                rest = &rest[length..];
                continue;
            }
            b'{' | b'[' => {
                out.push(byte);
                if !matches!(after.first(), Some(b'}' | b']')) {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            b'}' | b']' => {
                if !matches!(out.last(), Some(b'{' | b'[')) {
                    depth = depth.saturating_sub(1);
                    new_line(&mut out, depth);
                }
                out.push(byte);
            }
            b',' => {
                out.push(byte);
                new_line(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            byte if byte.is_ascii_whitespace() => {}
            byte => out.push(byte),
        }
        rest = after;
    }
    out
}

/// The length of the string at the start of `json`, including its quotes.
fn string_length(json: &[u8]) -> usize {
    let mut escaped = false;
    for (index, &byte) in json.iter().enumerate().skip(1) {
        if escaped {
            escaped = false;
        } else if byte == b'\\' {
            escaped = true;
        } else if byte == b'"' {
            return index + 1;
        }
    }
    json.len()
}

#[cfg(test)]
mod tests {
    use super::indent;

    #[test]
    fn indents_like_serde_but_keeps_the_key_order() {
        let compact =
            r#"{"kind":"A","a":{},"b":[],"c":["x","{\"y\\",1.5e3,null],"d":{"e":[{"f":true}]}}"#;
        let want = "{\n  \"kind\": \"A\",\n  \"a\": {},\n  \"b\": [],\n  \"c\": [\n    \"x\",\n    \"{\\\"y\\\\\",\n    1.5e3,\n    null\n  ],\n  \"d\": {\n    \"e\": [\n      {\n        \"f\": true\n      }\n    ]\n  }\n}";
        assert_eq!(String::from_utf8(indent(compact.as_bytes())).unwrap(), want);
        let sorted: serde_json::Value = serde_json::from_str(compact).unwrap();
        let plain = serde_json::to_vec(&sorted).unwrap();
        assert_eq!(indent(&plain), serde_json::to_vec_pretty(&sorted).unwrap());
        for broken in ["", "{", "]]", "\"", "\"\\", "{\"a"] {
            indent(broken.as_bytes());
        }
    }
}
