//! Controls the fault-injection library in `tests/faults/` from a test.

use crate::relay::{Relay, build_folder};
use crate::wait::eventually;
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

pub use crate::wait::TIMEOUT;

const LIBRARY: &str = "libdrover_faults.so";

/// The library's file. Cargo keeps one for each way in which it has built it, and the newest is of the present source.
fn library() -> PathBuf {
    let builds = std::fs::read_dir(build_folder().join("build/drover-faults")).expect("the library is built");
    let files = builds.map(|build| build.unwrap().path().join("out").join(LIBRARY));
    let newest = files
        .filter(|file| file.exists())
        .max_by_key(|file| file.metadata().unwrap().modified().unwrap());
    newest.expect("the library is built")
}

/// [`eventually`], for a condition with a name.
pub async fn until(what: &str, mut is_there: impl FnMut() -> bool) {
    eventually(async || is_there().then_some(()).ok_or(what)).await;
}

/// The control file. Nothing fails until [`Faults::begin`].
pub struct Faults {
    folder: TempDir,
}

impl Default for Faults {
    fn default() -> Self {
        Self::new()
    }
}

impl Faults {
    pub fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
        }
    }

    fn control(&self) -> PathBuf {
        self.folder.path().join("control")
    }

    /// The environment variables that preload the library into a program.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: PathBuf| path.to_str().unwrap().to_owned();
        vec![
            // The loader splits this variable at spaces, so the folder is named separately.
            ("LD_PRELOAD".into(), LIBRARY.into()),
            ("LD_LIBRARY_PATH".into(), text(library().with_file_name(""))),
            ("FAULTS_CONTROL".into(), text(self.control())),
        ]
    }

    /// Starts a relay with the library preloaded.
    pub fn start(&self, settings: &[(&str, &str)]) -> Relay {
        let environment = self.environment();
        let mut all: Vec<(&str, &str)> = environment
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();
        all.extend(settings);
        Relay::start(&all)
    }

    /// Makes the given calls fail from now on. `tests/faults/src/lib.rs` describes the syntax.
    pub fn begin(&self, words: &str) {
        let _ = fs::remove_file(self.control().with_extension("hits"));
        // Write and rename, so that the library never reads a partial file.
        let new = self.folder.path().join("new");
        fs::write(&new, format!("{words}\n")).unwrap();
        fs::rename(new, self.control()).unwrap();
    }

    /// Stops injecting faults.
    pub fn end(&self) {
        fs::remove_file(self.control()).unwrap();
    }

    /// The calls that have failed so far, one per line.
    pub fn hits(&self) -> String {
        fs::read_to_string(self.control().with_extension("hits")).unwrap_or_default()
    }

    pub fn has_hit(&self) -> bool {
        !self.hits().is_empty()
    }
}
