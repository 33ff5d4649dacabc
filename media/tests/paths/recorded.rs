//! Records a client's decisions in `uplink-cases.txt`, which the TypeScript library's tests replay.

use crate::call::{Call, FRAME_BYTES, Sender};
use crate::way::Shape;
use crate::{beside_a_slow_file, call, late_answers, random, shape};
use std::fmt::Write;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/uplink-cases.txt");
const RANDOM_CASES: usize = 6;

fn cases() -> Vec<(String, Call)> {
    let mut cases = Vec::new();
    let mut add = |name: &str, there, back| cases.push((name.to_owned(), call(Sender::Client, there, back)));
    let changing = |kbit_per_s, later_rate| Shape {
        later_rate: Some(later_rate),
        ..shape(kbit_per_s, 100)
    };
    let down = Shape {
        message_ms: 2_000..14_000,
        ..shape(4000, 100)
    };

    for (name, back) in late_answers() {
        add(name, shape(20_000, 100), back);
    }
    add("no answer comes for 12 s", shape(20_000, 100), down);
    add("the uplink has 86 kbit/s", shape(86, 100), shape(4000, 100));
    add(
        "the uplink falls to 40 kbit/s",
        changing(2000, (3_000, 40)),
        shape(4000, 100),
    );
    add(
        "the uplink falls to 16 kbit/s",
        changing(2000, (1_000, 16)),
        shape(4000, 100),
    );
    add(
        "a narrow uplink widens",
        changing(70, (6_000, 2000)),
        shape(4000, 100),
    );

    // With this seed, one check finds a queue soon after another has found none.
    let imitation = beside_a_slow_file(Sender::Client, 79);
    cases.push(("a file on a slow way back imitates a queue".to_owned(), imitation));

    let narrow = (1..).map(random::narrow).map(|narrow| narrow.call);
    for mut call in narrow
        .filter(|call| call.sender == Sender::Client)
        .take(RANDOM_CASES)
    {
        random::disturb(&mut call.back, &mut fastrand::Rng::with_seed(!call.seed));
        call.length_ms = 30_000;
        cases.push((
            format!("the narrow path of seed {}, with late answers", call.seed),
            call,
        ));
    }
    cases
}

fn page() -> String {
    let mut page = format!(
        "# What a client library does with each frame of a call. `UPDATE_DOCS=1 cargo test -p drover-media page_of` writes this.\n\
         # A frame of {FRAME_BYTES} bytes is spoken every 20 ms, from 0 on. `answers` lists when each ping's answer arrives, in ms.\n\
         # An answer comes before a frame of the same time. `frames` has a letter for each frame: it is sent (s), held back (h)\n\
         # or dropped (x). A capital letter means that a ping is sent first. Held frames leave with the next that is not held.\n"
    );
    for (name, call) in cases() {
        let outcome = call.run();
        writeln!(page, "\ncase {name}").unwrap();
        for answers_ms in outcome.answers_ms.chunks(18) {
            let words = Vec::from_iter(answers_ms.iter().map(u64::to_string));
            writeln!(page, "answers {}", words.join(" ")).unwrap();
        }
        for letters in outcome.decisions.as_bytes().chunks(100) {
            writeln!(page, "frames {}", str::from_utf8(letters).unwrap()).unwrap();
        }
    }
    page
}

#[test]
fn the_page_of_uplink_cases_is_current() {
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, page()).unwrap();
    }
    let is_current = std::fs::read_to_string(FILE).unwrap() == page();
    assert!(
        is_current,
        "if the change is meant, run this with UPDATE_DOCS=1, and make it in client/web too"
    );
}
