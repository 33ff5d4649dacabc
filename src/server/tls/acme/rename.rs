//! Keeps each private key with its host name when `WEALD_RELAY_HOSTNAME` changes.
//!
//! The relay's own key and certificate are at the top level of the `acme` folder, where every release looks for them,
//! and the certificate says which host name they belong to. If that is an earlier name, they are copied to that name's
//! folder under `hosts`, and the files of the new name are moved up from its folder. A new name that has never had a
//! key takes over the relay's current key.
//!
//! The steps can be interrupted anywhere, and the next start may have either name. No key is ever deleted.

use super::files::{self, Files, Pair};
use crate::base::logging::Safe;
use anyhow::Context as _;
use drover_common::folder::sync_if_supported;
use std::fs;
use std::path::Path;

/// Moves the key and certificate of `own`, the relay's current host name, to the top level of the `acme` folder.
/// Returns whether they replace the files of another host name.
pub(super) fn follow(files: &Files, own: &str) -> anyhow::Result<bool> {
    let top = files.own();
    let stored = files.host(own);
    let is_top_current = top.is_for(own);

    let earlier = if is_top_current { None } else { top.name() };
    if let Some(earlier) = &earlier {
        copy_out(&top, &files.host(earlier))?;
        tracing::info!(host = %Safe(earlier), "the relay has a new name; its earlier one keeps its key");
    }

    // The pair at the top level of `acme` is not replaced if this host name's folder has no key, or if only the
    // top-level certificate is for this host name. Both can be for it if an earlier release gave the relay the name of
    // a workspace. The folder's pair then wins, because the TLS listener prefers it and so has shown it to clients.
    if !exists(&stored.key)? || (is_top_current && !stored.is_for(own)) {
        return Ok(false);
    }

    // Fail on an unusable key before it replaces the top-level one.
    files::read_key(&stored.key)?;
    // The top-level key is about to be overwritten, so it is saved unless one of these files holds the same key.
    let earlier_key = earlier.as_ref().map(|earlier| files.host(earlier).key);
    let possible_copies = [Some(&*stored.key), earlier_key.as_deref()];
    set_aside(&top.key, possible_copies.into_iter().flatten())?;

    // The certificate is moved first. Until the key follows, the two files at the top level of `acme` do not match, so
    // a start after a crash cannot mistake the old key for this host name's.
    if exists(&stored.cert)? {
        rename(&stored.cert, &top.cert)?;
    } else {
        // An empty file counts as no certificate, so `ensure_usable` will write a self-signed one.
        files::write(&top.cert, "")?;
    }
    rename(&stored.key, &top.key)?;
    Ok(earlier.is_some())
}

/// Copies `top`, the relay's own pair at the top level of the `acme` folder, to `target`, the pair in the folder of the
/// host name that it belongs to.
fn copy_out(top: &Pair, target: &Pair) -> anyhow::Result<()> {
    // A complete pair in the host name's folder is kept. The TLS listener prefers it to the top-level pair, so it is
    // the one that clients were shown.
    if exists(&target.cert)? && exists(&target.key)? {
        return Ok(());
    }
    set_aside(&target.key, [&*top.key])?;
    files::write(&target.key, &read(&top.key)?)?;
    if top.is_issued() {
        files::write(&target.cert, &read(&top.cert)?)?;
    }
    Ok(())
}

/// Saves a key that is about to be overwritten to a `replaced-…` file beside it, unless one of the files in `copies`
/// holds the same key.
fn set_aside<'a>(path: &Path, copies: impl IntoIterator<Item = &'a Path>) -> anyhow::Result<()> {
    if !exists(path)? {
        return Ok(());
    }
    let key = read(path)?;
    if !copies
        .into_iter()
        .any(|copy| read(copy).is_ok_and(|copy| copy == key))
    {
        let kept = path.with_added_extension(format!(
            "replaced-{}",
            &blake3::hash(key.as_bytes()).to_hex()[..8]
        ));
        files::write(&kept, &key)?;
        tracing::warn!(path = %Safe(kept.display()), "a name had two keys; the one that is not in use was set aside");
    }
    Ok(())
}

fn exists(path: &Path) -> anyhow::Result<bool> {
    path.try_exists().with_context(|| path.display().to_string())
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| path.display().to_string())
}

fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut folders = [to, from].into_iter().filter_map(Path::parent);
    let renamed = fs::rename(from, to).and_then(|()| folders.try_for_each(sync_if_supported));
    renamed.with_context(|| from.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: [&str; 2] = ["a.example", "b.example"];

    /// Gives the pair a new key and a certificate that counts as issued. Returns the key.
    fn issue(pair: &Pair, host: &str) -> String {
        pair.ensure_usable(host).unwrap();
        files::write(&pair.cert, &format!("# authority\n{}", read(&pair.cert).unwrap())).unwrap();
        read(&pair.key).unwrap()
    }

    fn start(files: &Files, own: &str) -> String {
        follow(files, own).unwrap();
        files.own().ensure_usable(own).unwrap();
        assert!(
            !files.host(own).cert.exists(),
            "it would be served, and never renewed"
        );
        read(&files.own().key).unwrap()
    }

    #[test]
    fn each_name_keeps_its_key_wherever_a_rename_is_interrupted() {
        for (steps, next) in (0..=4).flat_map(|steps| [0, 1].map(|next| (steps, next))) {
            let folder = tempfile::tempdir().unwrap();
            let files = Files::at(folder.path().into());
            let (top, [a, b]) = (files.own(), HOSTS.map(|host| files.host(host)));
            let keys = [issue(&top, HOSTS[0]), issue(&b, HOSTS[1])];
            let all = [
                (&top.key, &a.key),
                (&top.cert, &a.cert),
                (&b.cert, &top.cert),
                (&b.key, &top.key),
            ];
            for (step, (from, to)) in all.into_iter().enumerate().take(steps) {
                match step {
                    0 | 1 => files::write(to, &read(from).unwrap()).unwrap(),
                    _ => rename(from, to).unwrap(),
                }
            }
            for at in [next, 1 - next, next] {
                assert_eq!(start(&files, HOSTS[at]), keys[at], "{steps} {next}");
                assert_eq!(read(&files.host(HOSTS[1 - at]).key).unwrap(), keys[1 - at]);
            }
        }
    }

    /// An earlier release could leave these, after the relay was given the name of a workspace.
    #[test]
    fn of_two_keys_for_one_name_the_one_that_was_served_stays_in_use() {
        for is_retired in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let files = Files::at(folder.path().into());
            let keys = [files.host(HOSTS[0]), files.own()].map(|pair| issue(&pair, HOSTS[0]));
            if is_retired {
                fs::remove_file(files.host(HOSTS[0]).cert).unwrap();
            }
            for own in [HOSTS[0], HOSTS[1], HOSTS[0]] {
                assert_eq!(start(&files, own), keys[usize::from(is_retired)]);
            }
            let folders = [folder.path().to_owned(), files.hosts_folder().join(HOSTS[0])];
            let mut all = folders.iter().flat_map(|folder| folder.read_dir().unwrap());
            assert!(all.any(|file| {
                read(&file.unwrap().path()).is_ok_and(|it| it == keys[usize::from(!is_retired)])
            }));
        }
    }
}
