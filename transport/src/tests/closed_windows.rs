//! Peers whose receive window stays closed. These tests wait for many seconds, so the module has a name that sorts early,
//! and other tests run meanwhile.

use super::policy::{member, served};
use super::*;

/// Models a proxy that feeds a slow link from its own buffer. The test lasts as long as the kernel's user timeout.
#[test]
fn a_live_reader_whose_window_stays_closed_is_kept() {
    let dead_after_ms = usual_or_long(6_000, crate::limits::timeouts::DEAD_AFTER_MS);
    let dead_after = Duration::from_millis(dead_after_ms);
    let bind = |config| {
        let mut bound = public(config, "127.0.0.1:0");
        bound.policy().dead_after_ms = dead_after_ms;
        for shard in bound.front_ends() {
            let listener = socket2::SockRef::from(shard.driver_socket.as_ref().unwrap());
            listener.set_tcp_user_timeout(Some(dead_after)).unwrap();
        }
        bound
    };
    let served = Served::bound(|_, _| {}, bind);
    let mut client = member(&served);
    say(&mut client, "flood 1500");

    let timeout = dead_after + Duration::from_secs(3);
    // No events are requested, so only a reset ends the poll early.
    let mut reset = [rustix::event::PollFd::new(
        tcp(&client),
        rustix::event::PollFlags::empty(),
    )];
    assert_eq!(
        rustix::event::poll(&mut reset, Some(&timeout.try_into().unwrap())),
        Ok(0)
    );
    assert_eq!(served.relay().metrics().connections, 1);
    for _ in 0..1500 {
        assert_eq!(receive(&mut client).len(), 10_000);
    }
}

#[test]
fn at_the_limit_a_reader_that_has_stopped_makes_room() {
    let served = served(1, |policy| policy.dead_after_ms = 600);
    let mut stopped = member(&served);
    say(&mut stopped, "flood 1500");
    Wait::USUAL.every_ms(100).until(|| served.try_client().is_ok());
}
