//! The build digest, a hash that identifies the running build. The relay reports it itself, so it shows when relays run
//! different builds by mistake, but is no proof of what a relay runs.

use std::fs::File;

/// The path of the running executable. It stays valid if the file has been replaced since the start.
const EXECUTABLE: &str = "/proc/self/exe";

/// Returns `image`, the digest that was configured for the container image. Without one it returns a hash of the
/// running executable, or `unknown` if that cannot be read.
pub(crate) fn build_digest(image: Option<&str>) -> String {
    let own = || {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(File::open(EXECUTABLE).ok()?).ok()?;
        Some(format!("exe-blake3:{}", hasher.finalize().to_hex()))
    };
    image
        .map(str::to_owned)
        .or_else(own)
        .unwrap_or_else(|| "unknown".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_is_given_or_the_hash_of_the_file() {
        assert_eq!(build_digest(Some("sha256:ab")), "sha256:ab");
        let own = build_digest(None);
        let file = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(own, format!("exe-blake3:{}", blake3::hash(&file).to_hex()));
    }
}
