//! What an export refuses to write over: the backups of the relay that it is a copy of, and files that are not its own.

use crate::tenants::*;
use std::fs;

/// A second relay, restored from these backups.
fn restored(from: &[&str]) -> Site {
    let mut copy = Site::embedded();
    copy.relay.kill();
    copy.relay.command(&[&["import", "--replace"], from].concat());
    copy.relay.restart();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_refused_once_the_original_has_backed_up_again() {
    let (original, place) = (Site::embedded(), tempfile::tempdir().unwrap());
    let (place, file) = (place.path().to_str().unwrap(), original.path("relay.tar"));
    let exports = [&["export", "--chain", place][..], &["export", &file]];
    exports
        .iter()
        .for_each(|export| drop(original.relay.command(export)));
    let copy = restored(&["--chain", place]);

    for export in exports {
        original.relay.command(export);
        copy.refuses(export, 64, &["in use by another relay", "--take-over"]);
    }
    copy.refuses(
        &["export", "--since", &file, "next.tar"],
        64,
        &["in use by another relay"],
    );
    assert!(original.relay.command(exports[0]).contains("000001/0002.tar"));

    // The operator's decision is final.
    copy.relay.command(&[exports[0], &["--take-over"]].concat());
    original.refuses(exports[0], 64, &["in use by another relay"]);
    assert!(copy.relay.command(exports[0]).contains("000002/0001.tar"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_original_takes_its_backups_back_from_a_copy_whose_timer_came_first() {
    let (mut original, folder) = (Site::embedded(), tempfile::tempdir().unwrap());
    let place = folder.path().to_str().unwrap();
    let timer = ["export", "--chain", place, "--keep", "1"];
    let team = Team::found(&original, "a").await;
    original.relay.command(&timer);

    let copy = restored(&["--chain", place]);
    team.say(&copy, "rehearsal").await;
    let done = copy.relay.prepare(&timer).output().unwrap();
    assert!(
        String::from_utf8_lossy(&done.stderr).contains("restored copy"),
        "{done:?}"
    );
    assert!(folder.path().join("000001/0000.tar").exists() && folder.path().join("000002/0000.tar").exists());

    // A stopped relay may be the old machine of a move.
    original.stop();
    original.refuses(&timer, 64, &["in use by another relay"]);
    original.relay.restart();
    team.say(&original, "production").await;
    assert!(original.relay.command(&timer).contains("000003/0000.tar"));
    copy.refuses(&timer, 64, &["in use by another relay"]);
    assert_eq!(
        team.log(&restored(&["--chain", place])).await,
        team.log(&original).await
    );
}

#[test]
fn a_plain_export_replaces_only_its_own_archive() {
    let (site, other) = (Site::embedded(), Site::embedded());
    let [own, foreign, notes] = ["own.tar.gz", "foreign.tar", "notes"].map(|name| site.path(name));
    fs::write(&own, "").unwrap();
    site.relay.command(&["export", &own]);
    site.relay.command(&["export", &own]);
    site.refuses(
        &["export", "--workspace", "old.example", &own],
        64,
        &["holds a whole relay", "Choose another name"],
    );

    other.relay.command(&["export", &foreign]);
    fs::write(&notes, "not an archive").unwrap();
    for (file, reason) in [(&foreign, "another store"), (&notes, "no readable archive")] {
        let before = fs::read(file).unwrap();
        site.refuses(&["export", file], 64, &[reason, "--take-over"]);
        assert!(fs::read(file).unwrap() == before);
        site.relay.command(&["export", file, "--take-over"]);
    }
}

#[test]
fn a_copy_that_has_exported_elsewhere_is_still_a_copy() {
    let (original, folder) = (Site::embedded(), tempfile::tempdir().unwrap());
    let place = folder.path().to_str().unwrap();
    let timer = ["export", "--chain", place, "--keep", "1"];
    original.relay.command(&timer);

    let copy = restored(&["--chain", place]);
    copy.relay.command(&["export", "mine.tar"]);
    let said = copy.relay.command(&timer);
    assert!(said.contains("000002/0000.tar"), "{said}");
    assert!(folder.path().join("000001/0000.tar").exists());
}

#[test]
fn a_plain_export_breaks_no_chain_and_warns_before_it_drops_media() {
    let site = Site::embedded();
    fs::create_dir(site.path("backups")).unwrap();
    site.relay.command(&["export", "--chain", "backups"]);
    site.refuses(
        &["export", "backups/000001/0000.tar"],
        64,
        &["belongs to a chain"],
    );

    site.relay.command(&["export", "all.tar"]);
    for drops_media in [true, false] {
        let export = ["export", "--database-only", "all.tar"];
        let done = site.relay.prepare(&export).output().unwrap();
        let warns = String::from_utf8_lossy(&done.stderr).contains("may hold media objects");
        assert!(done.status.success() && warns == drops_media, "{done:?}");
    }
}
