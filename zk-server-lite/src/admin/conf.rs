//! The `conf`, `envi` and `dirs` commands, which report configuration and environment.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::VERSION;
use crate::config::{EnsembleConfig, ServerConfig};
use crate::runtime::shared::Shared;
use crate::sys;

pub(super) fn conf(shared: &Shared) -> String {
    let config = &shared.config;
    let (data, log) = directories(config);
    let [data, log] = [data, log].map(Option::unwrap_or_default);
    let (port, secure_port) = client_ports(shared);
    let my_id = server_id(shared);
    let ensemble = config.ensemble.clone().zip(shared.quorum.as_ref());
    let ensemble_lines = ensemble.map_or_else(String::new, |(mut ensemble, quorum)| {
        ensemble.set_membership(quorum.membership.lock().clone());
        ensemble_conf(&ensemble)
    });
    format!(
        "clientPort={port}\nsecureClientPort={secure_port}\ndataDir={}\ndataDirSize={}\ndataLogDir={}\ndataLogSize={}\ntickTime={}\n\
         maxClientCnxns={}\nminSessionTimeout={}\nmaxSessionTimeout={}\nclientPortListenBacklog={}\nserverId={my_id}\n{ensemble_lines}",
        data.display(),
        dir_size(&data),
        log.display(),
        dir_size(&log),
        config.tick_ms,
        config.max_client_cnxns,
        config.min_timeout_ms(),
        config.max_timeout_ms(),
        config.backlog.map_or(-1, i64::from),
    )
}

/// Returns the plaintext and the secure client port, or -1 for a port that is not open.
pub(super) fn client_ports(shared: &Shared) -> (i32, i32) {
    let ports = *shared.client_ports.lock();
    let number = |address: Option<SocketAddr>| address.map_or(-1, |address| address.port().into());
    (number(ports.plaintext), number(ports.secure))
}

pub(super) fn server_id(shared: &Shared) -> i64 {
    shared.quorum.as_ref().map_or(0, |peers| peers.id().0)
}

/// Returns the extra lines that `conf` prints on an ensemble member.
fn ensemble_conf(ensemble: &EnsembleConfig) -> String {
    format!(
        "initLimit={}\nsyncLimit={}\nelectionAlg=3\nelectionPort={}\nquorumPort={}\npeerType={}\n\
         membership: \n{}",
        ensemble.init_limit,
        ensemble.sync_limit,
        ensemble.local.election_port,
        ensemble.local.quorum_port,
        u8::from(ensemble.membership.is_observer(ensemble.local.id)),
        ensemble.membership.committed
    )
}

pub(super) fn dirs(config: &ServerConfig) -> String {
    let (data, log) = dir_sizes(config);
    format!("datadir_size: {data}\nlogdir_size: {log}\n")
}

/// Returns the sizes of the snapshot and log directories in bytes.
pub(super) fn dir_sizes(config: &ServerConfig) -> (u64, u64) {
    let (data, log) = directories(config);
    let size = |dir: Option<PathBuf>| dir.as_deref().map_or(0, dir_size);
    (size(data), size(log))
}

/// Returns the `version-2` subdirectories that hold the snapshots and the logs.
pub(super) fn directories(config: &ServerConfig) -> (Option<PathBuf>, Option<PathBuf>) {
    let data = config.data_dir.as_ref();
    let log = config.data_log_dir.as_ref().or(data);
    (
        data.map(|dir| dir.join("version-2")),
        log.map(|dir| dir.join("version-2")),
    )
}

/// Returns the total size of the files in `dir`, skipping any that are deleted concurrently.
fn dir_size(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .filter_map(|entry| entry.metadata().ok())
        .filter(|metadata| metadata.is_file())
        .map(|metadata| metadata.len())
        .sum()
}

pub(super) fn envi() -> String {
    let lines = (environment().into_iter()).map(|(key, value)| format!("{key}={value}\n"));
    format!("Environment:\n{}", lines.collect::<String>())
}

/// Describes the process with Java's system properties. Those that do not apply are `<NA>`.
pub(super) fn environment() -> Vec<(&'static str, String)> {
    let os = match std::env::consts::OS {
        "linux" => "Linux",
        other => other,
    };
    let arch = std::env::consts::ARCH.replace("x86_64", "amd64");
    let text = |dir: PathBuf| dir.display().to_string();
    let entries = [
        ("zookeeper.version", Some(VERSION.to_owned())),
        ("host.name", sys::host_name()),
        ("java.version", None),
        ("java.vendor", None),
        ("java.home", None),
        ("java.class.path", None),
        ("java.library.path", None),
        ("java.io.tmpdir", Some(text(std::env::temp_dir()))),
        ("java.compiler", None),
        ("os.name", Some(os.to_owned())),
        ("os.arch", Some(arch)),
        ("os.version", sys::os_version()),
        ("user.name", sys::user_name()),
        ("user.home", std::env::home_dir().map(text)),
        ("user.dir", std::env::current_dir().ok().map(text)),
    ];
    let or_na = |value: Option<String>| value.unwrap_or_else(|| "<NA>".to_owned());
    entries.map(|(key, value)| (key, or_na(value))).into()
}

/// Formats a timestamp in UTC like Java's `Date`, for example `Thu Nov 26 23:09:00 UTC 2026`.
pub(super) fn java_date(wall_ms: i64) -> String {
    const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let seconds = wall_ms.div_euclid(1000);
    let (days, second) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400));
    // Convert the day count to a date with the `civil_from_days` algorithm, which counts 400-year
    // eras from March 1 of year 0.
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted.div_euclid(146_097), shifted.rem_euclid(146_097));
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted_month + 2) / 5 + 1;
    let month = if shifted_month < 10 {
        shifted_month + 2
    } else {
        shifted_month - 10
    };
    let year = year_of_era + era * 400 + i64::from(month < 2);
    format!(
        "{} {} {day:02} {:02}:{:02}:{:02} UTC {year}",
        DAYS[days.rem_euclid(7) as usize],
        MONTHS[month as usize],
        second / 3600,
        second / 60 % 60,
        second % 60
    )
}

#[cfg(test)]
mod tests {
    use super::java_date;

    #[test]
    fn java_date_matches_java_format() {
        assert_eq!(java_date(0), "Thu Jan 01 00:00:00 UTC 1970");
        assert_eq!(java_date(951_782_400_000), "Tue Feb 29 00:00:00 UTC 2000");
        assert_eq!(java_date(1_795_734_540_000), "Thu Nov 26 23:09:00 UTC 2026");
    }
}
