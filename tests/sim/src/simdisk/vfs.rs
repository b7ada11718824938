//! The SQLite VFS (a table of C callbacks) that gives SQLite access to the simulated disks.
//!
//! Files support neither shared memory nor mmap (`iVersion` 1). Without shared memory, SQLite's WAL
//! mode requires `locking_mode=EXCLUSIVE`, which the server's store sets anyway. The device
//! characteristics match the unix VFS, so that SQLite takes the same code paths as in production.
//!
//! A panic in a callback would abort the process, so the callbacks avoid indexing and unwrapping.

use super::disk::Disk;
use super::{SharedDisk, mounted};
use crate::world::lock as hold;
use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};
use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::size_of;
use std::ptr::null_mut;
use std::slice;
use std::sync::Once;

/// The name under which the VFS is registered.
pub const VFS: &str = "sim";

const PATH_BYTES_MAX: c_int = 512;

/// Registers the VFS once, without making it the default. Called by [`super::mount`].
pub(super) fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Leak the table: SQLite links it into its list of VFSes, so it must stay writable and
        // never move.
        let table = Box::into_raw(Box::new(table()));
        // SAFETY: `table` points to a leaked, complete `sqlite3_vfs`.
        let code = unsafe { ffi::sqlite3_vfs_register(table, 0) };
        assert_eq!(code, ffi::SQLITE_OK, "SQLite takes any complete VFS");
    });
}

fn table() -> sqlite3_vfs {
    sqlite3_vfs {
        iVersion: 2,
        szOsFile: size_of::<SimulatedFile>() as c_int,
        mxPathname: PATH_BYTES_MAX,
        pNext: null_mut(),
        zName: c"sim".as_ptr(),
        pAppData: null_mut(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(access),
        xFullPathname: Some(full_path),
        xDlOpen: None,
        xDlError: None,
        xDlSym: None,
        xDlClose: None,
        xRandomness: Some(randomness),
        xSleep: Some(sleep),
        xCurrentTime: Some(current_time),
        xGetLastError: None,
        xCurrentTimeInt64: Some(current_time_ms),
        xSetSystemCall: None,
        xGetSystemCall: None,
        xNextSystemCall: None,
    }
}

/// SQLite's per-file state. SQLite allocates `szOsFile` bytes for it, and passes it to every
/// file callback.
#[repr(C)]
struct SimulatedFile {
    base: sqlite3_file,
    handle: *mut OpenFile,
}

/// An open file. It keeps using the disk that it was opened on, even if another disk is later
/// mounted under the same ID.
struct OpenFile {
    disk: SharedDisk,
    inode: u64,
    /// Set for a newly created journal or WAL. As in the unix VFS, the file's first sync also syncs
    /// the directory.
    directory_sync_due: bool,
}

static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(lock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

fn code(result: Result<(), c_int>) -> c_int {
    result.err().unwrap_or(ffi::SQLITE_OK)
}

/// Splits `"<disk id>/<file>"` and finds the disk.
///
/// # Safety
/// `path` is null or a C string.
unsafe fn find(path: *const c_char) -> Option<(SharedDisk, String)> {
    if path.is_null() {
        return None;
    }
    // SAFETY: not null, and by this function's contract a C string.
    let path = unsafe { CStr::from_ptr(path) }.to_str().ok()?;
    let (id, name) = path.rsplit_once('/')?;
    Some((mounted(id)?, name.to_owned()))
}

/// Runs `f` on the open file's handle.
///
/// # Safety
/// `file` must have been initialized by [`open`], not yet passed to [`close`], and not be in use by
/// another call.
unsafe fn with<R>(file: *mut sqlite3_file, f: impl FnOnce(&mut Disk, &mut OpenFile) -> R) -> R {
    // SAFETY: by contract `handle` came from `Box::into_raw` in `open`, and SQLite uses a file from
    // one call at a time.
    let handle = unsafe { &mut *(*file.cast::<SimulatedFile>()).handle };
    let disk = SharedDisk::clone(&handle.disk);
    let mut disk = hold(&disk);
    f(&mut disk, handle)
}

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    path: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes `szOsFile` bytes, enough for a `SimulatedFile`. A null `pMethods` tells
    // SQLite not to call `close` if the open fails.
    unsafe { (*file).pMethods = std::ptr::null() };
    // SAFETY: `path` is a C string, or null for a temporary file, which this VFS rejects.
    let Some((disk, name)) = (unsafe { find(path) }) else {
        return ffi::SQLITE_CANTOPEN;
    };
    let mut inner = hold(&disk);
    let inode = match inner.lookup(&name) {
        Some(inode) => inode,
        None if flags & ffi::SQLITE_OPEN_CREATE == 0 => return ffi::SQLITE_CANTOPEN,
        None => match inner.create(&name) {
            Ok(inode) => inode,
            Err(code) => return code,
        },
    };
    drop(inner);
    let journal = flags & (ffi::SQLITE_OPEN_WAL | ffi::SQLITE_OPEN_MAIN_JOURNAL) != 0;
    // As in SQLite's own VFS, this does not depend on whether the file existed.
    let directory_sync_due = journal && flags & ffi::SQLITE_OPEN_CREATE != 0;
    let handle = Box::new(OpenFile { disk, inode, directory_sync_due });
    // SAFETY: `file` has room for a `SimulatedFile`, and `flags_out` is null or a valid
    // output pointer.
    unsafe {
        let file = file.cast::<SimulatedFile>();
        (*file).handle = Box::into_raw(handle);
        (*file).base.pMethods = &raw const METHODS;
        if !flags_out.is_null() {
            *flags_out = flags;
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: `handle` came from `Box::into_raw` in `open`, and SQLite closes each file only once.
    unsafe {
        let file = file.cast::<SimulatedFile>();
        drop(Box::from_raw((*file).handle));
        (*file).handle = null_mut();
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(
    file: *mut sqlite3_file,
    out: *mut c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a buffer of `len` bytes and an open file.
    let result = unsafe {
        let out = slice::from_raw_parts_mut(out.cast::<u8>(), len as usize);
        with(file, |disk, handle| disk.read(handle.inode, offset as usize, out))
    };
    match result {
        Ok(true) => ffi::SQLITE_OK,
        Ok(false) => ffi::SQLITE_IOERR_SHORT_READ,
        Err(code) => code,
    }
}

unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    bytes: *const c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes `len` readable bytes and an open file.
    unsafe {
        let bytes = slice::from_raw_parts(bytes.cast::<u8>(), len as usize);
        code(with(file, |disk, handle| disk.write(handle.inode, offset as usize, bytes)))
    }
}

unsafe extern "C" fn truncate(file: *mut sqlite3_file, len: i64) -> c_int {
    // SAFETY: SQLite passes an open file.
    code(unsafe { with(file, |disk, handle| disk.truncate(handle.inode, len as usize)) })
}

unsafe extern "C" fn sync(file: *mut sqlite3_file, _: c_int) -> c_int {
    let work = |disk: &mut Disk, handle: &mut OpenFile| {
        disk.sync(handle.inode)?;
        if handle.directory_sync_due {
            disk.sync_directory()?;
            handle.directory_sync_due = false;
        }
        Ok(())
    };
    // SAFETY: SQLite passes an open file.
    code(unsafe { with(file, work) })
}

unsafe extern "C" fn file_size(file: *mut sqlite3_file, len: *mut i64) -> c_int {
    // SAFETY: SQLite passes an open file and a valid output pointer.
    unsafe { *len = with(file, |disk, handle| disk.len(handle.inode)) as i64 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn lock(_: *mut sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(_: *mut sqlite3_file, held: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid output pointer.
    unsafe { *held = 0 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn sector_size(_: *mut sqlite3_file) -> c_int {
    4096
}

unsafe extern "C" fn device_characteristics(_: *mut sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}

unsafe extern "C" fn delete(
    _: *mut sqlite3_vfs,
    path: *const c_char,
    sync_directory: c_int,
) -> c_int {
    // SAFETY: SQLite passes a C string.
    match unsafe { find(path) } {
        Some((disk, name)) => code(hold(&disk).delete(&name, sync_directory != 0)),
        None => ffi::SQLITE_IOERR_DELETE_NOENT,
    }
}

unsafe extern "C" fn access(
    _: *mut sqlite3_vfs,
    path: *const c_char,
    _: c_int,
    there: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a C string and a valid output pointer.
    unsafe {
        // An empty file counts as absent, as in the unix VFS.
        let found = find(path).is_some_and(|(disk, name)| {
            let disk = hold(&disk);
            disk.lookup(&name).is_some_and(|inode| disk.len(inode) > 0)
        });
        *there = c_int::from(found);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn full_path(
    _: *mut sqlite3_vfs,
    path: *const c_char,
    len: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a C string and `len` bytes for its copy.
    unsafe {
        let path = CStr::from_ptr(path).to_bytes_with_nul();
        if path.len() > len as usize {
            return ffi::SQLITE_CANTOPEN;
        }
        std::ptr::copy_nonoverlapping(path.as_ptr(), out.cast::<u8>(), path.len());
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn randomness(_: *mut sqlite3_vfs, len: c_int, out: *mut c_char) -> c_int {
    // SAFETY: SQLite passes `len` bytes to fill.
    unsafe { std::ptr::write_bytes(out.cast::<u8>(), 7, len as usize) };
    len
}

unsafe extern "C" fn sleep(_: *mut sqlite3_vfs, microseconds: c_int) -> c_int {
    microseconds
}

unsafe extern "C" fn current_time(_: *mut sqlite3_vfs, days: *mut f64) -> c_int {
    // The time is a constant, in Julian days.
    // SAFETY: SQLite passes a valid output pointer.
    unsafe { *days = 2_460_000.5 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn current_time_ms(_: *mut sqlite3_vfs, ms: *mut i64) -> c_int {
    // The same constant time as in `current_time`, in milliseconds.
    // SAFETY: SQLite passes a valid output pointer.
    unsafe { *ms = 212_544_043_200_000 };
    ffi::SQLITE_OK
}
