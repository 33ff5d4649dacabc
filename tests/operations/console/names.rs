//! Creating a tenant whose name exists already, or looks as if it did.

use super::steps::{hold, release};
use super::{open_console, start, workspace};
use crate::browser::Browser;

async fn create(page: &mut Browser, name: &str) {
    page.click("#new").await;
    page.fill("#new-name", name).await;
    page.click("#create button").await;
}

async fn close(page: &mut Browser) {
    page.click("#creation [method=dialog] button").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_name_in_another_unicode_form_is_created_only_after_a_warning() {
    let relay = start();
    let mut page = open_console(&relay).await;
    let count = || workspace(&relay, &["list", "--limit", "1"])["total"].take();

    for (existing, name) in [
        ("Rene\u{301}e", "Renée"),
        ("Zoë", "Zoe\u{308}"),
        ("a\u{a0}b", "a b"),
    ] {
        workspace(&relay, &["new", existing]);
        let before = count();
        create(&mut page, name).await;
        page.until("$('#creation').innerText.includes('only in its Unicode form')")
            .await;
        page.sees("#lookalike bdi", existing).await;
        assert_eq!(count(), before);

        page.click("#lookalike button").await;
        page.until("$('#invite').checkVisibility()").await;
        assert_eq!(workspace(&relay, &["show", name])["name"], name);
        close(&mut page).await;
    }

    // The search finds a tenant for each of these, but they look different.
    for name in ["Renee", "zoë"] {
        create(&mut page, name).await;
        page.until("$('#invite').checkVisibility()").await;
        close(&mut page).await;
    }
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_refusal_that_arrives_after_the_dialog_was_closed_is_shown() {
    let relay = start();
    let mut page = open_console(&relay).await;

    hold(&mut page, "POST").await;
    create(&mut page, "relay.example").await;
    close(&mut page).await;
    release(&mut page).await;
    page.until("$('#creation').open && $('#creation .error').textContent.includes('that name exists')")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_tenant_is_created_although_the_search_for_its_like_is_refused() {
    let relay = start();
    let mut page = open_console(&relay).await;

    // The relay refuses a parameter that it does not know, as an earlier release does with `like`.
    page.until(
        "(usual => window.fetch = (url, init) => usual(`${url}`.replace('?like=', '?unknown='), init))(fetch), true",
    )
    .await;
    create(&mut page, "new.example").await;
    page.until("$('#invite').checkVisibility()").await;
}
