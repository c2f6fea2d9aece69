//! Reads CPU time, resident memory, system load and the hardware from Linux's `/proc` and `/sys`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::error::{BenchError, BenchResult, Context};

/// Number of clock ticks per second (`USER_HZ`). CPU times in `/proc/PID/stat` are given in ticks.
/// The value is 100 on all common architectures and is part of the kernel ABI.
const TICKS_PER_SECOND: u64 = 100;

/// Returns the total CPU time (user and system) of a process, with 10 ms resolution.
pub(crate) fn process_cpu_time(pid: u32) -> BenchResult<Duration> {
    let path = format!("/proc/{pid}/stat");
    let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    parse_cpu_time(&text)
        .ok_or_else(|| BenchError::Setup(format!("failed to parse the CPU time in {path}")))
}

/// Parses the contents of `/proc/PID/stat` and returns the sum of `utime` and `stime` (fields 14
/// and 15).
///
/// The command name may contain spaces and parentheses, so the parser skips past it before
/// splitting the fields.
fn parse_cpu_time(stat: &str) -> Option<Duration> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let user: u64 = fields.get(11)?.parse().ok()?;
    let system: u64 = fields.get(12)?.parse().ok()?;
    Some(Duration::from_millis(
        (user + system) * 1_000 / TICKS_PER_SECOND,
    ))
}

/// Returns the CPU time of the calling thread, with nanosecond resolution.
pub(crate) fn thread_cpu_time() -> BenchResult<Duration> {
    let path = "/proc/thread-self/schedstat";
    let text = fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let nanos = text
        .split_whitespace()
        .next()
        .and_then(|field| field.parse().ok());
    nanos
        .map(Duration::from_nanos)
        .ok_or_else(|| BenchError::Setup(format!("failed to parse the CPU time in {path}")))
}

/// Returns the resident set size of a process.
pub(crate) fn resident_bytes(pid: u32) -> BenchResult<u64> {
    let path = format!("/proc/{pid}/status");
    let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line
        .and_then(|line| line.split_whitespace().next())
        .and_then(|kib| kib.parse::<u64>().ok());
    kib.map(|kib| kib * 1024)
        .ok_or_else(|| BenchError::Setup(format!("failed to parse VmRSS in {path}")))
}

/// Returns the 1-, 5- and 15-minute load averages as the kernel formats them.
pub(crate) fn load_average() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace()
        .take(3)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Waits for `duration`, and returns the share of the machine's CPU time that was not idle.
#[expect(
    clippy::disallowed_methods,
    reason = "the sleep is the measurement interval"
)]
pub(crate) fn busy_share(duration: Duration) -> BenchResult<f64> {
    let read = || {
        let text = fs::read_to_string("/proc/stat").with_context(|| "read /proc/stat".into())?;
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
        let fields = text.split_whitespace().skip(1).take(8);
        match fields.map(str::parse).collect::<Result<Vec<f64>, _>>() {
            Ok(ticks) if ticks.len() == 8 => Ok((ticks[3], ticks.iter().sum::<f64>())),
            _ => Err(BenchError::Setup("failed to parse /proc/stat".into())),
        }
    };
    let (idle_before, total_before) = read()?;
    std::thread::sleep(duration);
    let (idle, total) = read()?;
    Ok(1.0 - (idle - idle_before) / (total - total_before))
}

/// Returns the CPUs and the kernel release, for report headers.
pub(crate) fn machine() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    let model = fields.find(|(key, _)| key.trim() == "model name");
    let model = model.map_or("unknown", |(_, model)| model.trim());
    format!("{cpus} CPUs ({model}), Linux {}", kernel.trim())
}

/// Returns the file system of `dir`, and the model or else the driver of its disk.
pub(crate) fn disk(dir: &Path) -> BenchResult<String> {
    let path = "/proc/self/mountinfo";
    let mounts = fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let dir = fs::canonicalize(dir).with_context(|| format!("resolve {}", dir.display()))?;
    let (device, file_system) = find_mount(&mounts, &dir)
        .ok_or_else(|| BenchError::Setup(format!("{path} has no mount of {}", dir.display())))?;
    // A partition has no `device`, but its parent does.
    let disks = ["device", "../device"].map(|disk| format!("/sys/dev/block/{device}/{disk}"));
    let name = disks.iter().find_map(|disk| {
        let model = fs::read_to_string(format!("{disk}/model")).ok();
        model.or_else(|| {
            let driver = fs::read_link(format!("{disk}/driver")).ok()?;
            Some(driver.file_name()?.to_str()?.to_owned())
        })
    });
    let name = name.as_deref().map_or("an unknown disk", str::trim);
    Ok(format!("{file_system} on {name}"))
}

/// Returns the device number and the file system type of the innermost mount that contains `dir`.
fn find_mount<'a>(mountinfo: &'a str, dir: &Path) -> Option<(&'a str, &'a str)> {
    let mounts = mountinfo.lines().filter_map(|line| {
        let (mount, source) = line.split_once(" - ")?;
        let fields: Vec<_> = mount.split(' ').collect();
        Some((*fields.get(4)?, *fields.get(2)?, source.split(' ').next()?))
    });
    let mounts = mounts.filter(|(mount_point, ..)| dir.starts_with(mount_point));
    let (_, device, file_system) = mounts.max_by_key(|(mount_point, ..)| mount_point.len())?;
    Some((device, file_system))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_when_command_name_has_spaces_and_parens() {
        let stat = "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0";
        assert_eq!(parse_cpu_time(stat), Some(Duration::from_secs(2)));
    }

    #[test]
    fn directory_belongs_to_its_innermost_mount() {
        let mounts = "3 1 259:1 / /data rw shared:1 - xfs /dev/nvme0n1p1 rw\n\
                      1 0 254:0 / / rw - ext4 /dev/sda rw";
        let find = |dir| find_mount(mounts, Path::new(dir));
        assert_eq!(find("/data/zk"), Some(("259:1", "xfs")));
        assert_eq!(find("/database"), Some(("254:0", "ext4")));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn memory_and_cpu_time_of_current_process_can_be_read() {
        assert!(resident_bytes(std::process::id()).unwrap() > 0);
        process_cpu_time(std::process::id()).unwrap();
        thread_cpu_time().unwrap();
    }
}
