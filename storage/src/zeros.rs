//! Recognises preallocated space that was never written.

static ZEROS: [u8; 4096] = [0; 4096];

/// Whether all bytes are zero. A crash leaves up to 64 MiB of them in a file, so they are compared a page at a time.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes
        .chunks(ZEROS.len())
        .all(|chunk| *chunk == ZEROS[..chunk.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_set_bit_is_found_wherever_it_is() {
        assert!(is_zero(&[]));

        let mut bytes = vec![0; 2 * ZEROS.len() + 7];
        assert!(is_zero(&bytes));
        for at in 0..bytes.len() {
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "at {at}");
            bytes[at] = 0;
        }
    }
}
