//! Steps that several of the console's tests take.

use super::{TOKEN, workspace};
use crate::browser::Browser;
use crate::operator::{ask, eventually};
use drover_test_support::relay::Relay;

pub(super) async fn open_tenant(page: &mut Browser, name: &str) {
    page.click(&format!("#tenants .name[value='{name}']")).await;
    page.until("$('#usage dd')").await;
}

pub(super) async fn close_tenant(page: &mut Browser) {
    page.click("#tenant [method=dialog] button").await;
}

/// Chooses the order of the list of tenants.
pub(super) async fn order_by(page: &mut Browser, order: &str) {
    page.fill("#order", order).await;
    page.until("$('#order').dispatchEvent(new Event('change'))").await;
}

/// Deletes a tenant outside the console, and waits until its name is free.
pub(super) async fn delete(relay: &Relay, name: &str) {
    workspace(relay, &["delete", name, "--yes"]);
    eventually(async || ask(relay, TOKEN, &format!("GET /workspaces/{name}"), "").status == 404).await;
}

/// Delays the page's requests of one method until [`release`], as a slow network would. `held` counts them.
pub(super) async fn hold(page: &mut Browser, method: &str) {
    let script = format!(
        "(send => {{
            const gate = new Promise(open => window.release = open);
            window.held = 0;
            window.fetch = (url, init) => init.method === '{method}' ? (held++, gate.then(() => send(url, init))) : send(url, init);
            return true;
        }})(fetch)"
    );
    page.until(&script).await;
}

pub(super) async fn release(page: &mut Browser) {
    page.until("(release(), true)").await;
}
