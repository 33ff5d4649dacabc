//! A tenant's dialog says truly what a change will do, and what has become of it.

use super::steps::{close_tenant, hold, open_tenant, release};
use super::{open_console, start, workspace};
use crate::browser::Browser;

const IS_PENDING: &str = "$('#tenant').innerText.includes('to confirm the change')";

/// Runs in the page. Its next PATCH reaches the relay, but the answer is lost.
const LOSE_NEXT_ANSWER: &str = "(send => window.fetch = async (url, init) => {
    const response = await send(url, init);
    if (init.method !== 'PATCH') return response;
    window.fetch = send;
    throw new TypeError('the connection has broken');
})(fetch) && true";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_limit_can_be_cleared_after_a_save_without_an_answer() {
    let relay = start();
    workspace(&relay, &["new", "team"]);
    let limit = || workspace(&relay, &["show", "team"])["limits"]["calls"].take();
    let mut page = open_console(&relay).await;
    open_tenant(&mut page, "team").await;

    page.until(LOSE_NEXT_ANSWER).await;
    page.fill("[name=calls]", "3").await;
    page.click("#limits button").await;
    page.until("$('#tenant .error').textContent.startsWith('No answer came')")
        .await;
    assert_eq!(limit(), 3);

    page.fill("[name=calls]", "").await;
    page.click("#limits button").await;
    page.sees("#saved", "Saved").await;
    assert!(limit().is_null());

    page.click("#limits button").await;
    page.sees("#saved", "Nothing to save").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn pending_changes_are_shown_and_keep_their_order() {
    let relay = start();
    workspace(&relay, &["new", "team"]);
    let mut page = open_console(&relay).await;
    open_tenant(&mut page, "team").await;

    hold(&mut page, "PATCH").await;
    page.click("#states [value=read_only]").await;
    page.until(IS_PENDING).await;
    for calls in ["3", "4"] {
        page.fill("[name=calls]", calls).await;
        page.click("#limits button").await;
    }
    assert_eq!(page.until("held").await, 1);

    release(&mut page).await;
    page.until(&format!("!{IS_PENDING}")).await;
    page.sees("#saved", "Saved").await;
    let team = workspace(&relay, &["show", "team"]);
    assert!(
        team["state"] == "read_only" && team["limits"]["calls"] == 4,
        "{team}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn pending_changes_stay_with_their_tenant_when_its_dialog_is_closed() {
    let relay = start();
    for name in ["team", "other"] {
        workspace(&relay, &["new", name]);
    }
    let mut page = open_console(&relay).await;
    let save = async |page: &mut Browser, calls| {
        page.fill("[name=calls]", calls).await;
        page.click("#limits button").await;
    };

    // The second change waits in the page for the first.
    hold(&mut page, "PATCH").await;
    open_tenant(&mut page, "team").await;
    save(&mut page, "3").await;
    save(&mut page, "4").await;
    close_tenant(&mut page).await;

    open_tenant(&mut page, "other").await;
    page.until(&format!("!{IS_PENDING}")).await;
    save(&mut page, "9").await;
    page.until("held === 2").await;
    close_tenant(&mut page).await;

    open_tenant(&mut page, "team").await;
    page.until(IS_PENDING).await;
    save(&mut page, "5").await;
    assert_eq!(page.until("held").await, 2);
    release(&mut page).await;
    page.sees("#saved", "Saved").await;
    page.until("held === 4").await;
    page.until(&format!("!{IS_PENDING}")).await;
    assert_eq!(workspace(&relay, &["show", "team"])["limits"]["calls"], 5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_deletion_is_confirmed_with_the_name_as_it_is_shown() {
    let relay = start();
    let mut page = open_console(&relay).await;

    for (name, typed) in [("two  spaces", "two  spaces"), ("Rene\u{301}e\u{a0}B", "Renée B")] {
        workspace(&relay, &["new", name]);
        open_tenant(&mut page, name).await;
        assert_eq!(page.until("$('#name').innerText").await, name);
        let listed = format!("$(\"#tenants .name[value='{name}']\").innerText");
        assert_eq!(page.until(&listed).await, name);

        page.fill("#confirmation", typed).await;
        page.click("#delete button").await;
        page.sees("#state", "deleted").await;
        close_tenant(&mut page).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn only_the_first_tenant_is_said_to_return_also_under_a_new_hostname() {
    const NOTICE: &str =
        "$('#tenant').innerText.includes('the next start creates an empty tenant named new.example')";
    let mut relay = start();
    workspace(&relay, &["new", "team"]);
    relay.set("WEALD_RELAY_HOSTNAME", "new.example");
    relay.kill_and_restart();
    let mut page = open_console(&relay).await;

    open_tenant(&mut page, "team").await;
    page.until(&format!("!{NOTICE}")).await;
    close_tenant(&mut page).await;

    open_tenant(&mut page, "relay.example").await;
    page.until(NOTICE).await;
    page.fill("#confirmation", "relay.example").await;
    page.click("#delete button").await;
    page.sees("#state", "deleted").await;
    relay.kill_and_restart();
    page.until("all('#tenants .name').join() === 'new.example,team'")
        .await;
}
