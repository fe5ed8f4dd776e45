//! Tests that YAML is read as kube-apiserver reads it, that the limits hold, and that written YAML
//! can be read back.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};

use super::*;

fn no_string_fields(_: &[Step<'_>]) -> bool {
    false
}

/// Parses YAML as for an API request.
fn read(yaml: impl AsRef<[u8]>) -> Result<Value, String> {
    let json = to_json(yaml.as_ref(), &no_string_fields).map_err(|error| error.to_string())?;
    Ok(serde_json::from_slice(&json).unwrap())
}

#[test]
fn scalars_are_yaml_1_1() {
    #[rustfmt::skip]
    let cases = [
        ("no", json!(false)), ("Y", json!(true)), ("OFF", json!(false)), ("oN", json!("oN")), ("'no'", json!("no")),
        ("0644", json!(420)), ("0o17", json!(15)), ("-0x1F", json!(-31)), ("0b101", json!(5)), ("1_000", json!(1000)),
        ("089", json!(89)), ("1e3", json!(1000)), ("1.0", json!(1)), (".5", json!(0.5)), ("+12", json!(12)),
        ("18446744073709551615", json!(u64::MAX)), ("1e999", json!("1e999")), ("-inf", json!("-inf")), ("0x", json!("0x")),
        ("12:30", json!("12:30")), ("2001-01-01", json!("2001-01-01")), ("1.2.3", json!("1.2.3")), ("_1", json!("_1")),
        ("~", json!(null)), ("", json!(null)), ("''", json!("")), ("!!str 12", json!("12")), ("!!str", json!("")),
        ("!!int '12'", json!(12)), ("!!binary aGk=", json!("hi")), ("!other 12", json!("12")),
        (r#""\U0001f600\/""#, json!("😀/")),
    ];
    for (text, expected) in cases {
        assert_eq!(
            read(format!("a: {text}\n")),
            Ok(json!({"a": expected})),
            "{text}"
        );
    }
}

#[test]
fn keys_merges_blocks_and_documents_are_parsed() {
    #[rustfmt::skip]
    let cases = [
        ("{80: a, yes: b, 010: c, 1.50: d, 1e7: e}", json!({"80": "a", "true": "b", "8": "c", "1.5": "d", "1e+07": "e"})),
        ("a: 1\na: 2", json!({"a": 2})),
        ("- &a {p: 1, q: 1}\n- {<<: *a, q: 2}", json!([{"p": 1, "q": 1}, {"p": 1, "q": 2}])),
        ("{q: 2, <<: {q: 1}}", json!({"q": 1})),
        ("<<: [{p: 1}, {p: 2, q: 2}]", json!({"p": 1, "q": 2})),
        ("'<<': {p: 1}", json!({"<<": {"p": 1}})),
        ("a: |\r\n  x\r\n  z\r\nb: 1\r\n", json!({"a": "x\nz\n", "b": 1})),
        ("%YAML 1.1\n---\na: 1\n---\n", json!({"a": 1})),
        ("a: 1\n---\nb: 2\n", json!({"a": 1})),
        ("a: [\n1,\n2\n]\nb:\t3", json!({"a": [1, 2], "b": 3})),
        ("{\n\t\"a\":1,\n\t\"b\":[]\n}", json!({"a": 1, "b": []})),
        ("a: [tar, -f, -]", json!({"a": ["tar", "-f", "-"]})),
        ("a:\n  b: '{\n}'#comment", json!({"a": {"b": "{ }"}})),
        ("a: |\n  x", json!({"a": "x"})),
        ("# nothing\n", json!(null)),
    ];
    for (text, expected) in cases {
        assert_eq!(read(text), Ok(expected), "{text}");
    }
}

#[test]
fn byte_order_marks() {
    let text = "\u{feff}a: é😀\r\nb: 1\r\n";
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for bytes in [
        text.into(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        assert_eq!(read(bytes), Ok(json!({"a": "é😀", "b": 1})));
    }
    assert_eq!(
        read(b"a: 1\nb: \xe9").unwrap_err(),
        "line 2 is not valid UTF-8"
    );
}

#[test]
fn malformed_yaml_and_excessive_aliasing_or_nesting_are_rejected() {
    let billion_laughs = (1..40).fold("- &a0 x\n".to_owned(), |text, n| {
        format!("{text}- &a{n} [*a{0}, *a{0}]\n", n - 1)
    });
    let nested_aliases = (1..200).fold("- &a0 x\n".to_owned(), |text, n| {
        format!("{text}- &a{n} [*a{}]\n", n - 1)
    });
    let large_aliases = format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(40));
    for (text, expected) in [
        (&*billion_laughs, "excessive aliasing"),
        (&large_aliases, "excessive aliasing"),
        (&nested_aliases, "max depth"),
        (&"- ".repeat(100_000), "max depth"),
        (&"[".repeat(100_000), "max depth"),
        ("&a [*a]", "unknown anchor"),
        (&"%TAG !a! b\n".repeat(1000), "%TAG"),
        ("a: \0", "at byte 3"),
        ("a: *b", "line 1"),
        ("<<: 1", "map merge requires"),
        ("[a]: 1", "invalid map key"),
        (
            "a: 1\nb: .nan",
            "unsupported value: .nan at line 2 column 4",
        ),
        ("a: !!int x", "cannot decode a !!int"),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    // The limit on alias expansion applies to all documents together.
    let document = format!("---\n- &a {}\n{}", "x".repeat(1000), "- *a\n".repeat(200));
    assert!(documents_to_json(document.as_bytes(), &no_string_fields).is_ok());
    assert!(documents_to_json(document.repeat(5).as_bytes(), &no_string_fields).is_err());
}

#[test]
fn ambiguous_scalars_stay_strings_in_string_fields() {
    let is_string = |path: &[Step<'_>]| path == [Step::Key("s".into()), Step::Item];
    let json = to_json(b"s: [no, 0123, 1_0, true, 12]\nt: [no, 0123]", &is_string).unwrap();
    assert_eq!(json, br#"{"s":["no","0123","1_0",true,12],"t":[false,83]}"#);
}

#[test]
fn configuration_scalars_are_parsed_by_the_type_of_their_field() {
    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct File {
        texts: Vec<String>,
        on: bool,
        mode: u32,
        any: BTreeMap<String, Value>,
        more: Vec<File>,
    }
    let text = "\u{feff}texts:\n- no\n- 0123\n- 1.10\n-\non: yes\n<<: {mode: 1}\nmode: 0644\nany: {y: no, 010: 7}\nmore:\n---\n";
    let expected = File {
        texts: ["no", "0123", "1.10", ""].map(str::to_owned).into(),
        on: true,
        mode: 420,
        any: [("y".into(), json!("no")), ("010".into(), json!(7))].into(),
        more: Vec::new(),
    };
    assert_eq!(from_str(text), Ok(expected));
    assert_eq!(from_str("# nothing"), Ok(File::default()));
    for (text, expected) in [
        (
            "more:\n- mode: x",
            "more[0].mode: invalid type: string \"x\", expected u32 at line 2 column 9",
        ),
        ("on: y\non: n", "duplicate field `on`"),
        ("on: y\n---\non: n", "found a second at line 3"),
        ("[[a]]", "invalid type: sequence"),
    ] {
        let error = from_str::<File>(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    // `Entries` is an ordered map, which rejects a repeated key.
    assert!(from_str::<Entries<u8>>("a: 1\na: 1").is_err());
}

#[test]
fn yaml_is_written_in_the_style_of_kubectl() {
    let value =
        json!({"a": [{"b": "yes", "c": "0644"}, [1]], "d": {"e": "x\nz\n", "f": {}}, "on": "a b"});
    let expected =
        "a:\n- b: \"yes\"\n  c: \"0644\"\n- - 1\nd:\n  e: |\n    x\n    z\n  f: {}\n\"on\": a b\n";
    assert_eq!(to_string(&value), expected);
    let deep = (0..100).fold(
        json!({"k".repeat(2000): "x\nz"}),
        |inner, _| json!({"a": inner, "k".repeat(2000): [1]}),
    );
    assert_eq!(read(to_string(&deep)), Ok(deep));
}

fn values() -> impl Strategy<Value = Value> {
    let text = || prop_oneof!["[-a0-9yn:#'\"<~. \n\t\r|>&*!%_x]{0,8}", "(?s).{0,6}"];
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        text().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 24, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((text(), inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(Config { cases: 1000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn what_is_written_reads_back(value in values()) {
        prop_assert_eq!(read(to_string(&value)), Ok(value.clone()));
        prop_assert_eq!(from_str::<Value>(&to_string(&value)), Ok(value));
    }
}

#[test]
fn duplicate_keys_are_named_with_their_line() {
    for (yaml, expected) in [
        (
            "a: 1\nb:\n- c: 1\n  c: 2\n",
            vec![r#"line 4: key "c" already set in map"#],
        ),
        ("a: &x {k: 1}\nb: {<<: *x, k: 2}\n", vec![]),
        ("a: [", vec![]),
    ] {
        assert_eq!(crate::duplicate_keys(yaml.as_bytes()), expected, "{yaml}");
    }
}

#[test]
fn byte_order_marks_are_skipped_and_errors_name_other_invisible_characters() {
    let joined = crate::decode("\u{feff}a: 1\n---\n\u{feff}b: 2\n".as_bytes()).unwrap();
    assert_eq!(joined, "a: 1\n---\nb: 2\n");
    for (text, cause) in [
        ("a:\n\t- b\n", "indented with a tab"),
        ("a: 1\nb:\u{a0}2\nc: 3\n", "no-break space"),
    ] {
        let error = crate::from_str::<serde_json::Value>(text)
            .unwrap_err()
            .to_string();
        assert!(error.contains(cause), "{error}");
    }
}
