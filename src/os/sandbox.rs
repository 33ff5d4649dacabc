//! Recognises a path that systemd's sandbox hides from this process. The system reports such a path as missing or
//! forbidden, so without a hint the operator would search in vain for a wrong owner or file mode.

use std::path::{Path, PathBuf};

/// The most symbolic links that are followed. It ends a loop of links.
const LINKS_MAX: usize = 16;

/// If systemd's sandbox hides `path`, returns text to append to an error message. The text names the directive of the
/// systemd unit that is responsible.
pub(crate) fn hint(path: &Path) -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let (folder, directive) = hiding_mount(&mounts, &last_visible(path)?)?;
    Some(format!(
        "; {directive} in the systemd unit hides {folder} from Drover: keep files that it reads in /etc/drover, and \
         data in /var/lib/drover"
    ))
}

/// The deepest part of `path` that this process can see, with all symbolic links resolved.
fn last_visible(path: &Path) -> Option<PathBuf> {
    let mut path = std::path::absolute(path).ok()?;
    for _ in 0..LINKS_MAX {
        let visible = path.ancestors().find(|path| path.symlink_metadata().is_ok())?;
        let Ok(target) = visible.read_link() else {
            return visible.canonicalize().ok();
        };
        path = visible.parent()?.join(target);
    }
    None
}

/// If a mount of systemd's sandbox hides `path`, returns the mount point and the directive of the unit that created it.
/// `mounts` has the format of `/proc/self/mountinfo`.
fn hiding_mount<'a>(mounts: &'a str, path: &Path) -> Option<(&'a str, &'static str)> {
    let covering = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let source = fields.next()?;
        let folder = fields.next()?;
        path.starts_with(folder).then_some((source, folder))
    });
    // The deepest mount point applies. Of several mounts on the same folder, `max_by_key` takes the last, which hides
    // the earlier ones.
    let (source, folder) = covering.max_by_key(|(_, folder)| folder.len())?;

    let directive = if source.contains("/systemd-private-") {
        "PrivateTmp"
    } else if !source.contains("/inaccessible/") {
        return None;
    } else if ["/home", "/root", "/run/user"].contains(&folder) {
        "ProtectHome"
    } else {
        "InaccessiblePaths"
    };
    Some((folder, directive))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
        1 0 8:1 / / ro - ext4 /dev/sda1 rw\n\
        2 1 8:2 / /home ro - ext4 /dev/sda2 rw\n\
        3 2 0:23 /systemd/inaccessible/dir /home ro - tmpfs tmpfs rw\n\
        4 1 8:1 /tmp/systemd-private-0f-drover.service-Ab/tmp /tmp rw - ext4 /dev/sda1 rw\n\
        5 4 8:1 /srv/keys /tmp/keys ro - ext4 /dev/sda1 rw\n\
        6 1 0:23 /systemd/inaccessible/dir /mnt ro - tmpfs tmpfs rw\n";

    #[test]
    fn only_the_topmost_mount_of_a_path_hides_it() {
        for (path, expected) in [
            ("/home", Some(("/home", "ProtectHome"))),
            ("/tmp/certs", Some(("/tmp", "PrivateTmp"))),
            ("/mnt", Some(("/mnt", "InaccessiblePaths"))),
            ("/tmp/keys", None),
            ("/homes", None),
        ] {
            assert_eq!(hiding_mount(MOUNTS, path.as_ref()), expected, "{path}");
        }
    }

    #[test]
    fn a_link_is_followed_to_where_its_target_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let here = folder.path().canonicalize().unwrap();
        std::fs::create_dir(here.join("home")).unwrap();
        std::os::unix::fs::symlink("home/ann/tls", here.join("tls")).unwrap();
        std::os::unix::fs::symlink("loop", here.join("loop")).unwrap();

        assert_eq!(last_visible(&here.join("tls/cert.pem")), Some(here.join("home")));
        assert_eq!(last_visible(&here.join("loop")), None);
    }
}
