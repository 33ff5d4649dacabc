//! Unmasking (RFC 6455 §5.3).

/// XORs the payload with the repeated key, in place. The compiler vectorises the loop.
#[inline]
pub(crate) fn unmask(payload: &mut [u8], key: [u8; 4]) {
    if key == [0; 4] {
        return;
    }
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(key)).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(key) {
        *byte ^= key;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_agrees_with_the_definition() {
        let key = [0x12, 0x34, 0x56, 0x78];
        for len in 0..100 {
            let plain: Vec<u8> = (0..len).collect();
            let mut masked = plain.clone();
            unmask(&mut masked, key);
            for (i, byte) in masked.iter().enumerate() {
                assert_eq!(*byte, plain[i] ^ key[i % 4]);
            }
        }
    }
}
