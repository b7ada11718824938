//! Manages the data directory: checks its file system, syncs it, measures free space, and reserves
//! space in a *ballast* file.
//!
//! A simulated disk has no directory in the operating system; then these functions check and
//! change nothing.

use super::fsync::sync;
use super::space::Space;
use super::{StoreError, StoreOptions, schema};
#[cfg(unix)]
use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};
#[cfg(unix)]
use rustix::process::{Flock, FlockType, fcntl_getlk};
use std::fs;
#[cfg(windows)]
use std::fs::create_dir_all as make_private;
use std::io::{self, Read as _};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const BALLAST: &str = "ballast";

/// Creates a directory that only its owner can read, unless it exists.
#[cfg(unix)]
fn make_private(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return fs::create_dir_all(dir); // fails if the path is a file
    }

    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::DirBuilder::new().mode(0o700).create(dir).or_else(|error| match error.kind() {
        // Created concurrently; SQLite's lock admits only one store.
        io::ErrorKind::AlreadyExists => Ok(()),
        _ => Err(error),
    })
}

/// Lets only its owner read a database and its WAL, which contain session secrets and lock names.
/// SQLite gives a later WAL the database's mode. A failure does not stop the server.
#[cfg(unix)]
pub(super) fn restrict(database: &Path) {
    for ending in ["", "-wal", "-shm"] {
        let mut file = database.as_os_str().to_owned();
        file.push(ending);

        // By path: closing any descriptor of the file would release this process's locks on it.
        if let Err(error) = fs::set_permissions(&file, fs::Permissions::from_mode(0o600))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, ?file, "cannot restrict a data file to its owner: run chmod 600 on it");
        }
    }
}

#[cfg(windows)]
pub(super) fn restrict(_: &Path) {}

/// Fails if a running server holds SQLite's lock on `file`.
#[cfg(unix)]
pub(super) fn check_unused(file: &Path) -> io::Result<()> {
    let all = Flock::from(FlockType::WriteLock);
    match fcntl_getlk(fs::File::open(file)?, &all)? {
        None => Ok(()),
        Some(_) => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "a server is using this data directory: stop it first",
        )),
    }
}

/// No check is needed on Windows, where copying a locked file fails.
#[cfg(windows)]
pub(super) fn check_unused(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Where the files are.
#[derive(Debug)]
pub(super) enum FileLocation {
    /// A directory on a real file system.
    Directory(PathBuf),
    /// A simulated disk, behind its own VFS.
    Simulated,
}

impl FileLocation {
    /// Creates the directory if it is absent. Rejects a file system that loses data at a reboot, or
    /// whose locks cannot be trusted.
    pub(super) fn prepare(options: &StoreOptions) -> Result<Self, StoreError> {
        if options.vfs.is_some() {
            return Ok(Self::Simulated);
        }

        make_private(&options.dir).map_err(denied(&options.dir, "creating the directory"))?;
        let dir = options
            .dir
            .canonicalize()
            .map_err(denied(&options.dir, "resolving the directory's path"))?;

        let magic = file_system(&dir).map_err(denied(&dir, "detecting the file system type"))?;
        let has_data = super::has_data(&dir);
        match classify(magic, options.allow_volatile, has_data) {
            Suitability::Fit => {}
            Suitability::Overlay if options.is_exposed && !has_data && !options.allow_volatile => {
                return Err(StoreError::Overlay { dir });
            }
            Suitability::Overlay => tracing::warn!(
                dir = %dir.display(),
                "the data directory is on a container's overlay file system and will be lost with the \
                 container: mount a volume"
            ),
            Suitability::Doubtful(kind) => tracing::warn!(
                dir = %dir.display(),
                "the data directory is on {kind}. If this is network storage, locks can be lost: move \
                 this server to a local disk"
            ),
            Suitability::Volatile(kind) => return Err(StoreError::Volatile { dir, kind }),
            Suitability::Remote(kind) => return Err(StoreError::Remote { dir, kind }),
        }

        #[cfg(unix)]
        check_permissions(&dir)?;
        Ok(Self::Directory(dir))
    }

    /// Lets only their owner read the databases. The history may be left from an earlier start.
    pub(super) fn restrict_files(&self) {
        let Self::Directory(dir) = self else { return };
        for name in [schema::RAFT.name, schema::SNAPSHOTS.name, schema::HISTORY_FILE] {
            restrict(&dir.join(name));
        }
    }

    /// Syncs a file that was just created. Call this only while no connection to it is open:
    /// closing any descriptor of a file releases the locks that this process holds on it.
    pub(super) fn sync_new_file(&self, name: &str) -> Result<(), StoreError> {
        match self {
            Self::Directory(dir) => sync(&dir.join(name)).map_err(failed("syncing a new file")),
            Self::Simulated => Ok(()),
        }
    }

    /// Syncs the data directory and its parent, so that the files can still be found after a power
    /// failure. SQLite's own directory sync is not enough: it happens only when a journal is
    /// created, and its errors are ignored. This runs at every start, because the process that
    /// created the files may have crashed before syncing.
    pub(super) fn sync_names(&self) -> Result<(), StoreError> {
        let Self::Directory(dir) = self else {
            return Ok(());
        };
        sync(dir).map_err(failed("syncing the data directory"))?;
        match dir.parent() {
            Some(parent) => {
                sync(parent).map_err(failed("syncing the parent of the data directory"))
            }
            None => Ok(()),
        }
    }

    /// Creates the ballast file, which reserves space and is deleted when the disk fills up.
    /// Skipped unless twice its size is free. The file is optional, so an error is only logged.
    pub(super) fn make_ballast(&self, bytes: u64) {
        let Self::Directory(dir) = self else { return };
        let path = dir.join(BALLAST);
        if cfg!(windows) || bytes == 0 || fs::metadata(&path).is_ok_and(|m| m.len() == bytes) {
            return;
        }

        let room = space(dir).map_or(0, |s| s.free_bytes);
        if room < bytes.saturating_mul(2) {
            tracing::warn!(room, bytes, "not enough disk space for the ballast file");
        } else if let Err(error) = fill(&path, bytes) {
            tracing::warn!(%error, "failed to create the ballast file");
        }
    }

    /// The name of a deleted database or WAL. The process can still write to the open file, but the
    /// next start would not find it.
    pub(super) fn deleted_file(&self) -> Option<String> {
        let Self::Directory(dir) = self else { return None };
        let deleted = files(dir).filter(|file| matches!(file.try_exists(), Ok(false)));
        let names = deleted.filter_map(|file| Some(file.file_name()?.to_str()?.to_owned()));
        names.min_by_key(|name| name.ends_with("-wal"))
    }

    /// Deletes the ballast file, so that a full disk has room for a final checkpoint. Returns
    /// `false` if there is no such file.
    pub(super) fn drop_ballast(&self) -> Result<bool, StoreError> {
        let Self::Directory(dir) = self else {
            return Ok(false);
        };
        match fs::remove_file(dir.join(BALLAST)) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(failed("deleting the ballast file")(e)),
        }
    }

    /// The space of the directory's file system; a simulated one always has plenty.
    pub(super) fn space(&self) -> Result<Space, StoreError> {
        match self {
            Self::Directory(dir) => space(dir).map_err(failed("checking free space")),
            Self::Simulated => Ok(Space { free_bytes: u64::MAX, total_bytes: u64::MAX }),
        }
    }
}

/// The files that an open store has.
fn files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    [schema::RAFT.name, schema::SNAPSHOTS.name]
        .into_iter()
        .flat_map(|name| [dir.join(name), dir.join(format!("{name}-wal"))])
}

/// Rejects a directory or a store file that this process may not write. SQLite would open such a
/// file read-only, and then report that it cannot lock it, as if the disk had failed.
#[cfg(unix)]
fn check_permissions(dir: &Path) -> Result<(), StoreError> {
    for path in std::iter::once(dir.to_owned()).chain(files(dir)) {
        // Do not open the file: closing any descriptor of it would release this process's locks
        // on it.
        let checked = accessat(CWD, &path, Access::READ_OK | Access::WRITE_OK, AtFlags::EACCESS);
        match checked.map_err(io::Error::from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {} // it will be created
            checked => checked.map_err(denied(&path, "writing"))?,
        }
    }
    Ok(())
}

/// Whether a file system is suitable for the data directory.
#[derive(Debug, PartialEq, Eq)]
enum Suitability {
    Fit,
    Overlay,
    /// Possibly a network file system, but accepted with a warning: a server that already has data
    /// there must still start after an upgrade.
    Doubtful(&'static str),
    Volatile(&'static str),
    Remote(&'static str),
}

/// Classifies a file system by its `statfs` magic number. `has_data` is true if a server has used
/// the directory before.
fn classify(magic: i64, allow_volatile: bool, has_data: bool) -> Suitability {
    match magic {
        0x0102_1994 if !allow_volatile => Suitability::Volatile("tmpfs"),
        0x8584_58F6 if !allow_volatile => Suitability::Volatile("ramfs"),
        0x6969 => Suitability::Remote("NFS"),
        0x0102_1997 => Suitability::Remote("9p"),
        0xFF53_4D42 => Suitability::Remote("CIFS"),
        0xFE53_4D42 => Suitability::Remote("SMB"),
        0x00C3_6400 if has_data => Suitability::Doubtful("Ceph"),
        0x00C3_6400 => Suitability::Remote("Ceph"),
        // `allow_volatile` also permits FUSE, through which a developer's machine may share a local
        // directory with containers.
        0x6573_5546 if has_data || allow_volatile => Suitability::Doubtful("FUSE"),
        0x6573_5546 => Suitability::Remote("FUSE"),
        0x794C_7630 => Suitability::Overlay,
        _ => Suitability::Fit,
    }
}

fn failed(doing: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |e| StoreError::Io { file: "data directory", doing, source: Arc::new(e) }
}

fn denied(dir: &Path, doing: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |e| StoreError::Access { what: dir.display().to_string(), doing, source: Arc::new(e) }
}

/// Writes real bytes, because deleting a sparse file would free no space.
fn fill(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = io::BufWriter::with_capacity(1 << 20, fs::File::create(path)?);
    io::copy(&mut io::repeat(0xB5).take(bytes), &mut file)?;
    file.into_inner()?.sync_all()
}

#[cfg(target_os = "linux")]
fn file_system(dir: &Path) -> io::Result<i64> {
    // `f_type` is signed on some platforms, where the magic numbers of CIFS and SMB would be
    // negative without the mask.
    #[allow(clippy::unnecessary_cast, reason = "its width differs between machines")]
    let magic = rustix::fs::statfs(dir)?.f_type as i64;
    Ok(magic & 0xFFFF_FFFF)
}

/// Systems other than Linux are for development only, so every file system is accepted.
#[cfg(not(target_os = "linux"))]
fn file_system(_: &Path) -> io::Result<i64> {
    Ok(0)
}

#[cfg(unix)]
fn space(dir: &Path) -> io::Result<Space> {
    let stats = statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(Space { free_bytes: bytes(stats.f_bavail), total_bytes: bytes(stats.f_blocks) })
}

/// Windows is for development only, so free space is not measured there. The thresholds for low
/// space are capped at a fraction of the total size. With a total of zero, the disk therefore never
/// counts as low on space.
#[cfg(windows)]
fn space(_: &Path) -> io::Result<Space> {
    Ok(Space { free_bytes: 0, total_bytes: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_systems_are_classified_by_durability() {
        assert_eq!(classify(0xEF53, false, false), Suitability::Fit, "ext4");
        assert_eq!(classify(0x0102_1994, false, false), Suitability::Volatile("tmpfs"));
        assert_eq!(
            classify(0x0102_1994, true, false),
            Suitability::Fit,
            "tmpfs, explicitly allowed"
        );
        assert_eq!(
            classify(0x6969, true, false),
            Suitability::Remote("NFS"),
            "NFS cannot be allowed"
        );
        assert_eq!(classify(0x0102_1997, true, false), Suitability::Remote("9p"));
        assert_eq!(classify(0x794C_7630, false, false), Suitability::Overlay);
        for (magic, kind) in [(0x6573_5546, "FUSE"), (0x00C3_6400, "Ceph")] {
            assert_eq!(classify(magic, false, false), Suitability::Remote(kind), "a new directory");
            assert_eq!(
                classify(magic, false, true),
                Suitability::Doubtful(kind),
                "an upgrade must not stop a server"
            );
        }
    }
}
