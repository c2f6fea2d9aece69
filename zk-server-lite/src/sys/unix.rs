//! Linux, macOS and other Unix systems.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use socket2::Socket;

/// Returns options that create a file for its owner only.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Creates a directory and its parents for their owner only.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(buf, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Lets `socket` bind a port whose old connections are still in `TIME_WAIT`.
pub(crate) fn allow_rebind(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)
}

/// Returns the soft limit on open files.
pub(crate) fn fd_limit() -> Option<u64> {
    rlimit::Resource::NOFILE.get().ok().map(|(soft, _)| soft)
}

/// Raises the soft limit on open files as far as the system allows.
pub(crate) fn raise_fd_limit() -> io::Result<()> {
    // macOS reports an unlimited hard limit, but some releases reject more than this.
    const OPEN_MAX: u64 = 10_240;
    rlimit::increase_nofile_limit(u64::MAX).or_else(|_| rlimit::increase_nofile_limit(OPEN_MAX))?;
    Ok(())
}

/// Returns whether a descriptor below `bound` is free, by briefly duplicating `probe`.
pub(crate) fn has_free_fd_below(bound: u64, probe: &Socket) -> bool {
    let next = probe.try_clone();
    next.is_ok_and(|next| u64::try_from(next.as_raw_fd()).is_ok_and(|next| next < bound))
}

pub(crate) fn open_fd_count() -> Option<usize> {
    let dir = match std::env::consts::OS {
        "linux" => "/proc/self/fd",
        "macos" => "/dev/fd",
        _ => return None,
    };
    // Exclude the descriptor that `read_dir` itself holds.
    Some(fs::read_dir(dir).ok()?.count().saturating_sub(1))
}

/// Returns an id that is new after each reboot. Linux only.
pub(crate) fn boot_id() -> Option<String> {
    read_line("/proc/sys/kernel/random/boot_id").filter(|id| !id.is_empty())
}

/// Returns the available bytes of the volume that holds `dir`.
#[allow(clippy::useless_conversion, reason = "the types depend on the system")]
pub(crate) fn free_space(dir: &Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = u64::from(stat.blocks_available()).saturating_mul(stat.fragment_size().into());
    // Some virtual file systems report no size.
    (stat.blocks() > 0).then_some(bytes)
}

/// Returns the host's name. Linux only.
pub(crate) fn host_name() -> Option<String> {
    read_line("/proc/sys/kernel/hostname")
}

/// Returns the kernel's release. Linux only.
pub(crate) fn os_version() -> Option<String> {
    read_line("/proc/sys/kernel/osrelease")
}

pub(crate) fn user_name() -> Option<String> {
    std::env::var("USER").ok()
}

fn read_line(path: &str) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim_end().to_owned())
}
