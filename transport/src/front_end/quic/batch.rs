//! The UDP sends that a port collects in a turn, so that the driver can submit them together.
//!
//! The [scheduler](super::scheduler) hands quinn-proto about one packet at a time, so the pieces of a video's
//! picture come out as separate transmits. A send costs the kernel far more than a packet does. The batch therefore joins
//! a connection's consecutive packets into one send with segmentation offload (GSO), and quinn-proto never has to hold more.

use quinn_proto::Transmit;
use std::mem;

/// A batch is full with this many sends.
const SENDS_MAX: usize = 128;
/// A batch is also full with this many bytes, so that they are still in the CPU cache when they are sent.
const BYTES_MAX: usize = 128 << 10;

/// The limits of one send with segmentation offload.
#[derive(Clone, Copy)]
pub(super) struct Offload {
    /// The most packets in the send. It is 1 without offload.
    pub(super) segments_max: usize,
    /// The path's MTU. A larger packet is a probe, which the kernel may refuse along with all that is joined to it.
    pub(super) packet_bytes_max: usize,
}

/// UDP sends, each of one or more packets.
#[derive(Default)]
pub(super) struct SendBatch {
    sends: Vec<Transmit>,
    /// The contents of the sends, back to back.
    bytes: Vec<u8>,
}

impl SendBatch {
    pub(super) fn is_empty(&self) -> bool {
        self.sends.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.sends.len() >= SENDS_MAX || self.bytes.len() >= BYTES_MAX
    }

    /// Adds a send whose packets are in `buffer`, and leaves `buffer` empty.
    pub(super) fn push(&mut self, transmit: Transmit, buffer: &mut Vec<u8>) {
        buffer.truncate(transmit.size);
        if self.bytes.is_empty() {
            mem::swap(&mut self.bytes, buffer);
        } else {
            self.bytes.append(buffer);
        }
        self.sends.push(transmit);
    }

    /// Moves the packets in `buffer` to the end of the last send, if that can carry them. Returns whether it can.
    pub(super) fn join(&mut self, transmit: &Transmit, buffer: &mut Vec<u8>, offload: Offload) -> bool {
        let Some(last) = self.sends.last_mut() else {
            return false;
        };
        let has_same_header = last.destination == transmit.destination
            && last.src_ip == transmit.src_ip
            && last.ecn == transmit.ecn;

        // The kernel cuts a send into segments of one size, of which only the last may be shorter.
        let segment_bytes = last.segment_size.unwrap_or(last.size);
        let continues_segments = match transmit.segment_size {
            Some(bytes) => bytes == segment_bytes,
            None => transmit.size <= segment_bytes,
        };
        let is_aligned = last.size.is_multiple_of(segment_bytes) && continues_segments;
        let fits = segment_bytes <= offload.packet_bytes_max
            && last.size + transmit.size <= offload.segments_max * segment_bytes;
        if !(has_same_header && is_aligned && fits) {
            return false;
        }

        last.size += transmit.size;
        last.segment_size = Some(segment_bytes);
        buffer.truncate(transmit.size);
        self.bytes.append(buffer);
        true
    }

    /// The sends in their order, each with its contents.
    pub(super) fn sends(&self) -> impl Iterator<Item = (&Transmit, &[u8])> {
        let mut rest = &self.bytes[..];
        self.sends
            .iter()
            .map(move |transmit| (transmit, rest.split_off(..transmit.size).unwrap_or_default()))
    }

    /// Passes each send to `send`, which returns how many bytes at its end could not leave yet. Only those stay in the
    /// batch.
    pub(super) fn send_each(&mut self, mut send: impl FnMut(&Transmit, &[u8]) -> usize) {
        let mut end = 0;
        let mut kept_bytes = 0;
        self.sends.retain_mut(|transmit| {
            let start = end;
            end += transmit.size;
            transmit.size = send(transmit, &self.bytes[start..end]);

            self.bytes.copy_within(end - transmit.size..end, kept_bytes);
            kept_bytes += transmit.size;
            transmit.size > 0
        });
        self.bytes.truncate(kept_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quinn_proto::EcnCodepoint;
    use std::net::Ipv4Addr;

    const OFFLOAD: Offload = Offload {
        segments_max: 4,
        packet_bytes_max: 1200,
    };

    fn packet(size: usize) -> Transmit {
        Transmit {
            destination: (Ipv4Addr::LOCALHOST, 1).into(),
            ecn: None,
            size,
            segment_size: None,
            src_ip: None,
        }
    }

    fn packets(size: usize, segment_bytes: usize) -> Transmit {
        Transmit {
            segment_size: Some(segment_bytes),
            ..packet(size)
        }
    }

    /// The packets that the kernel makes of a send.
    fn cut(transmit: &Transmit, bytes: &[u8]) -> Vec<Vec<u8>> {
        let segments = bytes.chunks(transmit.segment_size.unwrap_or(transmit.size));
        segments.map(<[u8]>::to_vec).collect()
    }

    /// Collects the transmits, checks that the same packets come out, and returns how many are in each send.
    fn packets_per_send(transmits: impl IntoIterator<Item = Transmit>, offload: Offload) -> Vec<usize> {
        let mut batch = SendBatch::default();
        let mut expected = Vec::new();
        for (number, transmit) in (0..).zip(transmits) {
            let mut buffer = vec![number; transmit.size];
            expected.extend(cut(&transmit, &buffer));
            if !batch.join(&transmit, &mut buffer, offload) {
                batch.push(transmit, &mut buffer);
            }
            assert!(buffer.is_empty());
        }

        let sent = Vec::from_iter(batch.sends().map(|(transmit, bytes)| cut(transmit, bytes)));
        assert!(sent.concat() == expected);
        sent.iter().map(Vec::len).collect()
    }

    #[test]
    fn equal_packets_share_a_send_up_to_the_limit_of_the_offload() {
        assert_eq!(packets_per_send([1150; 6].map(packet), OFFLOAD), [4, 2]);

        let without_offload = Offload {
            segments_max: 1,
            ..OFFLOAD
        };
        assert_eq!(packets_per_send([1150, 10].map(packet), without_offload), [1, 1]);
    }

    #[test]
    fn a_shorter_packet_ends_a_send_and_a_longer_one_begins_the_next() {
        let sizes = [1150, 300, 300, 1150, 1151, 1150];
        assert_eq!(packets_per_send(sizes.map(packet), OFFLOAD), [2, 1, 1, 2]);
    }

    #[test]
    fn several_packets_join_only_a_send_with_their_segment_size() {
        let transmits = [
            packet(1000),
            packets(1300, 1000),
            packet(1000),
            packets(1000, 500),
        ];
        assert_eq!(packets_per_send(transmits, OFFLOAD), [3, 1, 2]);
    }

    #[test]
    fn only_the_packets_that_could_not_leave_stay_in_their_order() {
        let mut batch = SendBatch::default();
        batch.push(packet(2), &mut vec![1, 1]);
        batch.push(packets(5, 2), &mut vec![2, 2, 3, 3, 4]);
        batch.push(packet(1), &mut vec![5]);
        batch.push(packet(3), &mut vec![6, 6, 6]);

        let mut waiting_bytes = [0, 3, 0, 3].into_iter();
        batch.send_each(|_, _| waiting_bytes.next().unwrap());
        let kept = Vec::from_iter(batch.sends().flat_map(|(transmit, bytes)| cut(transmit, bytes)));
        assert_eq!(kept, [vec![3, 3], vec![4], vec![6, 6, 6]]);

        batch.send_each(|_, _| 0);
        assert!(batch.is_empty());
    }

    #[test]
    fn a_probe_of_the_mtu_leaves_alone() {
        assert_eq!(
            packets_per_send([1200, 1452, 1200].map(packet), OFFLOAD),
            [1, 1, 1]
        );
    }

    #[test]
    fn packets_with_another_address_or_mark_do_not_join() {
        let changes: [fn(&mut Transmit); 3] = [
            |transmit| transmit.destination.set_port(2),
            |transmit| transmit.src_ip = Some(Ipv4Addr::LOCALHOST.into()),
            |transmit| transmit.ecn = Some(EcnCodepoint::Ect0),
        ];
        for change in changes {
            let mut other = packet(1000);
            change(&mut other);
            assert_eq!(packets_per_send([packet(1000), other], OFFLOAD), [1, 1]);
        }
    }
}
