//! A command that Drover prints works when it is pasted into a shell, whatever names and paths it holds.

use crate::tenants::{Site, Team};
use std::process::Command;

const TENANT: &str = "Acme; echo $HOME's Ltd";

/// Runs `line` in a shell with the relay's settings, checks its exit code, and returns all that it has printed.
#[track_caller]
fn shell(site: &Site, line: &str, code: i32) -> String {
    let drover = site.relay.prepare(&[]);
    let settings = drover.get_envs().filter_map(|(name, value)| Some((name, value?)));
    let script = format!("drover() {{ \"$PROGRAM\" \"$@\"; }}\n{line}");
    let done = Command::new("/bin/sh")
        .args(["-c", &script])
        .current_dir(site.relay.data.path())
        .env_clear()
        .envs(settings)
        .env("PROGRAM", drover.get_program())
        .env("TENANT", TENANT)
        .output()
        .unwrap();

    let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    assert_eq!(done.status.code(), Some(code), "{line}: {said}");
    said
}

/// The rest of the line after `lead`.
#[track_caller]
fn advice<'a>(said: &'a str, lead: &str) -> &'a str {
    let (_, rest) = said.split_once(lead).unwrap_or_else(|| panic!("{said}"));
    rest.lines().next().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_import_that_a_refused_export_suggests_restores_the_tenant() {
    let lost = Site::embedded();
    let team = Team::found(&lost, TENANT).await;
    let folder = lost.path("my (old) backups");
    std::fs::create_dir(&folder).unwrap();

    for destination in [format!("--chain '{folder}'"), format!("'{folder}.tar'")] {
        let export = format!(r#"drover export --workspace "$TENANT" {destination}"#);
        shell(&lost, &export, 0);

        let new = Site::embedded();
        Team::found(&new, TENANT).await;
        let refusal = shell(&new, &export, 64);
        shell(&new, advice(&refusal, "was lost, run: "), 0);
        team.say(&new, "restored").await;
    }
}

#[test]
fn the_setting_that_a_snapshot_suggests_names_that_snapshot() {
    let site = Site::embedded();
    let snapshot = "'copy; 100%25'";
    let taken = shell(&site, &format!("drover snapshot {snapshot}"), 0);
    let as_data_folder = format!("unset WEALD_RELAY_DATABASE_URL; export DROVER_DATA_DIR={snapshot}");
    let refusal = shell(&site, &format!("{as_data_folder}; drover migrate"), 78);

    for said in [taken, refusal] {
        let setting = advice(&said, "on it with ");
        shell(&site, &format!("export {setting}; drover verify"), 0);
    }
}
