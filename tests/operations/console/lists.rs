//! The tables of tenants and of connections show what an operator looks for, and stay current.

use super::steps::{delete, open_tenant, order_by};
use super::{Founder, READ_TOKEN, holds_at_any_width, open_console, start, workspace};
use drover_client::keys::publish_key_packages;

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

    order_by(&mut page, "fullness").await;
    page.sees("#order :checked", "Nearest to a storage limit").await;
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
async fn a_tenant_that_is_full_of_control_records_stays_first_after_a_restart() {
    let mut relay = start();
    // Showing a tenant measures it, so this one must be on no page but that of the fullest.
    for number in 10..22 {
        workspace(&relay, &["new", &format!("team-{number}")]);
    }
    let invite = workspace(&relay, &["new", "wordy"]);
    workspace(&relay, &["set", "wordy", "--log-bytes", "1MB"]);
    let mut founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
    for byte in 0..9 {
        let published = publish_key_packages(&mut founder.connection, &[vec![byte; 100_000]]).await;
        published.unwrap();
    }
    drop(founder);
    relay.restart_cleanly();

    let scraped = relay.private_as(READ_TOKEN, "/metrics/workspaces?limit=1");
    let series = r#"drover_workspace_used{workspace="wordy",limit="control_bytes"} 90"#;
    assert!(scraped.contains(series), "{scraped}");

    let mut page = open_console(&relay).await;
    order_by(&mut page, "fullness").await;
    page.until("all('#tenants .name')[0] === 'wordy' && all('#tenants td.rate')[0] === '90%'")
        .await;
    open_tenant(&mut page, "wordy").await;
    page.until("all('#usage div').some(fact => /^Control records88\\d KiB$/.test(fact))")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn an_order_by_a_figure_leaves_room_for_the_names() {
    let relay = start();
    let invite = workspace(&relay, &["new", "team"]);
    let mut founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
    founder.send().await;
    let mut page = open_console(&relay).await;

    order_by(&mut page, "size").await;
    page.sees("#tenants th", "Size").await;
    // These pixels hold about 24 characters.
    holds_at_any_width(
        &mut page,
        "(innerWidth < 600 || $('#tenants .name').clientWidth >= 200)",
    )
    .await;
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
