//! Nodes that others see for as long as a process lives: members of groups, and others.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use testkit::curator::{Curator, Recipe};
use testkit::proxy::{Direction, Proxy};
use testkit::wait::WAIT_TIMEOUT;

use crate::support::{Fixture, Running, zk};

/// Without the session, which ends the line.
fn fields(line: &str) -> String {
    let (fields, session) = line.rsplit_once('\t').expect("fields");
    assert!(session.starts_with("0x"), "{line}");
    fields.to_owned()
}

#[test]
fn members_see_who_joins_and_leaves() {
    let world = Fixture::start();
    assert_eq!(world.text(&["group", "/a", "members"]), "");
    assert_eq!(
        world.text(&["group", "/a", "members", "-o", "json"]),
        "[]\n"
    );

    let join = ["group", "/a", "join", "--id"];
    // No UTF-8, with a tab.
    let data = OsStr::from_bytes(b"x\t\xff");
    let ada =
        join.map(OsStr::new)
            .into_iter()
            .chain([OsStr::new("ada"), OsStr::new("--data"), data]);
    let mut ada = world.running(&ada.collect::<Vec<_>>());
    assert_eq!(ada.line(), "present /a/ada");
    assert_eq!(world.zk(&["get", "/a/ada"]).bytes, data.as_bytes());
    let members = world.text(&["group", "/a", "members"]);
    assert_eq!(fields(members.trim_end()), r"ada	x\t\xff");
    let members = world.text(&["group", "/a", "members", "-o", "json"]);
    assert!(
        members.starts_with(r#"[{"data_base64":"eAn/","id":"ada","session":"0x"#),
        "{members}"
    );

    let mut watch = world.running(&["group", "/a", "members", "--watch"]);
    assert_eq!(fields(&watch.line()), r"joined	ada	x\t\xff");
    assert_eq!(watch.line(), "watching /a");
    let mut json = world.running(&["group", "/a", "members", "--watch", "-o", "json"]);
    for start in [
        r#"{"data_base64":"eAn/","event":"joined","id":"ada","path":"/a","#,
        r#"{"event":"watching","#,
    ] {
        let line = json.line();
        assert!(line.starts_with(start), "{line}");
    }

    let script = [
        "--data",
        "-1",
        "--",
        "sh",
        "-c",
        "echo ready; read line; exit 3",
    ];
    let mut bob = world.running(&[&join[..], &["bob"], &script].concat());
    assert_eq!(bob.line(), "ready");
    assert_eq!(bob.error_line(), "present /a/bob");
    assert_eq!(fields(&watch.line()), "joined\tbob\t-1");
    world.text(&["set", "/a/bob", "2"]);
    assert_eq!(fields(&watch.line()), "changed\tbob\t2");
    bob.write(b"\n");
    assert_eq!(bob.ended().status, 3);
    assert_eq!(fields(&watch.line()), "left\tbob\t2");
    ada.signal("TERM");
    assert_eq!(ada.ended().status, 0);
    assert_eq!(fields(&watch.line()), r"left	ada	x\t\xff");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn java_programs_are_in_the_same_group() {
    let curator = Curator::shared().unwrap();
    let world = Fixture::start();
    let theirs = curator.connect(world.addr).await;
    let member = Recipe::GroupMember;
    theirs
        .acquire(member, "/a", WAIT_TIMEOUT)
        .await
        .expect("joined");
    let mut watch = world.running(&["group", "/a", "members", "--watch"]);
    let joined = fields(&watch.line());
    assert!(
        joined.starts_with(&format!("joined\t{}\t", theirs.name())),
        "{joined}"
    );
    assert_eq!(watch.line(), "watching /a");

    let mut ours = world.running(&["group", "/a", "join", "--id", "ours"]);
    assert_eq!(ours.line(), "present /a/ours");
    // Without --data it tells what Curator's members tell: the address.
    for line in [joined, fields(&watch.line())] {
        let address = line.rsplit('\t').next().unwrap();
        assert!(address.parse::<std::net::IpAddr>().is_ok(), "{line}");
    }
    testkit::wait::eventually("Curator sees both", WAIT_TIMEOUT, async || {
        let ids = theirs.participants(member, "/a").await;
        (ids.len() == 2 && ids.iter().any(|id| id == "ours")).then_some(())
    })
    .await;
    theirs.release(member, "/a").await;
    assert!(
        watch
            .line()
            .starts_with(&format!("left\t{}\t", theirs.name()))
    );
}

/// The next line that says this; those before it may be left out.
fn until(running: &mut Running, wanted: &str) {
    loop {
        let line = running.line();
        assert!(!line.is_empty(), "no more, and no {wanted}");
        if line == wanted {
            return;
        }
    }
}

#[test]
fn a_persistent_node_comes_back_and_gives_way_to_a_later_one() {
    let world = Fixture::start();
    let words = ["persistent-node", "/services/web", "--data"];
    let mut first = world.running(&[&words[..], &["1"]].concat());
    assert_eq!(first.line(), "present /services/web");
    world.text(&["delete", "/services/web"]);
    until(&mut first, "present /services/web");
    let mut second = world.running(&[&words[..], &["2"]].concat());
    assert_eq!(second.line(), "present /services/web");
    until(&mut first, "taken /services/web");
    assert_eq!(world.text(&["get", "/services/web"]), "2");
    second.end_input();
    assert_eq!(second.ended().status, 0);
    until(&mut first, "present /services/web");
    assert_eq!(world.text(&["get", "/services/web"]), "1");
    first.end_input();
    assert_eq!(first.ended().status, 0);
    assert_eq!(world.zk(&["get", "/services/web"]).status, 1);

    world.text(&["create", "/a"]);
    let refused = world.zk(&["persistent-node", "/a", "--", "true"]);
    assert_eq!(refused.status, 1);
    assert!(refused.err.starts_with("zk: /a: "), "{}", refused.err);
}

/// Others do not get anything, so nothing has to stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_outlives_the_session_of_its_persistent_node() {
    let world = Fixture::start();
    let proxy = Proxy::start(world.addr).await.unwrap();
    let script = "echo ready; read line; echo $line";
    let words = [
        "--session-timeout",
        "3s",
        "persistent-node",
        "/a",
        "--",
        "sh",
        "-c",
        script,
    ];
    let mut node = Running::start(zk(proxy.addr(), &words));
    assert_eq!(node.line(), "ready");
    assert_eq!(node.error_line(), "present /a");
    let hold = |held| {
        for direction in [Direction::ToServer, Direction::ToClient] {
            proxy.stall(direction, held);
        }
    };
    hold(true);
    assert_eq!(node.error_line(), "suspended /a");
    assert_eq!(node.error_line(), "absent /a");
    hold(false);
    proxy.disconnect_all();
    assert_eq!(node.error_line(), "present /a");
    node.write(b"on\n");
    let ran = node.ended();
    assert_eq!((ran.status, ran.out().as_str()), (0, "on\n"), "{}", ran.err);
}
