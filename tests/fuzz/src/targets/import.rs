//! `wealdrelay`'s backups and dumps, from their bytes to a store.

use crate::allocation;
use crate::random::Rng;
use drover_import::sample::Sample;
use drover_import::{Error, Options, convert};
use drover_storage::archive::Loader;
use drover_storage::memory::Memory;
use std::assert_matches;
use std::cell::RefCell;
use std::io::{self, Write as _};

/// Heap: the buffers of three sorts, a line and a chunk, whatever the input inflates to.
const HEAP_BYTES_MAX: usize = 96 << 20;

/// A refusal is one line. What is accepted loads into a store, which checks that numbers ascend and names are unique.
pub fn run(input: &[u8]) {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(input).expect("room for the input");
    let options = Options::new(std::env::temp_dir());
    match allocation::within("import", HEAP_BYTES_MAX, || {
        convert(&file, None, &options, &|_, _, _| {})
    }) {
        Ok(None) => {}
        Ok(Some(converted)) => {
            let store = Memory::default();
            let mut loader = Loader::new(&store);
            for chunk in converted.chunks() {
                loader
                    .load(&chunk.expect("a chunk").into())
                    .expect("the store accepts it");
            }
            let read = converted.objects(&file, |_, bytes, content| {
                io::copy(content, &mut io::sink()).map(|read| assert_eq!(read, bytes))
            });
            read.expect("the objects are as they were verified");
        }
        Err(error) => assert_matches!(&error, Error::Refused(text) if !text.contains('\n'),
            "{error}"
        ),
    }
}

/// A backup or dump in which a few rows are missing or doubled, or have a cell from elsewhere.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    const CELLS: [&str; 12] = [
        r"\N",
        "0",
        "1",
        "-1",
        "9223372036854775807",
        "t",
        "f",
        r"\\x",
        "{}",
        "infinity",
        "revoked",
        "ws:t0.example",
    ];
    let (is_dump, victims) = (rng.once_in(2), [rng.below(40), rng.below(120)]);
    let (choice, at, cell) = (rng.below(6), rng.below(13), *rng.pick(&CELLS));
    // A backup's rows are generated twice, and must be the same both times.
    let seen = RefCell::new(Vec::new());
    let edit = |_: &str, row: String| {
        let mut seen = seen.borrow_mut();
        if !seen.contains(&row) {
            seen.push(row.clone());
        }
        match choice {
            _ if !victims.iter().any(|victim| seen.get(*victim) == Some(&row)) => row,
            0 => String::new(),
            1 => format!("{row}\n{row}"),
            _ => {
                let mut cells = Vec::from_iter(row.split('\t'));
                let at = at % cells.len();
                cells[at] = cell;
                cells.join("\t")
            }
        }
    };
    let (sample, mut file) = (
        Sample {
            edit: &edit,
            ..Sample::new(1, 3)
        },
        Vec::new(),
    );
    let written = if is_dump {
        sample.dump(&mut file)
    } else {
        sample.backup(&mut file, true)
    };
    written.expect("writing to a vector");
    file
}
