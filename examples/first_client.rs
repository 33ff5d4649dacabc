//! The program of docs/clients/rust.md. It founds a workspace with two devices, and one sends an envelope to the other.
//! A test checks that the page shows exactly the code below, and runs it against a relay.

use drover_client::wire::id::GroupId;
use drover_client::{Client, Cursor, Event, Founding, Identity, RelayUrl, SealedEnvelope};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, link, code] = arguments.as_slice() else {
        return Err("usage: first RELAY_URL INVITE_LINK INVITE_CODE".into());
    };
    let url: RelayUrl = url.parse()?;

    // A device is a key pair. A real client stores its `seed()`, and has the user
    // write down the seed of the recovery key.
    let laptop = Identity::generate();
    let phone = Identity::generate();
    let recovery = Identity::generate();

    // A group's id is any 32 bytes that nobody else has chosen.
    let group = GroupId(Identity::generate().public().0);
    Founding::new(url.clone(), &link.parse()?, code, group)
        .members([phone.public()])
        .found(&laptop, &recovery.public())
        .await?;

    // The 0 is the epoch of the group's keys. `send` returns when the envelope is
    // on the relay's disk.
    let laptop = Client::builder(url.clone(), laptop).groups([group]).start()?;
    let envelope = SealedEnvelope::new(group, 0, &b"your ciphertext"[..])?;
    laptop.send(envelope).await?;

    // A subscription delivers what the device has missed, and then what arrives.
    let phone = Client::builder(url, phone).groups([group]).start()?;
    let mut events = phone.subscribe(group, Cursor::Stored).await?;
    loop {
        if let Event::Envelope(envelope) = events.next().await? {
            println!("The phone received {} bytes.", envelope.ct().len());
            return Ok(());
        }
    }
}
