//! A tenant's dialog stays with its tenant, also when that is deleted, its name is used again, or an answer comes late.

use super::steps::{close_tenant, delete, hold, open_tenant, release};
use super::{Founder, open_console, start, workspace};
use crate::operator::eventually;
use drover_client::{Connection, Hello};
use drover_test_support::relay::Banner;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_dialog_cannot_touch_a_new_tenant_of_the_same_name() {
    let relay = start();
    workspace(&relay, &["new", "team"]);
    let mut page = open_console(&relay).await;
    open_tenant(&mut page, "team").await;

    // The page cannot learn of the new tenant, so only the relay can protect it.
    hold(&mut page, "GET").await;
    delete(&relay, "team").await;
    workspace(&relay, &["new", "team"]);
    let before = workspace(&relay, &["show", "team"]);
    page.fill("#confirmation", "team").await;
    for button in ["#delete button", "#states [value=read_only]", "#replace-invite"] {
        page.click(button).await;
        page.until("$('#tenant .error').textContent.includes('has another id')")
            .await;
    }
    assert_eq!(workspace(&relay, &["show", "team"]), before);

    release(&mut page).await;
    page.sees("#state", "deleted").await;
    page.until("!$('#name-reused').hidden && !$('#tenant [data-changes]:enabled')")
        .await;

    close_tenant(&mut page).await;
    page.click(&format!("#tenants [data-id={}]", before["id"])).await;
    page.sees("#state", "unclaimed").await;
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_late_answer_stays_out_of_another_tenants_dialog() {
    let relay = start();
    for name in ["saved", "refused", "other"] {
        workspace(&relay, &["new", name]);
    }
    let mut page = open_console(&relay).await;
    page.sees("#health", "live").await;
    hold(&mut page, "PATCH").await;
    for name in ["saved", "refused"] {
        open_tenant(&mut page, name).await;
        page.fill("[name=calls]", "3").await;
        page.click("#limits button").await;
        close_tenant(&mut page).await;
    }
    delete(&relay, "refused").await;

    open_tenant(&mut page, "other").await;
    page.fill("[name=calls]", "7").await;
    release(&mut page).await;
    eventually(async || workspace(&relay, &["show", "saved"])["limits"]["calls"] == 3).await;

    // This change reaches the dialog after both answers.
    workspace(&relay, &["set", "other", "--state", "suspended"]);
    page.sees("#state", "suspended").await;
    let texts = "[$('#saved').textContent, $('#tenant .error').textContent, $('[name=calls]').value]";
    assert_eq!(page.until(texts).await, json!(["", "", "7"]));
    page.sees("#tenants .error", "refused: no such workspace").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_tenant_that_is_deleted_elsewhere_shows_its_final_usage() {
    let relay = start();
    let invite = workspace(&relay, &["new", "team"]);
    let mut founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
    let mut page = open_console(&relay).await;
    open_tenant(&mut page, "team").await;
    page.until("all('#usage dd')[3] !== '0' && $('#tenant .close')")
        .await;

    // The page never sees this envelope in the living tenant's totals.
    hold(&mut page, "GET").await;
    founder.send().await;
    delete(&relay, "team").await;
    release(&mut page).await;

    page.sees("#state", "deleted").await;
    let usage = page.until("all('#usage dd')").await;
    let [connections, envelopes] = [&usage[3], &usage[5]];
    assert!(connections == "0" && envelopes == "1", "{usage}");
    page.sees("#tenant td", "No connections").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_failure_at_a_deleted_tenant_names_no_placeholder() {
    let relay = start();
    let invite = workspace(&relay, &["new", "team"]);
    let [link, code] = ["link", "code"].map(|field| invite[field].as_str().unwrap().to_owned());
    let (team, device) = relay.found_with(&Banner { link, code }, &[]).await;
    delete(&relay, "team").await;
    let login = Connection::connect(&relay.endpoint(), &device, &Hello::groups([team.root()])).await;
    assert!(login.is_err());

    let mut page = open_console(&relay).await;
    let tenants = page
        .until("$('#failures .cause') && all('#failures td:first-child')")
        .await;
    assert_eq!(tenants, json!(["deleted tenant"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn an_unclaimed_tenant_gets_a_new_invite() {
    let relay = start();
    workspace(&relay, &["new", "team"]);
    let mut page = open_console(&relay).await;
    open_tenant(&mut page, "team").await;

    // A double click makes one invite.
    hold(&mut page, "POST").await;
    page.click("#replace-invite").await;
    page.click("#replace-invite").await;
    assert_eq!(page.until("held").await, 1);
    release(&mut page).await;

    let invite = page.until("$('#new-invite dd') && all('#new-invite dd')").await;
    Founder::new(&relay, &invite[0], &invite[1]).await;
    page.sees("#state", "active").await;
    page.until("!$('#replace-invite').checkVisibility()").await;
    close_tenant(&mut page).await;
    page.until("!$('#new-invite dd')").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn invites_that_arrive_after_their_dialogs_were_closed_are_shown() {
    let relay = start();
    for name in ["one", "two"] {
        workspace(&relay, &["new", name]);
    }
    let mut page = open_console(&relay).await;

    // Asking again in a reopened dialog must not end the invite that is on its way.
    hold(&mut page, "POST").await;
    for name in ["one", "two", "one"] {
        open_tenant(&mut page, name).await;
        page.click("#replace-invite").await;
        close_tenant(&mut page).await;
    }
    open_tenant(&mut page, "relay.example").await;
    release(&mut page).await;

    for name in ["one", "two"] {
        let script = format!(
            "[...document.querySelectorAll('dialog[open] .invite')]\
             .find(block => block.innerText.includes('invite of {name} '))?.innerText.split('\\n').filter(Boolean)"
        );
        let lines = page.until(&script).await;
        Founder::new(&relay, &lines[2], &lines[4]).await;
        assert_eq!(workspace(&relay, &["show", name])["founded"], true);
    }
    assert_eq!(page.until("held").await, 2);
    page.until("document.activeElement === $('#late')").await;

    page.click("#late button").await;
    page.until("$('#tenant').open && !$('.invite dd')").await;
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}
