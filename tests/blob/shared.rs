//! Two nodes on one directory or bucket. They share nothing in memory.

use crate::double::{Double, Provider};
use crate::providers::{name, store};
use crate::support::put;
use drover_backends::objects::{BlobStore, Upload};
use drover_storage::RealmId;
use drover_storage::blob::{Access, Job, ObjectName, Output, UploadId, UrlSigner};

fn two_on(folder: &tempfile::TempDir) -> [BlobStore; 2] {
    [(); 2].map(|()| BlobStore::directory(folder.path(), UrlSigner::new([1; 32])).unwrap())
}

fn begin<'a>(store: &'a BlobStore, name: &ObjectName) -> Upload<'a> {
    store.as_directory().unwrap().upload(name, 0, 4).unwrap().unwrap()
}

#[test]
fn a_part_that_another_node_still_receives_is_kept_and_cannot_change_the_object() {
    let (folder, id) = (tempfile::tempdir().unwrap(), UploadId([1; 16]));
    let [owner, other] = two_on(&folder);
    let mut stale = begin(&other, &id.part(1));
    assert_eq!(
        owner.run(Job::DeleteIdleParts(vec![id])),
        Output::Deleted(vec![false])
    );

    let mut repeated = begin(&owner, &id.part(1));
    repeated.write(b"data", false).unwrap();
    repeated.finish().unwrap();
    owner.assemble(id, &[(1, 4)], &name(1)).unwrap();
    stale.write(b"late", false).unwrap();
    assert_eq!(
        std::fs::read(folder.path().join(name(1).as_str())).unwrap(),
        b"data"
    );

    drop(stale);
    assert_eq!(
        owner.run(Job::DeleteIdleParts(vec![id])),
        Output::Deleted(vec![true])
    );
}

#[test]
fn no_directory_keeps_the_name_of_a_workspace_without_objects() {
    let folder = tempfile::tempdir().unwrap();
    let [owner, other] = two_on(&folder);
    let realms = ["ws:deleted", "ws:earlier", "ws:stays"].map(|name| RealmId(name.into()));
    let names = realms
        .each_ref()
        .map(|realm| ObjectName::new(realm, &[1; 32], &[2; 32]).unwrap());
    let upload = |name| {
        let mut upload = begin(&owner, name);
        upload.write(b"data", false).unwrap();
        upload.finish().unwrap();
    };
    let are_named = || {
        realms
            .each_ref()
            .map(|realm| folder.path().join(&*realm.0).exists())
    };

    names.iter().for_each(upload);
    assert_eq!(owner.delete(&names[..2]).unwrap(), [true, true]);
    for realm in [&realms[0], &realms[0], &realms[2]] {
        owner
            .as_directory()
            .unwrap()
            .remove_directories_of(realm)
            .unwrap();
    }
    assert_eq!(are_named(), [false, true, true]);

    assert_eq!(other.run(Job::ExpireStaged), Output::Done);
    assert_eq!(are_named(), [false, false, true]);
    upload(&names[1]);
    assert_eq!(owner.lengths(&names).unwrap(), [None, Some(4), Some(4)]);
}

#[test]
fn an_object_that_another_node_receives_is_not_idle_and_ends_with_its_workspace() {
    let folder = tempfile::tempdir().unwrap();
    let [owner, other] = two_on(&folder);
    let realms = ["ws:deleted", "ws:stays"].map(|name| RealmId(name.into()));
    let names = realms
        .each_ref()
        .map(|realm| ObjectName::new(realm, &[1; 32], &[2; 32]).unwrap());
    let are_idle = || owner.run(Job::DeletePartials(names.to_vec()));

    let mut deleted = begin(&other, &names[0]);
    assert_eq!(are_idle(), Output::Deleted(vec![false, true]));
    let mut stays = begin(&other, &names[1]);

    let directory = owner.as_directory().unwrap();
    directory.delete_unfinished_of(&realms[0]).unwrap();
    deleted.write(b"data", false).unwrap();
    stays.write(b"data", false).unwrap();
    assert_eq!([deleted.finish().is_ok(), stays.finish().is_ok()], [false, true]);
    assert_eq!(owner.lengths(&names).unwrap(), [None, Some(4)]);
    assert_eq!(are_idle(), Output::Deleted(vec![true, true]));
}

#[test]
fn only_the_upload_that_has_created_an_object_withdraws_it() {
    let folder = tempfile::tempdir().unwrap();
    let [owner, other] = two_on(&folder);
    let [first, second] = [&owner, &other].map(|store| {
        let mut upload = begin(store, &name(1));
        upload.write(b"data", false).unwrap();
        upload.finish().unwrap()
    });

    other.as_directory().unwrap().withdraw(&name(1), second).unwrap();
    assert_eq!(owner.lengths(&[name(1)]).unwrap(), [Some(4)]);
    owner.as_directory().unwrap().withdraw(&name(1), first).unwrap();
    let workspace = name(1).split().unwrap().0.to_owned();
    assert!(!folder.path().join(workspace).exists());
}

#[test]
fn a_node_moves_only_the_uploads_of_its_own_workspaces() {
    let double = Double::start(Provider::Aws);
    let store = store(&double).shared(|object| *object == name(1));
    for object in [1, 2].map(name) {
        assert_eq!(put(&store.url(&object, Access::Put(4), 0).unwrap(), b"data"), 200);
    }
    assert_eq!(store.run(Job::ExpireStaged), Output::Done);
    let is_moved = |n| {
        double
            .state()
            .objects
            .contains_key(&format!("a/{}", name(n).as_str()))
    };
    assert_eq!([1, 2].map(is_moved), [true, false]);
}

#[test]
fn uploads_under_way_count_against_the_free_space() {
    let folder = tempfile::tempdir().unwrap();
    let [store, _] = two_on(&folder);
    let free_bytes = drover_common::folder::Space::of(folder.path())
        .unwrap()
        .free_bytes;
    let bytes = free_bytes.saturating_sub(512 << 20) / 3 * 2;
    let begin = |n| store.as_directory().unwrap().upload(&name(n), 0, bytes);
    let first = begin(1).unwrap();
    assert_eq!(begin(2).err().unwrap().kind(), std::io::ErrorKind::StorageFull);
    drop(first);
    begin(2).unwrap();
}
