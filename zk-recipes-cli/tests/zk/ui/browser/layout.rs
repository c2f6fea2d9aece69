//! Tests of small windows and of the keyboard focus.

use super::Scene;
use crate::participants::{CURATOR_PREFIX, create_contender};
use crate::ui::webdriver::ENTER;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn deadlock_and_children_are_readable_in_a_small_window() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let ada = &scene.client;
    let bob = &scene.fixture.client().await;
    for (client, lock) in [(ada, "a"), (bob, "b"), (ada, "b"), (bob, "a")] {
        let prefix = format!("/production/locks/{lock}/{CURATOR_PREFIX}lock-");
        create_contender(client, &prefix, "billing.eu-west.example").await;
    }
    browser.resize(375, 320);
    browser.wait_for_text(".deadlock", "waits for");
    let parts = "all('.deadlock :is(.card-head > *, td)').map((e) => e.getBoundingClientRect())";
    browser.wait_for(&format!(
        "{parts}.every((box) => box.right <= 375 - 24 && box.height < 130)"
    ));
    assert_eq!(browser.eval("document.body.scrollWidth <= 375"), true);

    scene.create_children("/big", 60).await;
    scene.open_node("/big/n020");
    browser.wait_for("all('.list')[0]?.clientHeight >= 150");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn focus_stays_on_its_node_when_rows_shift() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let client = &scene.client;
    let focused = "document.activeElement.textContent";
    let contend = async |lock: &str| {
        create_contender(client, &format!("/locks/{lock}/{CURATOR_PREFIX}lock-"), "").await
    };
    contend("b").await;
    contend("c").await;
    browser.wait_for("all('[data-path]').length === 2");
    browser.press("j");
    browser.press("j");
    contend("a").await;
    browser.wait_for("all('[data-path]').length === 3");
    assert_eq!(browser.eval(focused), "/locks/c");
    // A waiter moves the focused card to the front.
    contend("c").await;
    browser.wait_for("all('[data-path]')[0].dataset.path === '/locks/c'");
    assert_eq!(browser.eval(focused), "/locks/c");

    scene.create_children("/items", 3).await;
    scene.open_node("/items/n002");
    browser.press("j");
    browser.press("j");
    client.delete("/items/n000").await.unwrap();
    browser.wait_for("all('.list a').length === 2");
    assert_eq!(browser.eval(focused), "n001");
    browser.press(ENTER);
    browser.wait_for_text(".crumbs", "n001");
    client.delete("/items/n001").await.unwrap();
    browser.wait_for("all('.list a').length === 1");
    assert_eq!(browser.eval("document.activeElement.tagName"), "BODY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn page_follows_the_focused_row() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let focused = "document.activeElement.textContent";
    let contend = async |lock: &str| {
        create_contender(&scene.client, &format!("/{lock}/{CURATOR_PREFIX}lock-"), "").await
    };
    for index in 0..60 {
        contend(&format!("locks/n{index:02}")).await;
    }
    browser.wait_for("all('[data-path]').length === 60");
    browser.eval("all('[data-item]').at(-1).focus()");
    contend("locks/a").await;
    browser.wait_for_text(".pager", "Page 2 of 2");
    assert_eq!(browser.eval(focused), "/locks/n59");

    scene.create_children("/items", 50).await;
    scene.open_node("/items/n048");
    browser.eval("all('[data-item]').at(-1).focus()");
    scene.client.create("/items/a", "").await.unwrap();
    browser.wait_for_text(".pager", "Page 2 of 2");
    assert_eq!(browser.eval(focused), "n049");
    // A new URL takes precedence over the focus.
    browser.eval("location.assign('#/tree?path=/items&page=0')");
    browser.wait_for_text(".pager", "Page 1 of 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn cards_stay_in_place_while_a_large_report_ages() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.show_locks(200).await;
    let top = "all('.grid')[0].offsetTop";
    browser.wait_for("all('#age *').length === 0");
    let before = browser.eval(top);
    browser.wait_for_text("#age", "Updated");
    assert_eq!(browser.eval(top), before);
}
