//! Runs the configurations, start commands and probes in `deploy/` with real server processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::ports::reserve_loopback_port;
use testkit::process::Program;
use testkit::saved;
use testkit::wait::wait_until;

use crate::support::{Process, ProcessOutput, assert_contains, expect_acquired, words, zk};

const SERVERS: &str =
    "server.1=zoo1:2888:3888;2181 server.2=zoo2:2888:3888;2181 server.3=zoo3:2888:3888;2181";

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
    metrics: SocketAddr,
    admin: SocketAddr,
    /// The quorum, election and client addresses of each member.
    members: [[SocketAddr; 3]; 3],
}

impl Machine {
    fn ensemble() -> [Self; 3] {
        let members = [(); 3].map(|()| [port(), port(), port()]);
        members.map(|[.., client]| Self {
            root: tempfile::tempdir().expect("a directory can be created"),
            client,
            metrics: port(),
            admin: port(),
            members,
        })
    }

    fn new() -> Self {
        let [machine, ..] = Self::ensemble();
        machine
    }

    /// Replaces the directories, hosts and ports of a deployment with this machine's.
    fn localize(&self, text: &str) -> String {
        static PATTERN: LazyLock<Regex> = LazyLock::new(|| {
            let member = r"server\.([1-3])=([a-z0-9.-]+):2888:3888(;2181)?";
            let paths = "/(usr/local/bin/|var/lib|etc/zookeeper|run/secrets|conf|data|bitnami)";
            Regex::new(&format!("{member}|{paths}|2181|7000|8080")).expect("the pattern is valid")
        });
        let replace = |found: &Captures<'_>| match &found[0] {
            "2181" => self.client.port().to_string(),
            "7000" => self.metrics.port().to_string(),
            "8080" => self.admin.port().to_string(),
            "/usr/local/bin/" => bin_dir().join("").display().to_string(),
            path if path.starts_with('/') => format!("{}{path}", self.root.path().display()),
            _ => {
                let id: usize = found[1].parse().expect("the id is a digit");
                let [quorum, election, client] = self.members[id - 1].map(|addr| addr.port());
                let host = Some(&found[2]).filter(|host| *host == "0.0.0.0");
                let host = host.unwrap_or("127.0.0.1");
                let client = found.get(3).map_or(String::new(), |_| format!(";{client}"));
                format!("server.{id}={host}:{quorum}:{election}{client}")
            }
        };
        PATTERN.replace_all(text, replace).into_owned()
    }

    fn write(&self, path: &str, text: &str) {
        let path = PathBuf::from(self.localize(path));
        let written = fs::create_dir_all(path.with_file_name(""))
            .and_then(|()| fs::write(&path, self.localize(text)));
        written.expect("the directory is writable");
    }

    fn command(&self, words: &[String]) -> Command {
        let mut command = Command::new(self.localize(&words[0]));
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .args(words[1..].iter().map(|word| self.localize(word)))
            .env_clear()
            .env("PATH", format!("{}:{path}", bin_dir().display()));
        command
    }

    /// Returns a command that runs the image's entry point as an unprivileged container would.
    fn container_with(&self, args: &[String], vars: &[(&str, &str)]) -> Command {
        // Executing a new file can fail with ETXTBSY while other threads fork.
        let script = read("docker/entrypoint.sh").replace("$EUID == 0", "-z root");
        let mut command = self.command(&["bash".into(), "-c".into(), script, "entrypoint".into()]);
        command.args(args).env("TMPDIR", self.root.path());
        if !Path::new(&self.localize("/conf")).exists() {
            let ports = "-Dzookeeper.metricsProvider.httpPort=7000";
            let ports = match vars.contains(&("ZOO_ADMINSERVER_ENABLED", "false")) {
                true => ports.to_owned(),
                false => format!("{ports} -Dzookeeper.admin.serverPort=8080"),
            };
            command.env("JDK_JAVA_OPTIONS", self.localize(&ports));
        }
        command.envs(vars.iter().map(|(name, text)| (name, self.localize(text))));
        command
    }

    /// The same for the image's default command.
    fn container(&self, vars: &[(&str, &str)]) -> Command {
        self.container_with(&json_list(&read("docker/Dockerfile"), "\nCMD"), vars)
    }

    fn zk(&self, line: &str) -> ProcessOutput {
        Process::spawn(zk(self.client, &words(line))).finish()
    }

    fn passes(&self, probe: &[String]) -> bool {
        let output = self.command(probe).output();
        output.expect("curl is installed").status.success()
    }
}

fn http_get(port: &str, path: &str) -> Vec<String> {
    let url = format!("http://127.0.0.1:{port}{path}");
    vec!["curl".to_owned(), "-fsS".to_owned(), url]
}

fn default_probes() -> [Vec<String>; 2] {
    ["/health/live", "/health/ready"].map(|path| http_get("7000", path))
}

#[track_caller]
fn serve(command: Command) -> Process {
    let mut server = Process::spawn(command);
    if !server.read_line().starts_with("ready on ") {
        panic!("{}", server.finish().stderr);
    }
    server
}

/// Starts three members with `start`, contends for a lock on each, then takes the quorum away.
fn check_ensemble([live, ready]: [Vec<String>; 2], start: impl Fn(&str, &Machine) -> Command) {
    let machines = Machine::ensemble();
    let mut members = Vec::new();
    for (id, machine) in ["1", "2", "3"].into_iter().zip(&machines) {
        machine.write("/run/secrets/session-secret", "0123456789abcdef\n");
        members.push(Process::spawn(start(id, machine)));
    }
    let is_ready = |machine: &Machine| machine.passes(&ready);
    wait_until("all members are ready", || machines.iter().all(is_ready));
    let survivor = &machines[0];
    let mut holder = Process::spawn(zk(survivor.client, &["lock", "/lock"]));
    expect_acquired(&holder.read_line(), "/lock");
    for machine in &machines[1..] {
        machine.zk("lock /lock --try -- true").assert_status(75);
    }
    holder.finish().assert_status(0);
    survivor.zk("status").assert_status(0);

    for member in members.drain(1..) {
        member.signal("TERM");
        let output = member.finish();
        output.assert_status(0);
        // Warnings about the configuration start with the file's name.
        assert!(!output.stderr.contains("zoo.cfg: "), "{}", output.stderr);
    }
    wait_until("the survivor is not ready", || !is_ready(survivor));
    assert!(survivor.passes(&live));
    survivor.zk("status").assert_status(1);
}

#[test]
#[ignore = "needs curl"]
fn systemd_ensemble_stays_live_but_not_ready_without_quorum() {
    let unit = read("systemd/zk-server.service");
    let start = value(&unit, "ExecStart=").split(' ');
    let start: Vec<_> = start.map(String::from).collect();
    check_ensemble(default_probes(), |id, machine| {
        machine.write("/etc/zookeeper/zoo.cfg", &read("systemd/zoo.cfg"));
        machine.write("/var/lib/zookeeper/myid", id);
        machine.command(&start)
    });
}

#[test]
#[ignore = "needs curl"]
fn compose_ensemble_stays_live_but_not_ready_without_quorum() {
    let compose = read("docker/compose.yaml");
    let ready = json_list(&compose, "test:").split_off(1);
    check_ensemble([http_get("7000", "/health/live"), ready], |id, machine| {
        let service = &compose[compose.find(&format!("  zk{id}:")).unwrap()..];
        let shared = compose.lines().filter(|line| line.starts_with("  Z"));
        let vars = shared.map(|line| line.trim().split_once(": ").unwrap());
        let vars = vars.chain([("ZOO_MY_ID", value(service, "ZOO_MY_ID:"))]);
        let vars: Vec<_> = (vars.map(|(name, text)| (name, text.trim_matches('"')))).collect();
        machine.container(&vars)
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
    let secret = "ZK_SESSION_SECRET_FILE";
    let secret = (secret, value(after(secret), "value:"));
    let probes = ["livenessProbe:", "readinessProbe:"].map(probe);
    check_ensemble(probes, |id, machine| {
        machine.write("/conf/zoo.cfg", config);
        machine.container(&[("ZOO_MY_ID", id), secret])
    });
}

#[test]
#[ignore = "needs curl"]
fn variables_of_official_image_form_one_ensemble() {
    check_ensemble(default_probes(), |id, machine| {
        // Many Compose files give a member's own entry the wildcard address.
        let servers = SERVERS.replace(&format!("zoo{id}"), "0.0.0.0");
        machine.container(&[("ZOO_MY_ID", id), ("ZOO_SERVERS", &servers)])
    });
}

#[test]
#[ignore = "needs curl"]
fn default_command_applies_settings_and_ignores_service_links() {
    let machine = Machine::new();
    let mut links = Vec::new();
    for service in ["ZOO", "ZOO_HS", "ZOO_1", "ZOOKEEPER"] {
        let suffixes = "SERVICE_HOST SERVICE_PORT SERVICE_PORT_LEADER_ELECTION PORT PORT_1_TCP \
            PORT_1_TCP_PROTO PORT_1_TCP_PORT PORT_1_TCP_ADDR PORT_1_UDP ENV_ZOO_MY_ID";
        links.extend(suffixes.split(' ').map(|end| format!("{service}_{end}")));
    }
    let mut vars: Vec<_> = links.iter().map(|it| (&**it, "tcp://10.0.0.1:1")).collect();
    vars.extend([
        ("ZOO_MY_ID", "1"),
        ("ZOO_4LW_COMMANDS_WHITELIST", "ruok, srvr, conf"),
        ("ZOO_CFG_EXTRA", "tickTime=1000\n maxClientCnxns=7"),
        ("JVMFLAGS", "-Xmx1g -Dzookeeper.maxSessionTimeout=9000"),
    ]);
    let _server = serve(machine.container(&vars));
    assert_contains(&machine.zk("4lw ruok").stdout_text(), "imok");
    let conf = machine.zk("4lw conf").stdout_text();
    for line in ["tickTime=1000", "Cnxns=7", "maxSessionTimeout=9000"] {
        assert_contains(&conf, line);
    }
    assert!(default_probes().iter().all(|probe| machine.passes(probe)));
    assert!(machine.passes(&http_get("8080", "/commands/ruok")));
    let status = machine.container_with(&["zkServer.sh".into(), "status".into()], &vars);
    (Process::spawn(status).finish()).assert_output(0, "Mode: standalone\n");
}

#[test]
fn entry_point_refuses_settings_that_would_not_take_effect() {
    let ensemble = format!("ZOO_MY_ID=1 & ZOO_SERVERS={SERVERS}");
    let standalone = "/conf/zoo.cfg=dataDir=/data\nclientPort=2181";
    let dynamic = "ZOO_CFG_EXTRA=reconfigEnabled=true & /data/members=server.1=a:1:2 & \
        /data/reconfig.cfg=dynamicConfigFile=/data/members";
    let ocsp = "-Dzookeeper.ssl.ocsp=true";
    // Each row has variables and files, followed by a part of the error.
    let rows = format!(
        "ZOO_SERVER=x => unknown variable \"ZOO_SERVER\"
        |zoo_servers=x => unknown variable
        |ZOO_SERVERS =x => unknown variable
        |ZO_SERVERS={SERVERS} => unknown variable
        |ZOO_SERVER_ID=1 => Bitnami
        |ZOO_PORT_NUMBER=1 => Bitnami
        |ALLOW_ANONYMOUS_LOGIN=yes => Bitnami
        |ZOOKEEPER_SERVERS=a:1:2;b:1:2 => Confluent
        |KAFKA_OPTS={ocsp} => Confluent
        |ZOO_MY_ID=2 => would run on its own
        |/data/myid=2 => would run on its own
        |ZOO_MY_ID=2 & ZOO_SERVERS=server.2=zoo2:2888:3888;2181 => would run on its own
        |ZOO_MY_ID=2 & {standalone} => would run on its own
        |ZOO_MY_ID=2 & ZOO_SERVERS=server.2=b:1:2 & ZOO_STANDALONE_ENABLED=false => on its own
        |ZOO_SERVERS=server.1=a:1:2;3 & /data/has-peers= => would run on its own
        |ZOO_SERVERS=server.1=a:1:2 server.1=b:1:2 => several entries for server.1
        |{ensemble} & {dynamic} => has only this server
        |ZOO_SERVERS= => lists no server
        |ZOO_SERVERS={SERVERS} => set ZOO_MY_ID
        |ZOO_SERVERS=zoo1:2888:3888,zoo2:2888:3888 => invalid entry
        |ZOO_SERVERS=server.1=a:1:2;3,server.2=b:1:2;3 => invalid entry
        |ZOO_MY_ID=2 & ZOO_SERVERS=server.1=0.0.0.0:1:2 server.2=b:1:2 => means this container
        |{ensemble} & ZOO_MY_ID= => must be a number
        |{ensemble} & ZOO_MY_ID=4 => the listed ids are 1 2 3
        |{ensemble} & /data/myid=2 => belongs to member 2
        |{ensemble} & {standalone} => list different servers
        |ZOO_CFG_EXTRA=sslQuorum=true & {standalone} => disagree about sslQuorum
        |/conf/zoo.cfg/empty= => is not a file
        |/conf/zookeeper.cfg= => would be ignored
        |/bitnami/zookeeper/myid=1 => would be ignored
        |ZOO_TICK_TIME=2s => ZOO_TICK_TIME is invalid
        |ZOO_CFG_EXTRA=sslQuorum true => KEY=VALUE
        |JVMFLAGS=\"{ocsp}\" => without quotes
        |JVMFLAGS={ocsp} => ssl.ocsp
        |SERVER_JVMFLAGS={ocsp} & {standalone} => ssl.ocsp
        |/conf/java.env=SERVER_JVMFLAGS={ocsp} => ssl.ocsp
        |ZK_SESSION_SECRET_FILE=/run/secrets/missing => session secret"
    );
    let mut machine = Machine::new();
    for row in rows.split("\n        |") {
        machine.root = TempDir::new().unwrap();
        let (settings, expected) = row.split_once(" => ").unwrap();
        let settings = settings.split(" & ").map(|it| it.split_once('=').unwrap());
        let (files, vars): (Vec<_>, Vec<_>) = settings.partition(|it| it.0.starts_with('/'));
        for (path, text) in files {
            machine.write(path, text);
        }
        let mut container = Process::spawn(machine.container(&vars));
        assert_eq!(container.read_line(), "", "{row}");
        container.finish().assert_error(2, expected);
    }
    let bypass = machine.container_with(&["zk-server".into()], &[("ZOO_SERVERS", SERVERS)]);
    (Process::spawn(bypass).finish()).assert_error(2, "default command");
}

#[test]
fn printed_command_turns_a_member_into_a_standalone_server() {
    let machine = Machine::new();
    let servers = ("ZOO_SERVERS", "server.1=zoo1:2888:3888;2181");
    let server = serve(machine.container(&[servers, ("ZOO_STANDALONE_ENABLED", "false")]));
    machine.zk("create /kept").assert_status(0);
    drop(server);
    machine.write("/data/myid", "2");
    machine.write("/data/has-peers", "");
    let refusal = Process::spawn(machine.container(&[])).finish().stderr;
    let command = refusal.split('`').nth(1).unwrap().split(' ');
    let repair = machine.container_with(&Vec::from_iter(command.map(String::from)), &[]);
    Process::spawn(repair).finish().assert_status(0);
    for _ in 0..2 {
        let _server = serve(machine.container(&[]));
        machine.zk("get /kept").assert_status(0);
    }
}

#[test]
fn membership_change_outlasts_the_generated_configuration() {
    let machine = Machine::new();
    let extra = "reconfigEnabled=true standaloneEnabled=false skipACL=yes";
    let vars = [
        ("ZOO_MY_ID", "1"),
        ("ZOO_SERVERS", "server.1=zoo1:2888:3888;2181"),
        ("ZOO_CFG_EXTRA", extra),
    ];
    let server = serve(machine.container(&vars));
    let observer = format!("2={}:{}:observer;{}", port(), port().port(), port().port());
    (machine.zk(&format!("reconfig --add {observer}"))).assert_status(0);
    drop(server);
    let _server = serve(machine.container(&vars));
    assert_contains(&machine.zk("config").stdout_text(), "observer");
    assert!(Path::new(&machine.localize("/data/reconfig.cfg")).exists());
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn container_starts_on_volumes_that_apache_wrote() {
    let machine = Machine::new();
    let config = "dataDir=/data\ndataLogDir=/datalog\nadmin.enableServer=false\n\
        server.1=localhost:2888:3888;2181";
    machine.write("/run/secrets/apache.cfg", config);
    machine.write("/data/myid", "1\n");
    let Program::Apache { java, options } = Distribution::from_env().unwrap().program() else {
        unreachable!();
    };
    let mut apache = Command::new(java);
    apache
        .args(options)
        .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error")
        .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
        .arg(machine.localize("/run/secrets/apache.cfg"));
    let apache = Process::spawn(apache);
    wait_until("Apache serves", || machine.zk("4lw srvr").status == 0);
    machine.zk("create /old kept").assert_status(0);
    drop(apache);
    let _server = serve(machine.container(&[]));
    machine.zk("get /old").assert_output(0, "kept");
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

#[test]
fn container_reads_files_that_were_saved_on_windows() {
    let machine = Machine::new();
    let config = machine.localize("dataDir=/data\nclientPort=2181\nclientPortAddress=127.0.0.1\n");
    let secret = "/run/secrets/session-secret";
    let files = [
        ("/conf/zoo.cfg", &*config),
        ("/data/myid", "\n1\n\n"),
        (secret, "0123456789abcdef\n"),
    ];
    for encoding in 0..4 {
        for (path, text) in files {
            machine.write(path, "");
            fs::write(machine.localize(path), &saved::on_windows(text)[encoding]).unwrap();
        }
        let vars = [("ZOO_MY_ID", "1"), ("ZK_SESSION_SECRET_FILE", secret)];
        let _server = serve(machine.container(&vars));
        machine.zk("create -s /n-").assert_status(0);
    }
}

#[test]
fn supervisors_neither_give_up_nor_take_the_quorum_away() {
    let unit = read("systemd/zk-server.service");
    assert_eq!(value(&unit, "\nRestart="), "always");
    assert_eq!(value(&unit, "\nStartLimitIntervalSec="), "0");
    let manifest = read("kubernetes/zookeeper.yaml");
    assert_eq!(value(&manifest, "updateStrategy:\n"), "type: OnDelete");
    assert_eq!(value(&manifest, "\n    rollingUpdate:"), "null");
}
