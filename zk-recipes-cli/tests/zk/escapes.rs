//! Checks that other clients' control characters never reach a terminal, but do reach a pipe.

use zk_client::{Acl, Id, Perms};

use crate::support::{Fixture, words, zk};
use crate::terminal::Terminal;

/// Without escaping, each of these sequences would vanish from the screen.
const DATA: &str = "a\u{1b}[1m\u{9b}\r\tb\nc";
const SHOWN: &str = r"a\u{1b}[1m\u{9b}\r";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
async fn terminal_gets_control_characters_escaped() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let (perms, id) = (Perms::READ, Id::new("digest", "x\u{1b}[1m\ny:hash"));
    let acl = vec![Acl::open_unsafe(), Acl { perms, id }];
    client.create("/a", DATA).acl(acl).await.unwrap();
    client.create("/b", "other").await.unwrap();
    let instance = "{\"name\":\"web\",\"id\":\"1\",\"payload\":\"\u{9b}1m\",\
                    \"serviceType\":\"STATIC\",\"registrationTimeUTC\":1}";
    let create = client.create("/s/web/1", instance).with_parents();
    create.await.unwrap();
    fixture.zk_ok(&["queue", "/q", "put", DATA]);
    let shown_id = r"digest:x\u{1b}[1m\ny:hash";
    for (line, expected) in [
        ("get /a", SHOWN),
        ("get /a", "b\nc"),
        ("grep b /a", SHOWN),
        ("diff /a /b", SHOWN),
        ("diff /a /b", shown_id),
        ("queue /q peek", SHOWN),
        ("getAcl /a", shown_id),
        ("--auth digest:x\u{1b}[1m:y whoami", r"digest:x\u{1b}[1m"),
        ("export /a", r"a\u001b[1m\u009b\r"),
        ("export /a /dev/stdout", r"a\u001b[1m\u009b\r"),
        ("discover /s query --name web", r"\u{9b}1m"),
        ("get /a\u{1b}[1m", r"\u{1b}[1m"),
    ] {
        for no_color in ["", "1"] {
            let mut command = zk(fixture.addr, &words(line));
            Terminal::start(command.env("NO_COLOR", no_color)).wait_for_text(expected);
        }
    }
    fixture.assert_prints("get /a", DATA);
    fixture.assert_prints("queue /q peek", &format!("{DATA}\n"));
    assert!(fixture.run_ok("export /a").contains('\u{9b}'));
}
