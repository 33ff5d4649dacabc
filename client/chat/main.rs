//! A terminal chat with real encryption: `drover-client` talks to the relay, and OpenMLS holds the keys.
//!
//! ```text
//! cargo run --example chat -- NAME LINK CODE
//! ```
//!
//! LINK and CODE are an invite from the web app (docs/operating/app.md). Each line that you type is sent to the room. The
//! example stores nothing, so every run is a new device and needs a new invite.
//!
//! To stay short, the example leaves out much of what the web client does:
//!
//! - It does not create rooms, invite, show files or report its presence.
//! - It does not attest, renew its keys, or encrypt a waiting message again, even after a removal.
//! - It shows a message twice if the web app has encrypted it again after a lost acknowledgement.
//! - It puts nothing back after a restore of the relay, and cannot ask to be readmitted. If it reports that it cannot read
//!   the others' messages, run it with a new invite.
//!
//! Read `invite.rs` for joining and `room.rs` for messages. docs/protocol/rooms.md describes what they exchange.

mod invite;
mod provider;
mod room;

use std::process::ExitCode;

use drover_client::{Client, Cursor, Event, Identity, Subscription};
use tokio::sync::mpsc;

use invite::Invite;
use provider::Provider;
use room::Room;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("chat: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, link, code] = arguments.as_slice() else {
        return Err("usage: chat NAME LINK CODE, with an invite from the web app".into());
    };

    // The invite makes the relay admit this device. From here on, the client reconnects and resends by itself.
    let device = Identity::generate();
    let provider = Provider::default();
    let invite = Invite::redeem(link, code, &device, &provider).await?;
    let mut client = Client::builder(invite.relay.clone(), device.clone())
        .groups([invite.group])
        .start()?;
    let mut events = client.subscribe(invite.group, Cursor::Stored).await?;

    // The relay has admitted the device, but the device has none of the group's keys yet. The inviter sends them in an
    // MLS Welcome.
    invite.ask_to_join(&mut client, name, &device, &provider).await?;
    println!("* waiting for a host to let you in");
    let mut backlog = Vec::new();
    let welcome = loop {
        let event = events.next().await?;
        if let Some(welcome) = invite.welcome_in(&event) {
            break welcome;
        }
        backlog.push(event);
    };

    let mut room = Room::join(invite.group, welcome, device, provider)?;
    println!("* you are in the room with {}", room.other_names().join(", "));
    room.catch_up(backlog)?;

    let result = chat(&client, &mut events, &mut room).await;
    client.close().await;
    result
}

/// Shows what arrives and sends what is typed, until the input ends.
async fn chat(client: &Client, events: &mut Subscription, room: &mut Room) -> Result<()> {
    let mut lines = typed_lines();
    loop {
        tokio::select! {
            // Events are handled before typed lines, so that a line is not encrypted for a device that a waiting commit
            // removes.
            biased;

            event = events.next() => match event? {
                Event::Disconnected | Event::Downgraded => room.catch_up(until_caught_up(events).await?)?,
                event => room.receive(&event)?,
            },
            line = lines.recv() => match line {
                Some(line) => {
                    client.send(room.seal(&line)?).await?;
                }
                None => return Ok(()),
            },
        }
    }
}

/// Collects events until the client has caught up after an interruption. They can come in any order, so the caller has
/// to sort them before it applies them.
async fn until_caught_up(events: &mut Subscription) -> Result<Vec<Event>> {
    let mut backlog = Vec::new();
    loop {
        match events.next().await? {
            Event::CaughtUp => return Ok(backlog),
            event => backlog.push(event),
        }
    }
}

/// Reads the terminal on a thread of its own, because a blocked read would keep tokio from shutting down.
fn typed_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(std::io::Result::ok) {
            if !line.trim().is_empty() && sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    receiver
}
