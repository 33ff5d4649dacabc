//! A manifest that names an upload which a bucket has not moved yet.

use super::*;
use std::assert_matches;

impl Media {
    /// Its client's manifest of object 1 waits for the move, which is the job returned.
    fn awaiting_move() -> (Self, (Job, Completion)) {
        let mut m = Self::new();
        m.store(1, 100);
        m.later(DAY_MS / 2);
        let manifest = m.manifest(&[1]);
        m.w.push(m.c, manifest);
        m.w.pump();
        let (job, completion) = m.jobs.try_recv().unwrap();
        let (shard, message) = completion.post_unmoved(m.objects.run(job));
        m.w.post(shard, message);
        m.w.pump();
        let wait = m.jobs.try_recv().unwrap();
        assert!(!wait.1.is_prompt() && m.w.got(m.c).is_empty());
        (m, wait)
    }
}

#[test]
fn it_is_answered_after_the_move_and_locks_nothing_meanwhile() {
    for has_left in [false, true] {
        let (mut m, wait) = Media::awaiting_move();
        let waiting = m.c;
        if has_left {
            m.w.push_close(waiting);
        }
        m.c = m.login();
        m.expect(put(1, 100), "Exists");
        m.finish(wait);
        m.run();
        assert_matches!(only(m.w.got(waiting)), Got::Blob(_));
        assert_eq!(m.w.is_open(waiting), !has_left);
        m.uses(100, 0);
    }
}

#[test]
fn the_next_frame_ends_the_wait_and_the_grace_has_restarted() {
    let (mut m, wait) = Media::awaiting_move();
    m.w.push(m.c, send(group(1), b"text"));
    m.w.pump();
    let got = m.w.got(m.c);
    assert_retry(&got[0], Backpressure);
    assert_eq!((got[1].ack_seq(), got.len()), (Some(1), 2));
    m.finish(wait);
    m.uses(0, 100);
    assert_eq!(m.later(DAY_MS - 1).run_pass(Pass::Ordinary).blobs_deleted, 0);
    assert_eq!(m.later(1).run_pass(Pass::Ordinary).blobs_deleted, 1);
}

#[test]
fn frames_that_come_just_after_the_move_are_answered_in_order() {
    let (mut m, wait) = Media::awaiting_move();
    m.finish(wait);
    m.w.push(m.c, get(1));
    m.w.push(m.c, send(group(1), b"text"));
    m.w.pump();
    assert_eq!((m.w.got(m.c).len(), m.w.unread(m.c)), (0, 1));
    m.run();
    let got = m.w.got(m.c);
    let [Got::Blob(first), Got::Blob(second), third] = &got[..] else {
        panic!("{got:?}")
    };
    assert_matches!(Response::decode(first), Ok(Response::Ack(_)));
    assert_matches!(Response::decode(second), Ok(Response::Download { .. }));
    assert_eq!(third.ack_seq(), Some(1));
}
