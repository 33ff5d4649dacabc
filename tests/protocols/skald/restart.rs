//! Shutdown, crashes and logs.

use crate::skald::support::*;
use base64::prelude::*;
use drover_test_support::relay::Process;
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::until;
use drover_wire::{hex, skald::Platform};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

#[tokio::test]
async fn queues_pending_devices_and_windows_survive_a_restart() {
    for restart in [Relay::restart_cleanly, Relay::kill_and_restart] {
        let (mut home, pending) = (Home::new(&[]).await, Keys::generate());
        home.pair(&pending).await;
        let invitation = home.agent.invite(0).await.unwrap();
        home.store(0..20, 1000).await;
        restart(&mut home.relay);
        home.reconnect().await;
        assert_eq!(
            next(&mut home.agent).await,
            Event::Paired(pending.contact(), Platform::Ios)
        );
        assert_eq!(collect(&home).await, Vec::from_iter(0..20));
        home.redeem(&Keys::generate(), &invitation).await.unwrap();
    }
}

/// One phone reads throughout and the other stays offline. A message counts as accepted once a later request on the
/// same connection is answered.
#[tokio::test]
async fn kill_9_at_random_moments_under_load_loses_no_accepted_message() {
    let mut home = Home::new(&[("DROVER_SKALD_QUEUE_MAX_PER_DEST", "1000000")]).await;
    let mut random = fastrand::Rng::with_seed(21);
    let (mut sent, mut accepted, mut online) = (0, Vec::new(), Vec::new());
    for _ in 0..usual_or_long(3, 8) {
        let mut phone = home.login(&home.b).await;
        let (pid, delay) = (
            Pid::from_child(&home.relay.child),
            Duration::from_micros(random.u64(..60_000)),
        );
        let mut killer = None;
        let sender = async {
            loop {
                let burst = sent..sent + random.u32(1..40);
                sent = burst.end;
                for n in burst.clone() {
                    home.agent.send(&numbered(&home.a, n, 700)).await.unwrap();
                    home.agent.send(&numbered(&home.b, n, 700)).await.unwrap();
                }
                if home.agent.presence().await.is_err() {
                    break;
                }
                accepted.extend(burst);
                killer.get_or_insert_with(|| {
                    std::thread::spawn(move || {
                        std::thread::sleep(delay);
                        kill_process(pid, Signal::KILL).unwrap();
                    })
                });
            }
        };
        let reader = async {
            while let Ok(event) = phone.next().await {
                if let Event::Message(message) = event {
                    online.push(number(&message.nonce));
                }
            }
        };
        tokio::join!(soon(sender), soon(reader));
        killer.unwrap().join().unwrap();
        home.relay.kill_and_restart();
        home.reconnect().await;
    }
    let rest = inbox(&mut home.login(&home.b).await, &home.b).await;
    online.extend(rest.iter().map(|message| number(&message.nonce)));
    for mut received in [online, collect(&home).await] {
        // A recipient drops every counter that is not above the highest so far.
        received.dedup_by(|later, highest| later <= highest);
        assert_eq!(accepted.iter().find(|n| received.binary_search(n).is_err()), None);
    }
}

#[tokio::test]
async fn the_log_holds_no_secret_and_shutdown_sends_close_frames() {
    let mut relay = start(&[("RUST_LOG", "trace")]);
    relay.kill();
    let (reader, writer) = std::io::pipe().unwrap();
    let mut command = relay.prepare(&["serve"]);
    relay.child = Process(
        command
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .unwrap(),
    );
    // `command` holds the pipe's writing end open.
    drop(command);
    let (mut reader, mut log) = (BufReader::new(reader), String::new());
    while !log.contains("wealdrelay listening") {
        assert!(reader.read_line(&mut log).unwrap() > 0, "{log}");
    }
    let log = std::thread::spawn(move || reader.read_to_string(&mut log).map(|_| log));

    let mut home = Home::on(relay).await;
    let invitation = home.agent.invite(0).await.unwrap();
    home.redeem(&Keys::generate(), &invitation).await.unwrap();
    home.store(77..78, 30).await;
    assert_eq!(collect(&home).await, [77]);
    let mut socket = home.socket(&home.b).await;
    home.relay.signal(Signal::TERM);
    assert_eq!(socket.outcome().await, "closed");

    let (log, message) = (log.join().unwrap().unwrap(), numbered(&home.a, 77, 30));
    assert!(log.contains("skald push") && !log.contains(&TOKEN[..9]), "{log}");
    for secret in [
        &message.ciphertext[..],
        &message.nonce,
        &invitation.token,
        &home.id.0,
        &message.peer.0,
    ] {
        for form in [
            hex::encode(secret),
            BASE64_STANDARD_NO_PAD.encode(secret),
            format!("{secret:?}"),
        ] {
            assert!(!log.contains(&form), "{form} in {log}");
        }
    }
}

#[tokio::test]
async fn the_metrics_count_what_is_stored_also_while_its_namespace_is_not_in_memory() {
    let mut home = Home::on(Relay::start_embedded(&[("DROVER_SKALD", "on")])).await;
    let counts = |relay: &Relay, messages: u64| {
        until(|| relay.metric("drover_skald_queued_messages") == messages);
        until(|| (1000 * messages..=1100 * messages).contains(&relay.metric("drover_skald_queued_bytes")));
    };
    home.agent.send(&numbered(&home.b, 0, 1000)).await.unwrap();
    home.store(0..20, 1000).await;
    counts(&home.relay, 21);

    // The first sweep loads the namespace and unloads it, and the login loads it again.
    home.relay.kill_and_restart();
    counts(&home.relay, 21);
    home.reconnect().await;
    counts(&home.relay, 21);

    collect(&home).await;
    counts(&home.relay, 1);
    home.agent.authorize(&[home.a.public()]).await.unwrap();
    counts(&home.relay, 0);
}
