//! `export --since`, `export --chain`, and importing a chain.

use crate::tenants::*;
use drover_client::trueseal::Keypair;
use std::fs;

const METRIC: &str = "drover_last_backup_timestamp_seconds";

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_restores_each_of_its_points_and_only_in_order() {
    let mut site = Site::start();
    let (team, removed) = (Team::found(&site, "a").await, Team::found(&site, "removed").await);
    removed.say(&site, "gone").await;
    let mut connection = team.connect(&site).await.unwrap();
    for n in 0..100 {
        team.send(&mut connection, &n.to_string(), 10_000).await;
    }
    let (device, deleted) = (Keypair::generate(), put_object(&site, "a", 1));
    let [full, first, second, other] =
        ["0.tar", "1.tar.gz", "2.tar", "other.tar"].map(|name| site.path(name));
    site.relay.command(&["export", &full]);
    let mut logs = vec![team.log(&site).await];

    team.send(&mut connection, "one per cent", 10_000).await;
    site.push(&device, "blob").await;
    site.relay.command(&["export", "--since", &full, &other]);
    let bytes = |path| fs::metadata(path).unwrap().len();
    assert!(bytes(&other) * 100 <= bytes(&full) * 3, "{}", bytes(&other));
    team.shake(&site, "commit").await;
    site.relay.command(&["export", "--since", &full, &first]);
    logs.push(team.log(&site).await);

    site.stop();
    site.relay.command(&["workspace", "remove", "removed", "--yes"]);
    fs::remove_file(site.path(&deleted)).unwrap();
    let added = put_object(&site, "a", 2);
    site.relay.command(&["export", "--since", &first, &second]);
    logs.push(logs[1].clone());
    site.refuses(
        &["export", "--since", &second, &second],
        64,
        &["must not replace"],
    );
    site.refuses(
        &["export", "--workspace", "a", "--since", &full, &other],
        64,
        &["whole relay"],
    );

    let mut new = Site::embedded();
    new.relay.kill();
    for (chain, reason) in [
        (&[&first][..], "it is an increment"),
        (&[&first, &full], "it is an increment"),
        (&[&full, &second], "does not follow"),
        (&[&full, &second, &first], "does not follow"),
        (&[&full, &first, &first], "does not follow"),
        (&[&full, &other, &second], "does not follow"),
        (&[&full, &full], "must come first"),
    ] {
        let arguments = ["import", "--replace"]
            .into_iter()
            .chain(chain.iter().map(|path| path.as_str()));
        new.refuses(&Vec::from_iter(arguments), 65, &[reason]);
    }
    for point in [2, 1, 0] {
        let chain = [&*full, &first, &second];
        new.relay
            .command(&[&["import", "--replace"], &chain[..=point]].concat());
        new.relay.restart();
        assert_eq!(team.log(&new).await, logs[point]);
        assert_eq!(removed.connect(&new).await.is_ok(), point < 2);
        if point == 2 {
            assert!(has_file(&new, &added) && !has_file(&new, &deleted));
            assert_eq!(new.blobs(&device, 1).await[0].1, "blob");
        }
        new.relay.kill();
    }
    new.relay.restart();
    new.relay
        .command(&["import", "--replace-workspace", "a", &full, &first, &second]);
    assert_eq!(team.log(&new).await, logs[2]);
}

/// Earlier releases wrote no `id` and no `state`.
#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_an_earlier_release_can_begin_a_chain() {
    let mut site = Site::embedded();
    let team = Team::found(&site, "a").await;
    team.say(&site, "in the full archive").await;
    let [full, increment] = ["0.tar", "1.tar"].map(|name| site.path(name));
    site.relay.command(&["export", &full]);
    let mut bytes = fs::read(&full).unwrap();
    let start = bytes.windows(6).rposition(|it| it == b",\"id\":").unwrap();
    let end = bytes.iter().rposition(|byte| *byte == b'}').unwrap();
    bytes[start..end].fill(b' ');
    fs::write(&full, bytes).unwrap();
    team.say(&site, "in the increment").await;
    site.relay.command(&["export", "--since", &full, &increment]);
    assert!(!String::from_utf8_lossy(&fs::read(&increment).unwrap()).contains("in the full archive"));
    let log = team.log(&site).await;
    site.relay.kill();
    site.relay.command(&["import", "--replace", &full, &increment]);
    site.relay.restart();
    assert_eq!(team.log(&site).await, log);
}

/// Runs the command of `deploy/drover-backup.service`.
#[tokio::test(flavor = "multi_thread")]
async fn the_timer_keeps_and_prunes_chains_and_the_metric_survives_a_restart() {
    let mut site = Site::embedded();
    let (team, place) = (Team::found(&site, "a").await, site.path("backups"));
    let unit = include_str!("../../deploy/drover-backup.service");
    let line = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/drover "));
    let line = line
        .unwrap()
        .replace("${BACKUP_PLACE}", &place)
        .replace("${BACKUP_INCREMENTS}", "1");
    let line = line.replace("${BACKUP_KEEP}", "2");
    let command = Vec::from_iter(line.split(' '));
    site.refuses(&command, 69, &["cannot list"]);
    site.relay
        .command(&["export", "--workspace", "a", &site.path("a.tar")]);
    assert!(
        site.relay
            .private("/metrics")
            .contains(&format!("\n{METRIC} 0\n"))
    );

    fs::create_dir(&place).unwrap();
    fs::write(site.path("backups/notes"), "").unwrap();
    let has = |site: &Site, names: [&str; 4]| names.map(|name| has_file(site, &format!("backups/{name}")));
    for n in 0..6 {
        team.say(&site, &n.to_string()).await;
        site.relay.command(&command);
    }
    let names = ["000001", "000002/0001.tar", "000003/0001.tar", "notes"];
    assert_eq!(has(&site, names), [false, true, true, true]);
    // A new chain is due, and must not replace those that hold more.
    put_object(&site, "a", 1);
    let other = site.path("other");
    fs::create_dir(&other).unwrap();
    let rolling = ["export", "--chain", &other, "--increments", "0", "--keep", "1"];
    site.relay.command(&rolling);
    for less in [&["--workspace", "a"][..], &["--database-only"]] {
        site.refuses(&[&rolling, less].concat(), 64, &["a folder of its own"]);
    }
    // Nor may a damaged one.
    site.relay
        .command(&["export", "--chain", &other, "--increments", "0"]);
    let mut full = fs::read(site.path("other/000002/0000.tar")).unwrap();
    let object = full.windows(100).position(|bytes| bytes == [1; 100]).unwrap();
    full[object] = 2;
    fs::write(site.path("other/000002/0000.tar"), full).unwrap();
    let continuing = ["export", "--chain", &other, "--keep", "1"];
    site.refuses(&continuing, 65, &["was altered", "No chain was deleted"]);
    // If the last archive is unreadable, an earlier one tells the kind.
    fs::write(site.path("other/000002/0001.tar"), "").unwrap();
    site.refuses(
        &[&rolling[..], &["--workspace", "a"]].concat(),
        64,
        &["a folder of its own"],
    );
    site.relay
        .command(&["import", "--check", &site.path("other/000001/0000.tar")]);

    // A chain that has lost its full archive is not continued, and does not count as kept.
    fs::remove_file(site.path("backups/000003/0000.tar")).unwrap();
    for text in ["full", "increment"] {
        team.say(&site, text).await;
        site.relay.command(&command);
    }
    let names = ["000002/0000.tar", "000003/0002.tar", "000004/0001.tar", "000005"];
    assert_eq!(has(&site, names), [true, false, true, false]);

    let (log, time) = (team.log(&site).await, site.relay.metric(METRIC));
    site.relay.kill();
    site.relay.command(&["import", "--replace", "--chain", &place]);
    site.relay.restart();
    assert!(time > 1_700_000_000 && site.relay.metric(METRIC) == time);
    assert_eq!(team.log(&site).await, log);
}
