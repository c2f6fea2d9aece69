//! Tests that the page shows what its URL names, and does not pass old data off as current.

use serde_json::json;
use zk_client::CreateMode;

use super::{Scene, sign_in};
use crate::participants::{CURATOR_PREFIX, create_contender, create_unreadable_contender};
use crate::support::{Fixture, assert_contains};
use crate::ui::Console;
use crate::ui::webdriver::{Browser, ENTER, ESCAPE};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn frozen_server_marks_the_data_as_stale_and_hides_the_previous_node() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.client.create("/a", "first").await.unwrap();
    scene.client.create("/b", "second").await.unwrap();
    scene.open_node("/a");
    scene.proxy.blackhole(true);
    // Only a connection that the client has not given up on has this state.
    browser.wait_for_text("#connection", "Not responding");
    browser.wait_for_text("main.stale pre", "first");

    browser.click(".list [data-key=b]");
    browser.wait_for_text(".crumbs a:last-child", "b");
    assert_eq!(browser.eval("all('pre, #edit, #delete').length"), 0);
    browser.press("3");
    browser.wait_for_text("#servers", "unreachable");
    browser.eval("history.back()");
    scene.proxy.heal();
    browser.wait_for_text("main:not(.stale) pre", "second");
    browser.wait_for_text("#connection", "Connected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn cards_from_before_an_outage_stay_stale_until_they_are_replaced() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    // With this many, the pause between two reports outlasts a short outage.
    scene.show_locks(200).await;
    for (owner, is_disconnected) in [("after a freeze", false), ("after a reconnect", true)] {
        if is_disconnected {
            scene.proxy.refuse(true);
            scene.proxy.disconnect_all();
            browser.wait_for_text("#connection", "Disconnected");
        } else {
            scene.proxy.blackhole(true);
            browser.wait_for_text("#connection", "Not responding");
        }
        let prefix = format!("/locks/n000/{CURATOR_PREFIX}lock-");
        create_contender(&scene.client, &prefix, owner).await;
        scene.proxy.heal();
        if is_disconnected {
            // The new page has not seen the outage.
            (scene.console).wait_for("status", |status| status["state"] == "connected");
            browser.reload();
        }
        browser.wait_for("all('main:not(.stale) [data-path]').length > 0");
        let text = browser.eval("all('[data-path]')[0].textContent");
        assert!(text.as_str().unwrap().contains(owner), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn escape_leaves_a_box_with_the_text_that_is_in_effect() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.show_locks(3).await;
    for (route, input, text, rows) in [
        ("recipes", "#filter", "n001", "[data-path]"),
        ("tree?path=/locks", "#filter", "n001", ".list a"),
        ("tree", "[name=search]", "n002", ".list [data-key$=n002]"),
    ] {
        browser.open(&format!("{}#/{route}", scene.console.base));
        browser.wait_for_text(".list a, .chips a", "");
        browser.type_into(input, &format!("{text}{ENTER}"));
        browser.wait_for(&format!("all('{rows}').length === 1"));
        browser.press(ESCAPE);
        assert_eq!(browser.eval(&format!("all('{input}')[0].value")), text);
        browser.press("j");
        browser.wait_for_text(":focus", text);
    }
}

#[test]
#[ignore = "needs Chromium and chromedriver"]
fn frozen_console_marks_the_data_as_stale() {
    let fixture = Fixture::start();
    let console = Console::start(&fixture, &[]);
    let browser = Browser::start();
    sign_in(&browser, &console);
    browser.wait_for_text("main", "No recipes found");
    console.process.signal("STOP");
    browser.wait_for_text("#alerts", "zk ui is not responding");
    browser.wait_for_text("main.stale", "No recipes found");
    console.process.signal("CONT");
    browser.wait_for_text("main:not(.stale)", "No recipes found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn search_results_belong_to_the_text_in_the_box() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let text = "all('[name=search]')[0].value";
    for path in ["/apple", "/apricot"] {
        scene.client.create(path, "").await.unwrap();
    }
    scene.open_node("/apple");
    browser.type_into("[name=search]", &format!("ap{ENTER}"));
    browser.wait_for_text("h3", "2 results");
    browser.type_into("[name=search]", "r");
    browser.wait_for("!all('h3').some((e) => e.textContent.includes('result'))");

    browser.eval("document.activeElement.blur()");
    scene.client.set_data("/apple", "refreshed").await.unwrap();
    browser.wait_for_text("pre", "refreshed");
    assert_eq!(browser.eval(text), "apr");
    browser.reload();
    browser.wait_for_text("pre", "refreshed");
    assert_eq!(browser.eval(text), "apr");

    scene.proxy.blackhole(true);
    browser.type_into("[name=search]", ENTER);
    browser.wait_for_text("h3", "Search");
    assert_eq!(browser.eval("all('.list a').length"), 0);
    scene.proxy.heal();
    browser.wait_for("all('.list')[0]?.textContent === '/apricot'");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn blocked_lock_comes_first_and_filter_finds_its_last_waiter() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    for index in 0..70 {
        let held = format!("/held/n{index:02}/{CURATOR_PREFIX}lock-");
        create_contender(&scene.client, &held, "alone").await;
        let contended = format!("/z/{CURATOR_PREFIX}lock-");
        create_contender(&scene.client, &contended, &format!("worker-{index}")).await;
    }
    browser.wait_for_text(".pager", "Page 1 of 2");
    browser.wait_for("all('[data-path]')[0].dataset.path === '/z'");
    browser.click("[rel=next]");
    browser.wait_for_text("h3", "/held/n69");

    browser.type_into("#filter", "Worker-69");
    let owners = "all('.owner').map((e) => e.textContent.replace('worker-', '')).join()";
    browser.wait_for(&format!("{owners} === '0,1,2,69'"));
    let places = "all('.place').map((e) => e.textContent).join()";
    assert_eq!(browser.eval(places), "0,1,2,69");
    browser.wait_for_text("[data-path='/z']", "Showing 4 of 70.");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn cards_say_who_is_who_and_the_filter_finds_their_words() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let (ada, bob) = (&scene.client, &scene.fixture.client().await);
    for (client, name, owner) in [
        (ada, "a/{}lock-", "ada"),
        (bob, "b/{}lock-", "bob"),
        (ada, "b/{}lock-", "ada"),
        (bob, "a/{}lock-", "bob"),
        (ada, "rw/{}__READ__", "report"),
        (ada, "rw/{}__READ__", "backup"),
        (bob, "w/{}__WRIT__", "import"),
        (ada, "gate/5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7", ""),
    ] {
        let path = format!("/{}", name.replace("{}", CURATOR_PREFIX));
        if owner.is_empty() {
            let create = client.create(path, "").mode(CreateMode::Ephemeral);
            create.with_parents().await.unwrap();
        } else {
            create_contender(client, &path, owner).await;
        }
    }
    create_unreadable_contender(ada, &format!("/secret/{CURATOR_PREFIX}lock-")).await;
    let (first, second) = (ada.session_id(), bob.session_id());
    let wait = format!("ada ({first}) waits for /b, held by bob ({second})");
    browser.wait_for_text(".deadlock", &wait);
    browser.wait_for_text("[data-path='/secret']", "session unknownage unknown");
    for (word, paths) in [
        ("deadlock", "/a,/b"),
        ("closed", "/gate"),
        ("reader", "/rw"),
        ("writer", "/w"),
        ("unreadable", "/secret"),
    ] {
        browser.open(&format!("{}#/recipes?filter={word}", scene.console.base));
        let shown = "all('[data-path]').map((e) => e.dataset.path).join()";
        browser.wait_for(&format!("{shown} === '{paths}'"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn cards_mark_the_stuck_locks_that_explain_reports() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let ada = &scene.client;
    let bob = &scene.fixture.client().await;
    let eve = &scene.fixture.client().await;
    for (lock, clients) in [("a", [ada, bob]), ("b", [bob, ada]), ("behind", [ada, eve])] {
        for client in clients {
            create_contender(client, &format!("/{lock}/{CURATOR_PREFIX}lock-"), "").await;
        }
    }
    let create = ada.create("/orphan/x-lock-0000000001", "cron");
    create.with_parents().await.unwrap();
    create_unreadable_contender(ada, "/secret/x-lock-").await;

    browser.wait_for_text("[data-path='/behind'] .card-head", "holder deadlocked");
    let text = scene.fixture.run_ok("explain /behind");
    assert_contains(&text, "possible deadlock");

    let remark = "no session (remains until deleted)";
    browser.wait_for_text("[data-path='/orphan']", remark);
    browser.wait_for_text("[data-path='/orphan'] .badge.warn", "holds");
    assert_contains(&scene.fixture.run_ok("explain /orphan"), remark);

    let skipped = "Skipped 1 unreadable path (NoAuth): /secret/x-lock-0000000000.";
    browser.wait_for_text(".notice", skipped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn double_barrier_has_the_round_and_members_that_explain_shows() {
    const UUID: &str = "870f69b4-5e3c-4dcb-94b0-278556d7761f";
    let scene = Scene::start().await;
    let kazoo_name = UUID.replace('-', "");
    for (path, mode) in [
        (format!("/kazoo/{kazoo_name}"), CreateMode::Ephemeral),
        (format!("/open/{UUID}"), CreateMode::Ephemeral),
        ("/open/ready".to_owned(), CreateMode::Persistent),
        ("/stale/ready".to_owned(), CreateMode::Persistent),
        (format!("/stale/{UUID}"), CreateMode::Ephemeral),
    ] {
        let create = scene.client.create(path, "").mode(mode);
        create.with_parents().await.unwrap();
    }
    for (path, text) in [
        ("/kazoo", "Closed, 1 arrived."),
        ("/open", "Open, 1 arrived."),
        ("/stale", "1 arrived. The round may be over"),
    ] {
        (scene.browser).wait_for_text(&format!("[data-path='{path}']"), text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn linked_child_and_new_child_are_revealed() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.create_children("/big", 300).await;
    scene.open_node("/big/n249");
    browser.wait_for_text(".pager", "Page 5 of 6");
    browser.wait_for_visible(".list [data-key=n249][aria-current]");
    for page in (1..5).rev() {
        browser.click("[rel=prev]");
        browser.wait_for_text(".pager", &format!("Page {page} of 6"));
    }

    browser.press("u");
    browser.wait_for_text("#node[data-key='/big']", "numChildren300");
    browser.click("#create");
    browser.type_into("[name=name]", &format!("n000{ENTER}"));
    let error = "/big/n000: the node already exists (NodeExists); choose another name, or edit \
                 that node. Nothing was changed.";
    browser.wait_for(&format!(
        "all('dialog .bad')[0]?.textContent === {}",
        json!(error)
    ));
    browser.eval("all('[name=name]')[0].value = ''");
    browser.type_into("[name=name]", &format!("zebra{ENTER}"));
    browser.wait_for_visible(".list [data-key=zebra][aria-current]");
}

#[test]
#[ignore = "needs Chromium and chromedriver"]
fn last_error_of_a_demo_application_clears() {
    let console = Console::start(&Fixture::start(), &["--demo"]);
    let browser = Browser::start();
    sign_in(&browser, &console);
    browser.wait_for_text("[data-path='/semaphores/gpus']", "holds");
    browser.press("3");
    // Those that hold a lease lose it.
    for number in 1..=3 {
        browser.click(&format!("[data-key=trainer-{number}] [data-action=expire]"));
    }
    let has_error = "all('[data-key^=trainer] .error').some((e) => e.textContent !== '–')";
    browser.wait_for(has_error);
    browser.wait_for(&format!("!{has_error}"));
}
