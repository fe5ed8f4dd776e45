//! Guards the pinned versions of `serde_json` and `http`. Later versions reject the input below,
//! which stored objects may contain.

#[test]
fn a_raw_object_may_have_any_key() {
    let json = r#"{"volumeAttributes":{"$serde_json::private::RawValue":"x"}}"#;
    let raw: Box<serde_json::value::RawValue> = serde_json::from_str(json).unwrap();
    assert_eq!(raw.get(), json);
}

#[test]
fn a_header_value_may_be_any_text() {
    assert!(http::HeaderValue::from_str("café").is_ok());
}
