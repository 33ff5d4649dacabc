//! The tables of tenants and of connections show what an operator looks for, and stay current.

use super::steps::{delete, open_tenant};
use super::{Founder, holds_at_any_width, open_console, start, workspace};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_tenant_nearest_to_a_limit_comes_first_with_its_percentage() {
    let relay = start();
    for (name, limit_in_logs) in [("half", 2), ("the-one-that-is-full.example", 1)] {
        let invite = workspace(&relay, &["new", name]);
        let mut founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
        founder.send().await;
        let log_bytes = workspace(&relay, &["show", name])["usage"]["log_bytes"].take();
        let limit = (limit_in_logs * log_bytes.as_u64().unwrap()).to_string();
        workspace(&relay, &["set", name, "--log-bytes", &limit]);
    }
    let mut page = open_console(&relay).await;

    page.fill("#order", "fullness").await;
    page.until("$('#order').dispatchEvent(new Event('change'))").await;
    page.until("all('#tenants .name').join() === 'the-one-that-is-full.example,half,relay.example'")
        .await;
    page.until("all('#tenants td.rate').join() === '100%,50%,0%'")
        .await;

    let figures_fit = "[...document.querySelectorAll('#tenants td.rate')].every(cell => cell.checkVisibility() \
        && cell.getBoundingClientRect().right <= $('#tenants').getBoundingClientRect().right)";
    holds_at_any_width(&mut page, figures_fit).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_last_page_that_has_lost_its_tenants_gives_way_to_the_one_before() {
    let relay = start();
    // With the relay's own workspace, these fill a page and leave one for the next.
    for number in 10..22 {
        workspace(&relay, &["new", &format!("team-{number}")]);
    }
    let mut page = open_console(&relay).await;
    page.sees("#page", "Page 1 of 2").await;
    page.click("#next").await;
    page.sees("#tenants .name", "team-21").await;

    delete(&relay, "team-21").await;
    page.sees("#page", "Page 1 of 1").await;
    page.sees("#tenants .name", "team-20").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_table_of_connections_goes_on_under_a_resting_pointer() {
    let relay = start();
    let mut page = open_console(&relay).await;

    for (name, place) in [("outside", "#connections"), ("inside", "#tenant")] {
        let invite = workspace(&relay, &["new", name]);
        let founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
        if place == "#tenant" {
            open_tenant(&mut page, name).await;
        }
        page.point_at(&format!("{place} .close")).await;

        drop(founder);
        page.sees(&format!("{place} td"), "No connections").await;
    }
}
