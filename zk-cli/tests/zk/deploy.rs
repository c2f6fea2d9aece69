//! Runs the configurations, start commands and probes in `deploy/` with real server processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use testkit::ports::reserve_loopback_port;
use testkit::process::Program;
use testkit::wait::wait_until;

use crate::support::{Process, zk};

fn read(file: &str) -> String {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    fs::read_to_string(deploy.join(file)).expect("the file exists")
}

/// Returns the rest of the line after the first occurrence of `key`.
fn value<'a>(text: &'a str, key: &str) -> &'a str {
    let (_, rest) = text.split_once(key).expect(key);
    rest.lines().next().unwrap_or_default().trim()
}

fn json_list(text: &str, key: &str) -> Vec<String> {
    serde_json::from_str(value(text, key)).expect("the value is a list of strings")
}

fn bin_dir() -> PathBuf {
    match Program::built() {
        Ok(Program::Ours(server)) => server.with_file_name(""),
        other => panic!("{other:?}"),
    }
}

fn port() -> SocketAddr {
    reserve_loopback_port().expect("a port is free")
}

/// A stand-in for a host or container, with its own directories and ports.
struct Machine {
    root: TempDir,
    client: SocketAddr,
    http: SocketAddr,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory can be created");
        let (client, http) = (port(), port());
        let machine = Self { root, client, http };
        fs::create_dir(machine.localize("/var/lib/zookeeper")).expect("the directory is writable");
        machine
    }

    /// Replaces the directories and ports of a deployment with this machine's.
    fn localize(&self, text: &str) -> String {
        let pattern = "/var/lib/|/etc/zookeeper/|/run/secrets/|/tmp/|/usr/local/bin/|2181|7000";
        let pattern = regex::Regex::new(pattern).expect("the pattern is valid");
        let replace = |found: &regex::Captures<'_>| match &found[0] {
            "2181" => self.client.port().to_string(),
            "7000" => self.http.port().to_string(),
            "/usr/local/bin/" => bin_dir().join("").display().to_string(),
            "/tmp/" => format!("{}/tmp-", self.root.path().display()),
            _ => format!("{}/", self.root.path().display()),
        };
        pattern.replace_all(text, replace).into_owned()
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.localize(path), text).expect("the directory is writable");
    }

    fn command(&self, words: &[String]) -> Command {
        let mut command = Command::new(self.localize(&words[0]));
        if words[0] == "start-member" {
            // Executing a new file can fail with ETXTBSY while other threads fork.
            let script = self.localize(&read("docker/start-member"));
            command = Command::new("sh");
            command.args(["-c", &script, "start-member"]);
        }
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .args(words[1..].iter().map(|word| self.localize(word)))
            .env("PATH", format!("{}:{path}", bin_dir().display()));
        command
    }

    fn passes(&self, probe: &[String]) -> bool {
        let mut command = self.command(probe);
        let output = command.env("no_proxy", "*").output();
        output.expect("curl is installed").status.success()
    }
}

fn http_get(port: &str, path: &str) -> Vec<String> {
    let url = format!("http://127.0.0.1:{port}{path}");
    vec!["curl".to_owned(), "-fsS".to_owned(), url]
}

/// Starts three members with `start`, then takes the quorum away.
fn check_ensemble(
    config: &str,
    [live, ready]: [Vec<String>; 2],
    start: impl Fn(usize, &Machine) -> Command,
) {
    let peers = regex::Regex::new(r"=\S+:2888:3888").expect("the pattern is valid");
    let local_peer = |_: &regex::Captures<'_>| format!("={}:{}", port(), port().port());
    let lines: Vec<_> = config.lines().map(str::trim).collect();
    let (servers, settings): (Vec<_>, Vec<_>) =
        lines.into_iter().partition(|line| peers.is_match(line));
    let servers = servers.join("\n");
    let servers = peers.replace_all(&servers, local_peer);
    let machines = [(); 3].map(|()| Machine::new());
    let mut members = Vec::new();
    for (index, machine) in machines.iter().enumerate() {
        let settings = machine.localize(&settings.join("\n"));
        let settings = settings.replace("0.0.0.0", "127.0.0.1");
        machine.write("/etc/zookeeper/zoo.cfg", &format!("{settings}\n{servers}"));
        machine.write("/run/secrets/session-secret", "0123456789abcdef\n");
        members.push(Process::spawn(start(index, machine)));
    }
    let is_ready = |machine: &Machine| machine.passes(&ready);
    wait_until("all members are ready", || machines.iter().all(is_ready));
    let survivor = &machines[0];
    let run = |args: &[&str]| Process::spawn(zk(survivor.client, args)).finish();
    assert_eq!(run(&["create", "/deployed"]).status, 0);
    assert_eq!(run(&["status"]).status, 0);

    for member in members.drain(1..) {
        member.signal("TERM");
        let output = member.finish();
        output.assert_status(0);
        // Warnings about the configuration start with the file's name.
        assert!(!output.stderr.contains("zoo.cfg: "), "{}", output.stderr);
    }
    wait_until("the survivor is not ready", || !is_ready(survivor));
    assert!(survivor.passes(&live));
    assert_eq!(run(&["status"]).status, 1);
}

#[test]
#[ignore = "needs curl"]
fn systemd_ensemble_stays_live_but_not_ready_without_quorum() {
    let unit = read("systemd/zk-server.service");
    let start = value(&unit, "ExecStart=").split(' ');
    let start: Vec<_> = start.map(String::from).collect();
    let probes = ["/health/live", "/health/ready"].map(|path| http_get("7000", path));
    check_ensemble(&read("systemd/zoo.cfg"), probes, |index, machine| {
        machine.write("/var/lib/zookeeper/myid", &(index + 1).to_string());
        machine.command(&start)
    });
}

#[test]
#[ignore = "needs curl"]
fn compose_ensemble_stays_live_but_not_ready_without_quorum() {
    let compose = read("docker/compose.yaml");
    let ready = json_list(&compose, "test:").split_off(1);
    let probes = [http_get("7000", "/health/live"), ready];
    check_ensemble(&read("docker/zoo.cfg"), probes, |index, machine| {
        let service = &compose[compose.find(&format!("  zk{}:", index + 1)).unwrap()..];
        let mut command = machine.command(&json_list(&compose, "command:"));
        command.env("ZK_MYID", value(service, "ZK_MYID:").trim_matches('"'));
        command
    });
}

#[test]
#[ignore = "needs curl"]
fn stateful_set_stays_live_but_not_ready_without_quorum() {
    let manifest = read("kubernetes/zookeeper.yaml");
    let after = |key| manifest.split_once(key).unwrap().1;
    let (config, _) = after("zoo.cfg: |\n").split_once("---").unwrap();
    let probe = |key| http_get(value(after(key), "port:"), value(after(key), "path:"));
    assert_eq!(probe("startupProbe:"), probe("livenessProbe:"));
    let probes = ["livenessProbe:", "readinessProbe:"].map(probe);
    check_ensemble(config, probes, |index, machine| {
        let mut command = machine.command(&json_list(&manifest, "command:"));
        command.env("ZK_POD_NAME", format!("zk-{index}"));
        command
    });
}

#[test]
fn start_script_refuses_missing_secret_and_foreign_volume() {
    let machine = Machine::new();
    for (id, expected) in [("1", "session secret"), ("2", "belongs to member 1")] {
        let mut command = machine.command(&["start-member".to_owned()]);
        command.env("ZK_MYID", id);
        let output = Process::spawn(command).finish();
        output.assert_error(2, expected);
    }
}

#[test]
fn default_command_of_image_starts_standalone_server() {
    let words = json_list(&read("docker/Dockerfile"), "\nCMD");
    let words = words
        .iter()
        .map(|word| word.replace("0.0.0.0", "127.0.0.1"));
    let machine = Machine::new();
    let mut command = machine.command(&words.collect::<Vec<_>>());
    command.args(["--port", "0"]);
    assert!(Process::spawn(command).read_line().starts_with("ready on "));
}

#[test]
#[ignore = "needs systemd-analyze"]
fn unit_passes_systemd_analyze() {
    let machine = Machine::new();
    let path = machine.root.path().join("zk-server.service");
    fs::write(&path, machine.localize(&read("systemd/zk-server.service"))).unwrap();
    let mut verify = Command::new("systemd-analyze");
    let output = verify.arg("verify").arg(path).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_clean = output.status.success() && !stderr.contains("zk-server.service");
    assert!(is_clean, "{stderr}");
}
