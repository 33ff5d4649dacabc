//! `drover demo skald`: a phone pairs with an agent and receives a queued and a live message.

use super::relay::{Listeners, Relay};
use crate::base::output::Output;
use anyhow::{Context, bail};
use drover_client::skald::{self, Agent, Channel, Client, Device, Event, Invitation, Keys, Payload};
use serde_json::json;
use std::io::Write;

pub(super) async fn show(out: &mut Output<'_>) -> anyhow::Result<()> {
    let mut relay = Relay::start(Listeners::Plain, &[("DROVER_SKALD", "on"), ("RUST_LOG", "error")])?;
    let at = relay.endpoint.clone();
    let agent_keys = Keys::generate();
    let phone_keys = Keys::generate();
    let mut agent = Agent::connect(&at, &agent_keys).await?;
    let pairing_window_secs = 300;
    let qr_code = agent.invite(pairing_window_secs).await?.to_json();
    writeln!(
        out,
        "1. An agent logged in and opened a pairing window. Its QR code says:\n     {qr_code}\n"
    )?;

    let invitation = Invitation::from_json(&qr_code)?;
    let no_push_token = "";
    let device = Device::ios(no_push_token);
    skald::pair(&at, &phone_keys, &invitation, &device).await?;
    let Event::Paired(contact, _) = agent.next().await? else {
        bail!("the agent was not told about the phone")
    };
    agent.authorize(&[contact.key]).await?;
    writeln!(
        out,
        "2. Phone {:?} paired with it, and the agent authorized the phone.\n",
        contact.key
    )?;

    let mut to_phone = agent_keys.channel_to_client(&contact)?;
    let mut from_agent = phone_keys.channel_to_agent(&invitation.agent)?;
    let is_live = false;
    agent
        .send(&to_phone.seal(&notification("Approve the deployment?"), is_live))
        .await?;
    // A send has no acknowledgement. The relay answers a presence request only once the earlier messages are durable,
    // so the kill cannot lose this one.
    agent.presence().await?;
    relay.kill_and_restart()?;
    writeln!(
        out,
        "3. The agent wrote to the offline phone. The relay was killed and restarted; the phone logged in:"
    )?;
    let mut phone = Client::connect(&at, &phone_keys, invitation.namespace(), &device).await?;
    writeln!(
        out,
        "     queued: {}\n",
        receive(&mut phone, &mut from_agent).await?
    )?;

    let attempts = 3;
    let mut agent = skald::redial(attempts, || Agent::connect(&at, &agent_keys)).await?;
    let is_live = true;
    agent
        .send(&to_phone.seal(&notification("The build is at 80%"), is_live))
        .await?;
    writeln!(
        out,
        "4. With both online, a live message is forwarded without being stored:"
    )?;
    writeln!(
        out,
        "     live: {}\n",
        receive(&mut phone, &mut from_agent).await?
    )?;
    Ok(writeln!(
        out,
        "The relay saw public keys, nonces and ciphertext."
    )?)
}

fn notification(text: &str) -> Payload {
    Payload::Json(
        json!({"v": 1, "kind": "notification", "text": text})
            .to_string()
            .into(),
    )
}

async fn receive(phone: &mut Client, channel: &mut Channel) -> anyhow::Result<String> {
    loop {
        if let Event::Message(message) = phone.next().await?
            && let Payload::Json(text) = channel.open(&message).context("a message does not decrypt")?
        {
            return Ok(String::from_utf8(text)?);
        }
    }
}
