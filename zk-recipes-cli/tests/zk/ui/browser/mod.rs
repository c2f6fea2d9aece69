//! Tests of the console in headless Chromium.

mod claims;
mod edits;
mod layout;
mod place;

use serde_json::json;
use testkit::options::Options;
use testkit::proxy::Proxy;
use zk_client::{Client, CreateMode};

use super::Console;
use super::webdriver::{Browser, ENTER};
use crate::participants::{CURATOR_PREFIX, create_contender};
use crate::support::{Fixture, Process, zk};

fn sign_in(browser: &Browser, console: &Console) {
    browser.open(&format!("{}#token={}", console.base, console.token));
    browser.wait_for_text("#connection", "Connected");
    assert_eq!(browser.eval("location.hash"), "#/recipes");
}

/// A browser that is signed in to a console, which may write and connects through a proxy.
struct Scene {
    browser: Browser,
    console: Console,
    proxy: Proxy,
    /// Another client, which bypasses the proxy.
    client: Client,
    fixture: Fixture,
}

impl Scene {
    async fn start() -> Self {
        let fixture = Fixture::start();
        let proxy = Proxy::start(fixture.addr);
        let command = zk(proxy.addr(), &["ui", "--port", "0", "--allow-writes"]);
        let console = Console::attach(Process::spawn(command));
        let browser = Browser::start();
        sign_in(&browser, &console);
        Self {
            browser,
            console,
            proxy,
            client: fixture.client().await,
            fixture,
        }
    }

    /// Shows the node at `path` next to its siblings.
    #[track_caller]
    fn open_node(&self, path: &str) {
        let base = &self.console.base;
        (self.browser).open(&format!("{base}#/tree?path={path}&list=parent"));
        (self.browser).wait_for_text(&format!("#node[data-key='{path}']"), "Stat");
    }

    /// Creates `parent`, with children named `n000` and so on.
    async fn create_children(&self, parent: &str, count: usize) {
        let mut multi = self.client.multi();
        multi.create(parent, "");
        for index in 0..count {
            multi.create(format!("{parent}/n{index:03}"), "");
        }
        multi.commit().await.expect("the nodes are new");
    }

    /// Creates held mutexes named `/locks/n000` and so on, and waits until the page has them all.
    async fn show_locks(&self, count: usize) {
        for index in 0..count {
            let prefix = format!("/locks/n{index:03}/{CURATOR_PREFIX}lock-");
            create_contender(&self.client, &prefix, "").await;
        }
        let total = format!("all('.chips a')[0]?.textContent === 'All{count}'");
        self.browser.wait_for(&total);
    }
}

#[test]
#[ignore = "needs Chromium and chromedriver"]
fn demo_follows_session_expiry_leader_kill_and_quorum_loss() {
    let console = Console::start(&Fixture::start(), &["--demo"]);
    let browser = Browser::start();
    browser.open(&console.base);
    browser.wait_for_text("#alerts", "Not signed in");
    sign_in(&browser, &console);
    for (path, text) in [
        ("/locks/report", "holds"),
        ("/elections/scheduler", "standby"),
        ("/semaphores/gpus", "holds"),
        ("/barriers/batch", "worker-1"),
        ("/queues/emails", "dead letters"),
        ("/services/checkout", "10.0.4.1:8080"),
    ] {
        browser.wait_for_text(&format!("[data-path='{path}']"), text);
    }
    browser.wait_for_text(".deadlock", ") waits for /locks/ledger, held by refunds (");
    browser.click(".deadlock [data-action=expire]");
    browser.wait_for("all('.deadlock').length === 0");

    let theme = "getComputedStyle(document.body).backgroundColor";
    let before = browser.eval(theme);
    browser.press("t");
    assert_ne!(browser.eval(theme), before);

    browser.press("3");
    let kill_leader = "#servers tr:has(.good) [data-action=kill]";
    browser.click(kill_leader);
    browser.wait_for("all('#servers .bad').length === 1 && all('#servers .good').length === 1");
    browser.wait_for_text("#connection", "Connected");
    browser.wait_for("all('.chart path[d*=L]').length >= 6");
    browser.click(kill_leader);
    browser.wait_for_text("#servers", "not serving");
    browser.wait_for_text("#alerts", "Not connected to ZooKeeper");
    browser.click("[data-action=restart]");
    browser.wait_for_text("#servers", "leader");
    browser.wait_for_text("#connection", "Connected");

    drop(console);
    browser.wait_for_text("#alerts", "zk ui is not responding");
    assert_eq!(browser.eval("all('main.stale').length"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn hostile_names_and_data_are_inert() {
    const MARKUP: &str = "<img src=x onerror=\"window.hacked=1\">";
    const PARENT: &str = "/a&path=b#c?%2F+'";
    let fixture = Fixture::with_options(Options::default().set("4lw.commands.whitelist", "srvr"));
    let client = Client::connect(fixture.addr.to_string()).await.unwrap();
    let data = format!("</pre>{MARKUP}\u{1b}");
    let lock = client.create(format!("{PARENT}/{MARKUP}/lock-"), data);
    let lock = lock.mode(CreateMode::EphemeralSequential).with_parents();
    lock.await.unwrap();
    let disguised = format!("{PARENT}/z\u{202e}txt.exe");
    let big_number = r#"{"id":9007199254740993}"#;
    client.create(&disguised, big_number).await.unwrap();
    let console = Console::start(&fixture, &["--allow-writes"]);
    let browser = Browser::start();
    let assert_inert = || {
        let injected = "[all('main img, dialog img').length, window.hacked ?? 0]";
        assert_eq!(browser.eval(injected), json!([0, 0]));
    };
    sign_in(&browser, &console);
    browser.wait_for_text("h3", MARKUP);
    assert_inert();
    browser.click(".owner");
    browser.wait_for_text("pre", "</pre><img src=x");
    browser.click("#node [data-key=Text]");
    browser.wait_for_text("pre", &format!("</pre>{MARKUP}\\u{{1b}}"));
    assert_inert();
    let injection = "(() => { try { document.body.innerHTML = '<b>' } catch { return 1 } })()";
    assert_eq!(browser.eval(injection), 1, "the policy forbids markup");

    browser.press("u");
    browser.wait_for("all('.crumbs a').length === 3");
    browser.press("u");
    browser.wait_for_text(".list", "z\\u{202e}txt.exe");
    for key in ["j", "j", ENTER] {
        browser.press(key);
    }
    browser.wait_for_text("pre", "\"id\": 9007199254740993");
    browser.reload();
    browser.click("#node .chips a:last-child");
    browser.wait_for_text("pre", "00000000  7b 22 69 64");

    browser.click("#edit");
    browser.type_into("textarea", " 21");
    client.set_data(&disguised, MARKUP).await.unwrap();
    browser.click("dialog .primary");
    browser.click_button("Save anyway");
    browser.wait_for_text("dialog pre", MARKUP);
    assert_inert();
    browser.click("#cancel");

    browser.type_into("[name=search]", &format!("onerror{ENTER}"));
    browser.wait_for_text("h3", "1 result");
    assert_inert();
    browser.click("header a[href='#/ensemble']");
    browser.wait_for_text(".notice", "does not allow mntr");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn node_with_100000_children_is_paged_filtered_and_not_watched() {
    let fixture = Fixture::start();
    let client = Client::connect(fixture.addr.to_string()).await.unwrap();
    client.create("/big", "").await.unwrap();
    for batch in 0..100 {
        let mut multi = client.multi();
        for index in 0..1000 {
            multi.create(format!("/big/n{batch:02}{index:03}"), "");
        }
        multi.commit().await.unwrap();
    }
    let console = Console::start(&fixture, &[]);
    let browser = Browser::start();
    sign_in(&browser, &console);
    browser.wait_for_text(".notice", "Recipes and deadlocks may be missing");

    browser.open(&format!("{}#/tree?path=/big", console.base));
    browser.wait_for_text("#total", "100,000 children");
    assert!(browser.eval("all('*').length").as_u64() < Some(500));
    assert_eq!(browser.eval("all('#edit').length"), 0);
    browser.click("[rel=next]");
    browser.wait_for_text(".list", "n00050");
    browser.type_into("#filter", "n99999");
    browser.wait_for("all('.list')[0]?.textContent === 'n99999'");
    let metrics = fixture.zk_ok(&["4lw", "mntr"]);
    assert!(metrics.contains("zk_watch_count\t0\n"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn job_and_group_show_their_problems_and_can_be_filtered() {
    let fixture = Fixture::start();
    let _recipes = crate::jobs::start_recipes(&fixture).await;
    let (console, browser) = (Console::start(&fixture, &[]), Browser::start());
    sign_in(&browser, &console);
    browser.wait_for_text("[data-path='/job']", "disk\\u{1b} full");
    browser.wait_for_text("[data-path='/group']", "1 unowned");
    browser.type_into("#filter", "web-2");
    browser.wait_for("all('[data-path]').length === 1");
}
