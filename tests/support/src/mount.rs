//! A small disk, for tests that need the right to mount.

use std::process::Command;
use tempfile::TempDir;

/// A file system that is mounted for one test.
pub struct Mounted {
    pub place: TempDir,
}

impl Mounted {
    pub fn tmpfs(size: &str) -> Self {
        let place = tempfile::tempdir().unwrap();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(place.path())
            .output()
            .unwrap();
        assert!(
            mount.status.success(),
            "this user may not mount a tmpfs: {mount:?}"
        );
        Self { place }
    }

    pub fn resize(&self, size: &str) {
        let options = format!("remount,size={size}");
        let mount = Command::new("mount")
            .args(["-o", &options])
            .arg(self.place.path())
            .status();
        assert!(mount.unwrap().success());
    }

    pub fn database(&self) -> String {
        format!("file://{}/store", self.place.path().display())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.place.path()).status();
    }
}
