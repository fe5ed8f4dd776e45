//! Mutates the fuzzer's inputs, as bytes or as JSON values. Some mutations corrupt the input.
//! Others repeat or nest a part of it, to reveal code whose time or memory grows much faster than
//! its input.

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::{Value, json};

/// Boundary values and special bytes that are spliced into an input.
const EDGES: [&[u8]; 10] = [
    b"0",
    b"-1",
    b"2147483647",
    b"9223372036854775807",
    b"18446744073709551616",
    b"1e2147483647",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\0\0\0\0",
    "é😀".as_bytes(),
    b"\\",
];

/// Returns `original` after one to three mutations, which add at most about `max_total_growth`
/// bytes. Pieces of `seeds`, the valid example inputs, may be spliced in.
pub(crate) fn mutated(
    original: &[u8],
    seeds: &[&[u8]],
    max_total_growth: usize,
    random: &mut StdRng,
) -> Vec<u8> {
    let rounds = random.random_range(1..=3);
    // The number of bytes that one mutation may add. It is usually small, so that many inputs can
    // be tried.
    let max_growth = if random.random_ratio(1, 12) {
        max_total_growth / rounds
    } else {
        64
    };
    // A JSON input is usually mutated as a value, so that it stays valid JSON.
    if let Ok(mut value @ (Value::Object(_) | Value::Array(_))) = serde_json::from_slice(original)
        && random.random_ratio(7, 8)
    {
        for _ in 0..rounds {
            mutate_json(&mut value, max_growth, random);
        }
        return value.to_string().into_bytes();
    }
    let mut input = original.to_vec();
    for _ in 0..rounds {
        mutate_bytes(&mut input, seeds, max_growth, random);
    }
    input
}

/// Returns a short random range within `0..length`. It is empty if it starts at `length`.
fn random_piece(length: usize, random: &mut StdRng) -> std::ops::Range<usize> {
    let start = random.random_range(0..=length);
    let most = if random.random() { 3 } else { 40 };
    start..length.min(start + random.random_range(1..=most))
}

/// Replaces a random piece of `input`, or truncates `input` at that piece.
fn mutate_bytes(input: &mut Vec<u8>, seeds: &[&[u8]], max_growth: usize, random: &mut StdRng) {
    let range = random_piece(input.len(), random);
    let replacement = match random.random_range(0..8) {
        0 => Vec::new(),
        1 => vec![random.random()],
        2 => EDGES.choose(random).expect("not empty").to_vec(),
        3 => {
            let other = seeds.choose(random).expect("not empty");
            other[random_piece(other.len(), random)].to_vec()
        }
        4 => return input.truncate(range.start),
        5 => {
            // Simulate nesting: repeat one piece and a later piece equally often, as `[x]` becomes
            // `[[[x]]]`.
            let in_rest = random_piece(input.len() - range.end, random);
            let closing = (range.end + in_rest.start)..(range.end + in_rest.end);
            let times = 1 + max_growth / (range.len() + closing.len() + 1);
            let repeated_closing = input[closing.clone()].repeat(times);
            input.splice(closing, repeated_closing);
            input[range.clone()].repeat(times)
        }
        // Repeat the piece until the input has grown by about `max_growth` bytes.
        _ => input[range.clone()].repeat(2 + max_growth / (range.len() + 1)),
    };
    input.splice(range, replacement);
}

/// Descends from `value` to a random nested value, and mutates that one.
fn mutate_json(value: &mut Value, max_growth: usize, random: &mut StdRng) {
    let descend = random.random_ratio(5, 6);
    let child = match value {
        Value::Array(items) if descend && random.random_ratio(2, 3) => {
            items.iter_mut().choose(random)
        }
        Value::Object(members) if descend => members.values_mut().choose(random),
        _ => None,
    };
    if let Some(child) = child {
        return mutate_json(child, max_growth, random);
    }
    // The descent stops here. Copies of an item are added until they take about `max_growth` bytes.
    let copy_count = |original: &Value| 2 + max_growth / (original.to_string().len() + 8);
    let are_copies_distinct = random.random();
    let copy = |original: &Value, n: usize| {
        if are_copies_distinct {
            numbered(original, n)
        } else {
            original.clone()
        }
    };
    match value {
        // Replace the value with one that probably has the wrong type.
        _ if random.random_ratio(1, 5) => {
            let others = [json!(null), json!({}), json!([{}]), json!(""), json!(true)];
            *value = others.choose(random).expect("not empty").clone();
        }
        // Append copies of one item.
        Value::Array(items) => {
            let original = items.choose(random).cloned().unwrap_or_default();
            items.extend((0..copy_count(&original)).map(|n| copy(&original, n)));
        }
        // Add copies of one member, under numbered keys.
        Value::Object(members) => {
            let (key, original) = members
                .iter()
                .choose(random)
                .map(|(key, original)| (key.clone(), original.clone()))
                .unwrap_or_default();
            let key: String = key.chars().take(16).collect();
            members.extend(
                (0..copy_count(&original)).map(|n| (format!("{key}{n}"), copy(&original, n))),
            );
        }
        Value::String(text) => {
            let mut bytes = std::mem::take(text).into_bytes();
            mutate_bytes(&mut bytes, &EDGES, max_growth, random);
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
        _ => {
            // A number, a boolean or null becomes a boundary integer.
            let edges = [0, -1, i32::MAX.into(), i32::MIN.into(), i64::MAX, i64::MIN];
            *value = json!(edges.choose(random));
        }
    }
}

/// Returns the `n`th copy of `value`. Its names, paths and numbers contain `n`, so that they differ
/// from those of the other copies.
///
/// ```text
/// {"name": "a", "port": 80, "image": "x"}, n = 3  ->  {"name": "a3", "port": 3, "image": "x"}
/// ```
fn numbered(value: &Value, n: usize) -> Value {
    match value {
        Value::String(text) => json!(format!("{text}{n}")),
        Value::Number(_) => json!(n),
        Value::Object(members) => Value::from_iter(members.iter().map(|(key, member)| {
            let identifies = ["name", "key", "path", "mountPath", "uid", "type", "manager"]
                .contains(&key.as_str())
                || member.is_number();
            let copy = if identifies {
                numbered(member, n)
            } else {
                member.clone()
            };
            (key.clone(), copy)
        })),
        other => other.clone(),
    }
}
