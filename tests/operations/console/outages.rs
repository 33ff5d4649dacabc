//! What the console says while the relay is frozen or down, and afterwards.

use super::steps::{hold, open_tenant, release};
use super::{Founder, export_usage, open_console, start, workspace};
use crate::browser::Browser;
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_figures_of_a_frozen_relay_are_marked_before_any_request_fails() {
    let relay = start();
    let mut page = open_console(&relay).await;
    page.click("#tenants .name").await;
    page.sees("#state", "unclaimed").await;

    relay.signal(Signal::STOP);
    page.until(
        "$('#health').textContent === 'no answer; retrying' && $('main.stale') && $('#tenant.stale') && \
         $('#nodes .outdated') && \
         all('.outdated').every(text => /^These figures are from .* Waiting for the relay.$/.test(text))",
    )
    .await;

    relay.signal(Signal::CONT);
    page.sees("#health", "live").await;
    page.until("!$('.stale') && all('.outdated').join('') === ''")
        .await;
    page.until("!$('.restart:not([hidden])')").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_dialog_stops_saying_that_the_relay_is_down_once_it_is_back() {
    let mut relay = start();
    let mut page = open_console(&relay).await;
    page.click("#tenants .name").await;
    page.sees("#state", "unclaimed").await;

    relay.kill();
    page.until("$('#tenant').innerText.includes('The relay does not answer')")
        .await;
    relay.restart();
    page.until("!$('#tenant').innerText.includes('The relay does not answer')")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_restart_is_announced_also_in_an_open_dialog() {
    let mut relay = start();
    let mut page = open_console(&relay).await;
    page.click("#tenants .name").await;
    page.sees("#state", "unclaimed").await;

    relay.kill_and_restart();
    page.until(
        "[$('main'), $('#tenant')].every(place => place.innerText.includes('The relay restarted at'))",
    )
    .await;
    page.click("#tenant .restart button").await;
    page.until("!document.body.innerText.includes('restarted')").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_notice_of_a_restart_is_in_sight_on_a_phone_that_is_scrolled_down() {
    let mut relay = start();
    let mut page = open_console(&relay).await;
    page.resize(320).await;
    page.sees("#health", "live").await;
    relay.kill_and_restart();

    for (place, scrolled) in [("main", "document.scrollingElement"), ("#tenant", "$('#tenant')")] {
        if place == "#tenant" {
            open_tenant(&mut page, "relay.example").await;
        }
        page.until(&format!(
            "({scrolled}.scrollTop = 10000, {scrolled}.scrollTop > 100)"
        ))
        .await;
        let is_in_sight = format!(
            "(notice => (box => notice.contains(document.elementFromPoint(box.x + 9, box.y + 9)))\
             (notice.getBoundingClientRect()))($('{place} .restart'))"
        );
        page.until(&is_in_sight).await;
    }
}

/// Runs in the page. It hides the relay's time of start, so that a restart looks like a broken network, which also
/// ends the connections.
const HIDE_RESTARTS: &str = "(send => window.fetch = async (url, init) => {
    const response = await send(url, init);
    if (!url.pathname.endsWith('/nodes')) return response;
    const answer = await response.json();
    delete answer.nodes[0].started_ms;
    return Response.json(answer);
})(fetch) && true";

/// Waits until `condition` holds in the page, and returns how many connections `place` lists at that very moment.
async fn connections_when(page: &mut Browser, place: &str, condition: &str) -> u64 {
    let script = format!("({condition}) && [all('{place} .close').length]");
    page.until(&script).await[0].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn connections_under_a_resting_pointer_keep_their_mark_until_new_rows_come() {
    for place in ["#connections", "#tenant"] {
        let mut relay = start();
        let invite = workspace(&relay, &["new", "team"]);
        let _founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
        let mut page = open_console(&relay).await;
        page.until(HIDE_RESTARTS).await;
        if place == "#tenant" {
            open_tenant(&mut page, "team").await;
        }
        page.until(&format!("$('{place} .close')")).await;

        // The mark moves the rows, so the pointer follows it.
        relay.kill();
        page.until(&format!("$('{place}.stale')")).await;
        page.point_at(&format!("{place} .close")).await;
        relay.restart();
        let is_current = format!("!$('{place}.stale')");
        assert_eq!(connections_when(&mut page, place, &is_current).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_restart_that_fails_no_poll_replaces_the_connections_at_once() {
    let mut relay = start();
    let invite = workspace(&relay, &["new", "team"]);
    let _founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
    let mut page = open_console(&relay).await;
    page.until("$('#connections .close')").await;

    // With its timers stopped, the page makes only the polls that are due already. It holds one of each kind.
    hold(&mut page, "GET").await;
    page.until("held >= 4 && (window.setTimeout = () => {}, true)")
        .await;
    relay.kill_and_restart();
    page.point_at("#connections .close").await;
    release(&mut page).await;
    page.sees("#connections td", "No connections").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_error_of_an_export_stays_until_the_next_export() {
    let mut relay = start();
    let mut page = open_console(&relay).await;
    page.sees("#count", "1").await;

    relay.kill();
    page.click("#export").await;
    page.until("$('#tenants .error').textContent && !$('#export').disabled")
        .await;
    relay.restart();
    workspace(&relay, &["new", "team"]);
    page.sees("#count", "2").await;
    let error = page.until("all('#tenants .error')").await[0].to_string();
    assert!(error.contains("The export failed at"), "{error}");

    export_usage(&mut page).await;
    page.sees("#tenants .error", "").await;
}
