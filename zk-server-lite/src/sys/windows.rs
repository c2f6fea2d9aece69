//! Windows, for development and tests only.
//!
//! Files inherit their directory's ACL, and directories are not fsynced. `std` opens files with
//! `FILE_SHARE_DELETE`, so an open file can be renamed or removed as on Unix.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::windows::fs::FileExt as _;
use std::path::Path;

use socket2::Socket;

pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)
}

pub(crate) fn sync_dir(_dir: &Path) -> io::Result<()> {
    Ok(())
}

pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    file.seek_read(buf, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        match file.seek_write(&bytes[written..], offset + written as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => written += count,
        }
    }
    Ok(())
}

/// Does nothing. `TIME_WAIT` does not block a bind here, and `SO_REUSEADDR` would let a second
/// server take a port that is in use.
pub(crate) fn allow_rebind(_socket: &Socket) -> io::Result<()> {
    Ok(())
}

/// Returns `None`, because handles have no practical limit.
pub(crate) fn fd_limit() -> Option<u64> {
    None
}

pub(crate) fn raise_fd_limit() -> io::Result<()> {
    Ok(())
}

pub(crate) fn has_free_fd_below(_bound: u64, _probe: &Socket) -> bool {
    true
}

pub(crate) fn open_fd_count() -> Option<usize> {
    None
}

pub(crate) fn boot_id() -> Option<String> {
    None
}

pub(crate) fn free_space(_dir: &Path) -> Option<u64> {
    None
}

pub(crate) fn host_name() -> Option<String> {
    std::env::var("COMPUTERNAME").ok()
}

pub(crate) fn os_version() -> Option<String> {
    None
}

pub(crate) fn user_name() -> Option<String> {
    std::env::var("USERNAME").ok()
}
