//! Two nodes on one directory or bucket. They share nothing in memory.

use crate::double::{Double, Provider};
use crate::providers::{name, store};
use crate::support::put;
use drover_backends::objects::{BlobStore, Upload};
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
    let free_bytes = drover_storage::folder::Space::of(folder.path())
        .unwrap()
        .free_bytes;
    let bytes = free_bytes.saturating_sub(512 << 20) / 3 * 2;
    let begin = |n| store.as_directory().unwrap().upload(&name(n), 0, bytes);
    let first = begin(1).unwrap();
    assert_eq!(begin(2).err().unwrap().kind(), std::io::ErrorKind::StorageFull);
    drop(first);
    begin(2).unwrap();
}
