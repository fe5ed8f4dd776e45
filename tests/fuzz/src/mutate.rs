//! Mutations of bytes and of JSON values. Besides damage, they repeat and nest, which is how amplification shows.

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::{Value, json};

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

/// `start` after a few mutations, of about `longest` bytes at most.
pub(crate) fn mutated(
    start: &[u8],
    seeds: &[&[u8]],
    longest: usize,
    random: &mut StdRng,
) -> Vec<u8> {
    let rounds = random.random_range(1..=3);
    // Mostly small, so that many inputs are tried.
    let room = if random.random_ratio(1, 12) {
        longest / rounds
    } else {
        64
    };
    if let Ok(mut value @ (Value::Object(_) | Value::Array(_))) = serde_json::from_slice(start)
        && random.random_ratio(7, 8)
    {
        (0..rounds).for_each(|_| in_json(&mut value, room, random));
        return value.to_string().into_bytes();
    }
    let mut input = start.to_vec();
    (0..rounds).for_each(|_| in_bytes(&mut input, seeds, room, random));
    input
}

fn piece(length: usize, random: &mut StdRng) -> std::ops::Range<usize> {
    let start = random.random_range(0..=length);
    let most = if random.random() { 3 } else { 40 };
    start..length.min(start + random.random_range(1..=most))
}

fn in_bytes(input: &mut Vec<u8>, seeds: &[&[u8]], room: usize, random: &mut StdRng) {
    let range = piece(input.len(), random);
    let new = match random.random_range(0..8) {
        0 => Vec::new(),
        1 => vec![random.random()],
        2 => EDGES.choose(random).expect("not empty").to_vec(),
        3 => {
            let other = seeds.choose(random).expect("not empty");
            other[piece(other.len(), random)].to_vec()
        }
        4 => return input.truncate(range.start),
        5 => {
            // An opening piece and a later, closing one, equally often.
            let close = piece(input.len() - range.end, random);
            let close = range.end + close.start..range.end + close.end;
            let times = 1 + room / (range.len() + close.len() + 1);
            input.splice(close.clone(), input[close].repeat(times));
            input[range.clone()].repeat(times)
        }
        _ => input[range.clone()].repeat(2 + room / (range.len() + 1)),
    };
    input.splice(range, new);
}

fn in_json(value: &mut Value, room: usize, random: &mut StdRng) {
    let descend = random.random_ratio(5, 6);
    let child = match value {
        Value::Array(items) if descend && random.random_ratio(2, 3) => {
            items.iter_mut().choose(random)
        }
        Value::Object(members) if descend => members.values_mut().choose(random),
        _ => None,
    };
    if let Some(child) = child {
        return in_json(child, room, random);
    }
    let times = |one: &Value| 0..2 + room / (one.to_string().len() + 8);
    let distinct = random.random();
    let copy = |one: &Value, n: usize| {
        if distinct {
            numbered(one, n)
        } else {
            one.clone()
        }
    };
    match value {
        _ if random.random_ratio(1, 5) => {
            let others = [json!(null), json!({}), json!([{}]), json!(""), json!(true)];
            *value = others.choose(random).expect("not empty").clone();
        }
        Value::Array(items) => {
            let one = items.choose(random).cloned().unwrap_or_default();
            items.extend(times(&one).map(|n| copy(&one, n)));
        }
        Value::Object(members) => {
            let (key, one) = members
                .iter()
                .choose(random)
                .map(|(key, one)| (key.clone(), one.clone()))
                .unwrap_or_default();
            let key: String = key.chars().take(16).collect();
            members.extend(times(&one).map(|n| (format!("{key}{n}"), copy(&one, n))));
        }
        Value::String(text) => {
            let mut bytes = std::mem::take(text).into_bytes();
            in_bytes(&mut bytes, &EDGES, room, random);
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
        _ => {
            let edges = [0, -1, i32::MAX.into(), i32::MIN.into(), i64::MAX, i64::MIN];
            *value = json!(edges.choose(random));
        }
    }
}

/// A copy whose names, paths and numbers differ from those of the other copies.
fn numbered(value: &Value, n: usize) -> Value {
    match value {
        Value::String(text) => json!(format!("{text}{n}")),
        Value::Number(_) => json!(n),
        Value::Object(members) => Value::from_iter(members.iter().map(|(key, member)| {
            let identifies = ["name", "key", "path", "mountPath", "uid", "type", "manager"]
                .contains(&key.as_str())
                || member.is_number();
            (
                key.clone(),
                if identifies {
                    numbered(member, n)
                } else {
                    member.clone()
                },
            )
        })),
        other => other.clone(),
    }
}
