//! The federation scanner against independent implementations, and the text formats.

use drover_test_features::runs::usual_or_long;
use drover_wire::federation::text::{format_time, normalize_time, parse_time};
use drover_wire::federation::{Identity, Trust, Uuid, json};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};

fn values() -> impl Strategy<Value = Value> {
    const TEXT: &str = "[\\x00-\\x7fé\u{2028}]{0,20}|[a\u{d7ff}\u{e000}\u{ffff}\u{10000}\u{10ffff}]{0,3}";
    let leaf = prop_oneof![
        any::<Option<bool>>().prop_map(Value::from),
        (1 - (1i64 << 53)..1 << 53).prop_map(Value::from),
        TEXT.prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 32, 6, |inner| {
        let array = prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from);
        prop_oneof![
            array,
            prop::collection::vec((TEXT, inner), 0..6).prop_map(Value::from_iter)
        ]
    })
}

proptest! {
    #![proptest_config(Config { cases: usual_or_long(250, 1000), rng_seed: RngSeed::Fixed(23), failure_persistence: None, ..Config::default() })]

    #[test]
    fn the_canonical_form_is_that_of_rfc_8785(value in values()) {
        let expected = serde_json_canonicalizer::to_string(&value).unwrap();
        let escape = |unit: u16| if unit < 128 { char::from(unit as u8).to_string() } else { format!("\\u{unit:04X}") };
        for text in [format!("{value:#}"), value.to_string().encode_utf16().map(escape).collect()] {
            prop_assert_eq!(&json::parse(&text).unwrap().to_string(), &expected);
            let frame = format!("{{\"raw\": {text} }}");
            prop_assert_eq!(json::parse_except(&frame, "raw").unwrap().raw("raw"), Some(&*text));
        }
    }

    #[test]
    fn damaged_text_is_refused_or_read_as_serde_json_reads_it(
        value in values(),
        at: prop::sample::Index,
        insert in r#"[\[\]{},:"\\0e. -]{0,2}"#,
    ) {
        let mut chars: Vec<char> = value.to_string().chars().collect();
        let at = at.index(chars.len());
        chars.splice(at..=at, insert.chars());
        let text = String::from_iter(chars);
        if let Some(ours) = json::parse(&text) {
            let theirs: Value = serde_json::from_str(&text).unwrap();
            prop_assert_eq!(ours.to_string(), serde_json_canonicalizer::to_string(&theirs).unwrap());
        }
    }

    #[test]
    fn times_and_ids_round_trip(ms in 0..253_402_300_800_000u64, random: [u8; 16]) {
        prop_assert_eq!(parse_time(&format_time(ms)), Some(ms as i64));
        let id = Uuid::new(ms, random);
        prop_assert_eq!(Uuid::parse(&id.to_string()), Some(id));
    }
}

#[test]
fn a_raw_member_may_break_the_strict_rules_but_not_the_syntax() {
    let framed = |text: &str| json::parse_except(&format!("{{\"raw\":{text}}}"), "raw").is_some();
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    for text in [
        "-0",
        "1e3",
        "1.0",
        "9007199254740992",
        r#""\udc00""#,
        r#""\ud800\n""#,
        r#"{"a":1,"\u0061":1}"#,
        &deep,
    ] {
        assert!(json::parse(text).is_none() && framed(text), "{text:.20}");
    }
    for text in [
        "",
        "01",
        "1.",
        "-",
        "[1,]",
        "[}",
        "{1:2}",
        r#"{"a":1,}"#,
        "\"\n\"",
        r#""\é""#,
        "\u{feff}1",
        "nul",
    ] {
        assert!(json::parse(text).is_none() && !framed(text), "{text}");
    }
    assert_eq!(parse_time("2001-09-09T01:46:40.5Z"), Some(1_000_000_000_500));
}

#[test]
fn one_bad_record_invalidates_a_trust_file() {
    let record = json!({ "edge_id": "a", "public_key": Identity::new("a", &[1; 32]).unwrap().public_key().to_string() });
    let parse = |edges: &[&Value]| Trust::parse(&json!({ "version": 1, "edges": edges }).to_string());
    assert!(parse(&[&record]).is_ok() && parse(&[&record, &record]).is_err());
    let small_order = format!("{:0<64}", "01");
    for (key, value) in [
        ("edge_id", "hub"),
        ("edge_id", "*"),
        ("public_key", &small_order),
        ("status", "on"),
        ("send", "no"),
        ("not_after", "2030"),
        ("url", ""),
    ] {
        let mut bad = record.clone();
        bad[key] = value.into();
        assert!(parse(&[&bad]).is_err(), "{key}");
    }
}

#[test]
fn a_written_time_is_converted_to_utc() {
    for (written, strict) in [
        (
            "2030-01-31T12:00:00.123456+00:00",
            Some("2030-01-31T12:00:00.123456Z"),
        ),
        ("2030-01-31t12:00:00z", Some("2030-01-31T12:00:00Z")),
        ("1969-01-31 12:00:00+00", Some("1969-01-31T12:00:00Z")),
        ("2030-01-01T05:29:07.5+0530", Some("2029-12-31T23:59:07.5Z")),
        ("2028-02-28T23:00:00-02:00", Some("2028-02-29T01:00:00Z")),
        ("2030-01-31T12:00:00", None),
        ("2030-02-30T12:00:00+00:00", None),
        ("2030-01-31T12:00:00+24:00", None),
        ("2030-01-31T12:00:00+é:00", None),
        ("9999-12-31T23:00:00-02:00", None),
    ] {
        assert_eq!(normalize_time(written).as_deref(), strict, "{written}");
        assert_eq!(parse_time(written), None);
    }
}
