//! The federation JSON scanner, and the frames, envelopes and files that are read with it.

use crate::allocation;
use crate::random::Rng;
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::{Draft, Envelope, Frame, Identity, Trust, Uuid};

/// Heap: the worst case is nested arrays, where two bytes cost the smallest allocation of a vector.
pub fn run(input: &[u8]) {
    let heap_max = 80 * input.len() + 1024;
    if let Ok(frame) = allocation::within("federation frame", heap_max, || Frame::parse(input)) {
        assert_eq!(Frame::parse(frame.to_string().as_bytes()).as_ref(), Ok(&frame));
        if let Frame::Submit { envelope, .. } | Frame::Deliver { envelope, .. } = frame {
            document(envelope, heap_max);
        }
    }
    if let Ok(text) = str::from_utf8(input) {
        document(text, heap_max);
    }
}

fn document(text: &str, heap_max: usize) {
    let peeked = json::peek(text, "event_id");
    let Some(value) = allocation::within("JSON", heap_max, || json::parse(text)) else {
        return assert!(Envelope::parse(text).is_err());
    };
    assert!(peeked.is_none() || peeked == value.string("event_id"));
    let (canonical, framed) = (value.to_string(), format!("{{\"raw\":{text}}}"));
    assert_eq!(json::parse(&canonical), Some(value));
    assert_eq!(
        json::parse_except(&framed, "raw").and_then(|frame| frame.raw("raw")),
        Some(text.trim_ascii())
    );
    // The spelling of a document never changes its meaning.
    let meaning = |text| {
        (
            Envelope::parse(text).map(|e| e.signed_bytes()),
            Trust::parse(text),
            Identity::parse(text).err(),
        )
    };
    assert_eq!(meaning(text), meaning(&canonical));
}

fn value(rng: &mut Rng, depth: usize) -> String {
    const STRINGS: [&str; 6] = [
        r#""""#,
        r#""a""#,
        r#""\u0061""#,
        r#""\ud83d\ude00\n""#,
        "\"\u{ffff} eight bytes\"",
        r#""\ud800""#,
    ];
    let count = rng.below(4);
    match rng.below(if depth == 0 { 2 } else { 4 }) {
        0 => rng.pick(&STRINGS).to_string(),
        1 => rng
            .pick(&["null", "true", "0", "-7", "9007199254740991", "1.5e3"])
            .to_string(),
        2 => format!(
            "[{}]",
            Vec::from_iter((0..count).map(|_| value(rng, depth - 1))).join(",")
        ),
        _ => {
            let members = (0..count).map(|_| format!("{}: {}", rng.pick(&STRINGS), value(rng, depth - 1)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
    }
}

/// A JSON value, alone or in the body of a submitted envelope.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let text = value(rng, 4);
    if !rng.once_in(4) {
        return text.into();
    }
    let body = Value::object([("x", Value::Raw(&text))]);
    let draft = Draft {
        target_edge: "b",
        sender_agent: "c",
        recipient_agent: "d",
        event_type: "e",
        body,
        causal_refs: None,
    };
    let envelope = &draft.sign(
        &Identity::new("a", &[1; 32]).expect("a valid id"),
        Uuid::new(0, [2; 16]),
        0,
    );
    Frame::Submit {
        id: "1".into(),
        after: None,
        envelope,
    }
    .to_string()
    .into()
}
