//! Runs the procedures of `docs/operations` on processes, while kazoo and our client each hold a lock.
//!
//! Either both keep their locks, or neither carries on once another client has them. The holders
//! are never stopped: where a guide offers that or a wait for `maxSessionTimeout`, the test waits.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use system::disk_loss::{create, data_files, nodes, restore, wait_for_log};
use system::mixed::Kind::{self, Apache, Process};
use system::mixed::MixedEnsemble;
use testkit::apache::Distribution;
use testkit::dump::SUPER_PASSWORD;
use testkit::process::Program;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use zk_client::Client;
use zk_recipes::{Guard, InterProcessMutex};
use zk_server_lite::inspect::{DataFiles, Record, repair};

use crate::member_security::{self, configure};
use crate::support::assert_times_out;
use crate::{admin_server, backup};

const THREE: &[usize] = &[0, 1, 2];
const LOCKS: [&str; 2] = ["/kazoo", "/ours"];
const SHORT_SESSIONS: &str = "maxSessionTimeout=8000\n";
const LONG_SESSIONS: &str = "maxSessionTimeout=120000\n";
const DYNAMIC: &str = "reconfigEnabled=true\nstandaloneEnabled=false\n";

type Files = Vec<(String, Vec<u8>)>;

/// An ensemble with the two lock holders.
struct Drill {
    ensemble: MixedEnsemble,
    kazoo: Child,
    replies: Lines<BufReader<ChildStdout>>,
    client: Client,
    guard: Option<Guard>,
}

impl Drill {
    /// Starts `voters` out of four possible members. A single one is standalone.
    async fn start(settings: &str, voters: &[usize], kind: Kind) -> Self {
        let apache = (kind == Apache).then(|| Distribution::from_env().unwrap());
        let mut ensemble = MixedEnsemble::prepare(settings, apache.as_ref(), 4, 0);
        for member in voters {
            ensemble.cluster().configure(*member, voters, &[]);
        }
        start(&mut ensemble, voters, kind).await;
        Self::connect(ensemble.connect_string(), ensemble).await
    }

    async fn connect(hosts: String, ensemble: MixedEnsemble) -> Self {
        let mut kazoo = Command::new(testkit::python::with_kazoo().unwrap());
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_holder.py");
        kazoo.arg(script).arg(&hosts).kill_on_drop(true);
        let mut kazoo = kazoo
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut replies = BufReader::new(kazoo.stdout.take().unwrap()).lines();
        assert_eq!(
            with_timeout(replies.next_line()).await.unwrap().unwrap(),
            "connected"
        );
        let client = Client::builder(hosts)
            .unwrap()
            .session_timeout(4 * WAIT_TIMEOUT);
        let client = client.connect().await.unwrap();
        client.create("/before", "").await.unwrap();
        let is_logged = async || ensemble.has_written(0, b"/before").then_some(());
        eventually("the sessions are logged", WAIT_TIMEOUT, is_logged).await;
        Self {
            ensemble,
            kazoo,
            replies,
            client,
            guard: None,
        }
    }

    async fn ask_kazoo(&mut self, line: &str) -> String {
        let stdin = self.kazoo.stdin.as_mut().unwrap();
        stdin
            .write_all(format!("{line}\n").as_bytes())
            .await
            .unwrap();
        with_timeout(self.replies.next_line())
            .await
            .unwrap()
            .unwrap()
    }

    /// Returns whether kazoo holds its lock, once it has reconnected.
    async fn kazoo_holds(&mut self) -> bool {
        with_timeout(async {
            loop {
                match &*self.ask_kazoo("").await {
                    "suspended" => tokio::time::sleep(Duration::from_millis(10)).await,
                    state => return state == "held",
                }
            }
        })
        .await
    }

    async fn acquire(&mut self) {
        assert_eq!(self.ask_kazoo(LOCKS[0]).await, "held");
        self.guard = Some(
            with_timeout(mutex(&self.client, LOCKS[1]).acquire())
                .await
                .unwrap(),
        );
    }

    /// Acquires the locks while member 0 is down, and stops the others.
    async fn acquire_without_member_0(&mut self) {
        self.stop(&[0]).await;
        self.ensemble.wait_all_serving().await;
        self.acquire().await;
        self.stop(THREE).await;
    }

    async fn rival(&self) -> Client {
        let client = Client::builder(self.ensemble.connect_string()).unwrap();
        client
            .auth("digest", format!("super:{SUPER_PASSWORD}"))
            .connect()
            .await
            .unwrap()
    }

    async fn assert_kept(&mut self) {
        assert!(self.kazoo_holds().await, "kazoo lost its session");
        self.guard.as_ref().unwrap().verify().await.unwrap();
        let rival = self.rival().await;
        for path in LOCKS {
            assert_times_out(mutex(&rival, path).try_acquire()).await;
        }
    }

    async fn assert_handed_over(&mut self) {
        let rival = self.rival().await;
        let _taken = with_timeout(mutex(&rival, LOCKS[0]).acquire())
            .await
            .unwrap();
        assert!(!self.kazoo_holds().await, "two clients hold kazoo's lock");
        let taken = with_timeout(mutex(&rival, LOCKS[1]).acquire())
            .await
            .unwrap();
        let old = self.guard.take().unwrap();
        assert!(old.safe_for().is_zero(), "two clients hold our lock");
        assert!(taken.fencing_token() > old.fencing_token());
        old.verify().await.unwrap_err();
    }

    async fn stop(&mut self, members: &[usize]) {
        for member in members {
            self.ensemble.kill(*member).await;
        }
    }

    async fn restart(&mut self, members: &[usize]) {
        self.stop(members).await;
        start(&mut self.ensemble, members, Process).await;
    }

    /// Restarts `members` one at a time, the leader last, and checks the locks after each.
    async fn roll(&mut self, members: &[usize], kind: Kind) {
        let (leader, mut members) = (self.ensemble.wait_all_serving().await, members.to_vec());
        members.sort_by_key(|member| *member == leader);
        for member in members {
            self.stop(&[member]).await;
            start(&mut self.ensemble, &[member], kind).await;
            self.ensemble.wait_all_serving().await;
            self.assert_kept().await;
        }
    }

    fn set_members(&mut self, voters: &[usize], observers: &[usize]) {
        for member in voters.iter().chain(observers) {
            self.ensemble
                .cluster()
                .configure(*member, voters, observers);
        }
    }

    fn repair(&self, members: &[usize]) {
        for member in members {
            repair(&self.ensemble.data_dir(*member), None, true).unwrap();
        }
    }

    /// Copies the snapshots and logs of member 0.
    fn back_up(&self) -> Files {
        let dir = self.ensemble.data_dir(0).join("version-2");
        let names = dir
            .read_dir()
            .unwrap()
            .map(|it| it.unwrap().file_name().into_string().unwrap());
        let read = |name: String| (name.clone(), std::fs::read(dir.join(name)).unwrap());
        names.filter(|name| is_history(name)).map(read).collect()
    }

    fn replace_history(&self, members: &[usize], history: &Files) {
        for dir in members.iter().map(|it| self.ensemble.data_dir(*it)) {
            let mut files = data_files(&dir);
            files.retain(|(name, _)| !is_history(name));
            files.extend_from_slice(history);
            restore(&dir, &files);
        }
    }

    /// Truncates the log of `member` at the first transaction that mentions `path`.
    fn undo(&self, member: usize, path: &str) {
        let mut is_cut = false;
        let files = DataFiles::find(&[self.ensemble.data_dir(member)]).unwrap();
        let mut cuts = std::collections::BTreeMap::new();
        let scanned = files.scan(|file, record| {
            if let Record::Txn { offset, txn, .. } = record {
                is_cut |= format!("{txn:?}").contains(path);
                if is_cut {
                    cuts.entry(file.to_owned()).or_insert(offset as usize);
                }
            }
            Ok(())
        });
        scanned.unwrap();
        for (file, offset) in cuts {
            match offset == zk_proto::txn::FileHeader::LENGTH {
                true => std::fs::remove_file(file).unwrap(),
                false => std::fs::write(&file, &std::fs::read(&file).unwrap()[..offset]).unwrap(),
            }
        }
    }
}

fn is_history(name: &str) -> bool {
    name.starts_with("log.") || name.starts_with("snapshot.")
}

fn mutex(client: &Client, path: &str) -> InterProcessMutex {
    InterProcessMutex::builder(client, path)
        .lock_name("__lock__")
        .build()
        .unwrap()
}

async fn start(ensemble: &mut MixedEnsemble, members: &[usize], kind: Kind) {
    for member in members {
        ensemble.start_member(*member, kind).await;
    }
    for member in members {
        ensemble.wait_serving(*member).await;
    }
}

/// A step of the procedures, for [`SHORT_SESSIONS`].
async fn wait_for_max_session_timeout() {
    tokio::time::sleep(Duration::from_secs(8)).await;
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn rolling_back_files() {
    for members in [&[0], THREE] {
        for change in ["restore", "undo", "start over", "adopt"] {
            println!("{change} on {members:?}");
            let mut drill = Drill::start(SHORT_SESSIONS, members, Process).await;
            let backup = drill.back_up();
            drill.acquire().await;
            drill.stop(members).await;
            wait_for_max_session_timeout().await;
            match change {
                "restore" => drill.replace_history(members, &backup),
                "undo" => members.iter().for_each(|it| drill.undo(*it, LOCKS[0])),
                "start over" => drill.replace_history(members, &Files::new()),
                _ => {
                    members.iter().for_each(|it| drill.ensemble.wipe(*it));
                    restore(&drill.ensemble.data_dir(0), &backup);
                }
            }
            drill.repair(if change == "adopt" { &[0] } else { members });
            drill.restart(members).await;
            let expected = &["before"][..usize::from(change != "start over")];
            assert_eq!(nodes(&drill.ensemble, 0).await, expected);
            drill.assert_handed_over().await;
        }
    }
}

/// The holders come back only after snapshots and restarts, and to a member that was synced by SNAP.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn rollback_is_remembered_until_the_old_sessions_expire() {
    let mut ensemble = MixedEnsemble::prepare(&format!("{LONG_SESSIONS}snapCount=20"), None, 3, 0);
    start(&mut ensemble, THREE, Process).await;
    let proxy = Proxy::start(ensemble.addr(2).parse().unwrap());
    let mut drill = Drill::connect(proxy.addr().to_string(), ensemble).await;
    let backup = drill.back_up();
    drill.acquire().await;
    proxy.refuse(true);
    drill.stop(THREE).await;
    drill.replace_history(THREE, &backup);
    drill.repair(THREE);
    drill.restart(THREE).await;
    drill.restart(THREE).await;
    let writer = drill.rival().await;
    let session = writer.session_id();
    for _ in 0..100 {
        writer.set_data("/before", "data").await.unwrap();
    }
    drill.stop(THREE).await;
    drill.ensemble.wipe(2);
    drill.restart(THREE).await;
    wait_for_log(&drill.ensemble, 2, "syncing from the leader with SNAP").await;
    proxy.heal();
    with_timeout(drill.guard.as_ref().unwrap().lost()).await;
    drill.assert_handed_over().await;
    writer.sync("/").await.unwrap();
    assert_eq!(writer.session_id(), session, "a later session has ended");
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn recovering_from_a_lost_majority() {
    for remedy in ["automatic", "repair", "initialize", "absent voter"] {
        println!("{remedy}");
        let is_strict = ["repair", "initialize"].contains(&remedy);
        let settings = format!("{SHORT_SESSIONS}zkServerLite.strictBootstrap={is_strict}");
        let mut drill = Drill::start(&settings, THREE, Process).await;
        drill.acquire_without_member_0().await;
        (1..3).for_each(|member| drill.ensemble.wipe(member));
        wait_for_max_session_timeout().await;
        let members = &THREE[..if remedy == "absent voter" { 2 } else { 3 }];
        for member in members {
            drill.ensemble.start_member(*member, Process).await;
        }
        if remedy != "automatic" {
            wait_for_log(&drill.ensemble, 1, "To repair this server").await;
            match remedy {
                "initialize" => {
                    std::fs::write(drill.ensemble.data_dir(1).join(remedy), "").unwrap()
                }
                _ => drill.repair(&[1]),
            }
            drill.restart(&[1]).await;
        }
        drill.ensemble.wait_all_serving().await;
        drill.assert_handed_over().await;
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn overriding_a_lost_quorum_or_becoming_standalone() {
    for settings in [DYNAMIC, ""] {
        let mut drill = Drill::start(&format!("{SHORT_SESSIONS}{settings}"), THREE, Process).await;
        drill.acquire_without_member_0().await;
        wait_for_max_session_timeout().await;
        let config = drill.ensemble.cluster().members[0].write_config().unwrap();
        std::fs::remove_file(config).unwrap();
        drill.set_members(&[0], &[]);
        drill.repair(&[0]);
        drill.restart(&[0]).await;
        drill.assert_handed_over().await;
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn from_standalone_to_an_ensemble() {
    let mut drill = Drill::start(SHORT_SESSIONS, &[0], Process).await;
    drill.acquire().await;
    drill.set_members(THREE, &[]);
    drill.restart(THREE).await;
    drill.assert_handed_over().await;
}

#[tokio::test]
#[ignore = "needs kazoo and curl"]
async fn restoring_through_the_admin_server() {
    let settings = backup::options();
    let settings = String::from_iter(
        settings
            .iter()
            .map(|(key, value)| format!("{key}={value}\n")),
    );
    let mut ensemble = MixedEnsemble::prepare(&(settings + SHORT_SESSIONS), None, 3, 0);
    let (program, dir) = (Program::built().unwrap(), tempfile::tempdir().unwrap());
    let start = |ensemble: &mut MixedEnsemble| {
        let members = ensemble.cluster().members.iter_mut();
        Vec::from_iter(members.map(|member| admin_server::start(member, &program)))
    };
    let admins = start(&mut ensemble);
    ensemble.wait_all_serving().await;
    let proxy = Proxy::start(ensemble.addr(0).parse().unwrap());
    let mut drill = Drill::connect(proxy.addr().to_string(), ensemble).await;
    backup::run_documented("/snapshot", admins[0], dir.path());
    drill.acquire().await;
    drill.stop(THREE).await;
    (0..3).for_each(|member| drill.ensemble.wipe(member));

    proxy.refuse(true);
    wait_for_max_session_timeout().await;
    let admins = start(&mut drill.ensemble);
    let leader = drill.ensemble.wait_all_serving().await;
    backup::run_documented("/restore", admins[leader], dir.path());
    proxy.heal();
    drill.assert_handed_over().await;
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn restarting_wiping_and_repairing_one_member() {
    let mut drill = Drill::start(LONG_SESSIONS, THREE, Process).await;
    drill.acquire().await;
    drill.roll(THREE, Process).await;
    for member in 0..3 {
        drill.stop(&[member]).await;
        drill.ensemble.wipe(member);
        drill.restart(&[member]).await;
        drill.assert_kept().await;
        for stopped in [&[member], THREE] {
            drill.stop(stopped).await;
            drill.undo(member, LOCKS[0]);
            drill.repair(&[member]);
            drill.restart(stopped).await;
            drill.assert_kept().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn changing_a_static_membership() {
    let settings = format!("{LONG_SESSIONS}standaloneEnabled=false");
    let mut drill = Drill::start(&settings, &[0], Process).await;
    drill.acquire().await;
    drill.set_members(&[0, 1], &[]);
    drill.ensemble.start_member(1, Process).await;
    drill.restart(&[0]).await;
    for (affected, voters, observers) in [
        (2, THREE, &[][..]),
        (3, THREE, &[3]),
        (3, &[0, 1, 2, 3], &[]),
        (3, THREE, &[3]),
        (3, THREE, &[]),
    ] {
        drill.set_members(voters, observers);
        match voters.contains(&affected) || observers.contains(&affected) {
            true => drill.restart(&[affected]).await,
            false => drill.stop(&[affected]).await,
        }
        drill.roll(&voters[..affected], Process).await;
    }
    drill.stop(&[2]).await;
    drill.ensemble.wait_all_serving().await;
    drill.ensemble.wipe(2);
    drill.ensemble.cluster().change_ports(2).unwrap();
    drill.set_members(THREE, &[]);
    drill.restart(&[2]).await;
    drill.roll(&[0, 1], Process).await;
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn reconfiguring() {
    let mut drill = Drill::start(&format!("{LONG_SESSIONS}{DYNAMIC}"), &[0, 1], Process).await;
    drill.acquire().await;
    // Grow, replace a member, change a role, and shrink.
    for (joining, role, leaving) in [
        (Some(2), "participant", None),
        (Some(3), "participant", Some(1)),
        (Some(3), "observer", None),
        (None, "", Some(3)),
    ] {
        if let (Some(member), "participant") = (joining, role) {
            (drill.ensemble.cluster()).configure(member, &Vec::from_iter(0..=member), &[]);
            drill.restart(&[member]).await;
        }
        let line = joining.map(|it| drill.ensemble.cluster().server_line(it, role));
        let id = leaving.map(|it: usize| (it + 1).to_string());
        let admin = drill.rival().await;
        let request = admin.reconfig().joining(line.unwrap_or_default());
        if let Err(error) = request.leaving(id.unwrap_or_default()).await {
            // A member closes its connections when its leader or role changes.
            assert_eq!(error.outcome(), zk_client::Outcome::Unknown, "{error}");
        }
        drill.assert_kept().await;
        drill.stop(leaving.as_slice()).await;
        drill.assert_kept().await;
    }
    let config = drill.rival().await.get_config().await.unwrap().data;
    assert_eq!(
        String::from_utf8_lossy(&config).matches("server.").count(),
        2
    );
}

#[tokio::test]
#[ignore = "needs kazoo and OpenSSL"]
async fn securing_the_members() {
    let (_files, mut ensemble) = member_security::prepare(LONG_SESSIONS, None);
    start(&mut ensemble, THREE, Process).await;
    let mut drill = Drill::connect(ensemble.connect_string(), ensemble).await;
    drill.acquire().await;
    for step in [
        "portUnification=true",
        "sslQuorum=true",
        "portUnification=false",
        "quorum.auth.enableSasl=true",
        "quorum.auth.learnerRequireSasl=true",
        "quorum.auth.serverRequireSasl=true",
    ] {
        (0..3).for_each(|member| configure(&mut drill.ensemble, member, step));
        drill.roll(THREE, Process).await;
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn changing_the_session_secret() {
    let mut drill = Drill::start(SHORT_SESSIONS, THREE, Process).await;
    drill.acquire().await;
    for member in 0..3 {
        configure(
            &mut drill.ensemble,
            member,
            "zkServerLite.sessionSecret=0123456789abcdef",
        );
        drill.restart(&[member]).await;
    }
    drill.assert_handed_over().await;
}

#[tokio::test]
#[ignore = "needs kazoo and Apache ZooKeeper"]
async fn migrating_from_and_to_apache() {
    let mut drill = Drill::start(LONG_SESSIONS, THREE, Apache).await;
    drill.acquire().await;
    let follower = (drill.ensemble.wait_all_serving().await + 1) % 3;
    drill.roll(&[follower], Process).await;
    // A needless repair does not keep it from following an Apache leader.
    drill.stop(&[follower]).await;
    drill.repair(&[follower]);
    drill.roll(&[follower], Process).await;
    drill.roll(THREE, Process).await;
    drill.roll(THREE, Apache).await;
}

#[tokio::test]
#[ignore = "needs kazoo and Apache ZooKeeper"]
async fn returning_after_apache_ran_on_the_files_from_before_the_migration() {
    let mut drill = Drill::start(SHORT_SESSIONS, THREE, Apache).await;
    drill.stop(THREE).await;
    let backup = drill.back_up();
    drill.restart(THREE).await;
    create(&drill.ensemble, 0, "/abandoned").await;
    drill.stop(THREE).await;
    drill.replace_history(THREE, &backup);
    start(&mut drill.ensemble, THREE, Apache).await;
    create(&drill.ensemble, 0, "/apache").await;
    drill.acquire().await;
    drill.stop(THREE).await;

    for member in 0..3 {
        drill.ensemble.start_member(member, Process).await;
    }
    wait_for_log(&drill.ensemble, 0, "To repair this server").await;
    assert!(drill.ensemble.has_written(0, b"/apache"));
    drill.repair(THREE);
    drill.restart(THREE).await;
    assert_eq!(nodes(&drill.ensemble, 0).await[..2], ["apache", "before"]);
    drill.assert_handed_over().await;
}
