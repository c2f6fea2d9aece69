//! Tests that the page keeps the user's place: the filter, the focus and the scroll position.

use super::Scene;
use crate::ui::webdriver::{ARROW_DOWN, ENTER, TAB};

impl Scene {
    /// Selects the row `key`, whose node is at `path`, and deletes it.
    #[track_caller]
    fn delete_row(&self, key: &str, path: &str) {
        let browser = &self.browser;
        browser.click(&format!(".list [data-key='{key}']"));
        browser.click(&format!("#node[data-key='{path}'] #delete"));
        browser.click("dialog .primary");
        browser.wait_for_text("#outcomes", &format!("Deleted {path}."));
        browser.wait_for(&format!("all('.list [data-key=\"{key}\"]').length === 0"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn delete_keeps_the_filter_page_and_search() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.create_children("/big", 200).await;
    browser.open(&format!("{}#/tree?path=/big", scene.console.base));
    browser.wait_for_text("#total", "200 children");
    browser.type_into("#filter", "n1");
    browser.wait_for_text(".pager", "Page 1 of 2");
    browser.click("[rel=next]");
    scene.delete_row("n160", "/big/n160");
    assert_eq!(browser.eval("all('#filter')[0].value"), "n1");
    browser.wait_for_text(".pager", "Page 2 of 2");
    browser.wait_for_text(".list :focus", "n161");

    browser.type_into("[name=search]", &format!("n07{ENTER}"));
    browser.wait_for_text("h3", "10 results");
    scene.delete_row("/big/n079", "/big/n079");
    browser.wait_for_text("h3", "9 results");
    browser.wait_for_text(".list :focus", "/big/n078");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn focus_stays_in_the_view_after_an_action() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.client.create("/a", "").await.unwrap();
    scene.open_node("/a");
    browser.click("#edit");
    browser.type_into("textarea", "data");
    browser.click("dialog .primary");
    browser.wait_for_text("#node pre", "data");
    browser.wait_for_text("button:focus", "Edit data");
    browser.type_into("#outcomes button", ENTER);
    browser.wait_for_text("button:focus", "Edit data");

    browser.click("#create");
    browser.type_into("[name=name]", &format!("child{ENTER}"));
    browser.wait_for_text(".list :focus", "child");
    scene.delete_row("child", "/a/child");
    browser.wait_for_text(".crumbs :focus", "a");
    // After a click, no control may take the next key unseen.
    browser.click_button("Dismiss");
    assert_eq!(browser.eval("document.activeElement.tagName"), "BODY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn new_page_starts_at_its_top() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    browser.resize(800, 400);
    scene.show_locks(100).await;
    browser.click("[rel=next]");
    browser.wait_for_visible("[data-path='/locks/n060']");
    assert_eq!(browser.eval("document.activeElement.rel"), "next");

    browser.eval("scrollTo(0, 1000)");
    browser.press("3");
    browser.wait_for_text("#servers", "standalone");
    assert_eq!(browser.eval("scrollY"), 0);

    browser.open(&format!("{}#/tree?path=/locks", scene.console.base));
    browser.wait_for_text(".list", "n049");
    browser.eval("all('.list a').at(-1).scrollIntoView()");
    browser.click("[rel=next]");
    browser.wait_for_visible(".list [data-key=n050]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn list_is_one_tab_stop_and_arrows_reach_every_link() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let focused = "document.activeElement.textContent";
    scene.show_locks(61).await;
    for (route, rows) in [
        ("recipes", ["/locks/n000", "(no data)", "/locks/n001"]),
        ("tree?path=/locks", ["n0001 ›", "n0011 ›", "n0021 ›"]),
    ] {
        browser.open(&format!("{}#/{route}", scene.console.base));
        browser.wait_for_text("main", rows[2]);
        browser.press("/");
        for (key, row) in [TAB, ARROW_DOWN, ARROW_DOWN].into_iter().zip(rows) {
            browser.press(key);
            assert_eq!(browser.eval(focused), row);
        }
        browser.press(TAB);
        assert_eq!(browser.eval(focused), "Next");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn keys_resume_where_the_focused_row_was() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let focused = "document.activeElement.textContent";
    scene.create_children("/items", 10).await;
    browser.open(&format!("{}#/tree?path=/items", scene.console.base));
    browser.wait_for_text(".list", "n009");
    browser.eval("all('.list a')[4].focus()");
    for (row, key) in [(4, TAB), (5, ARROW_DOWN), (6, "j")] {
        let deleted = scene.client.delete(format!("/items/n00{row}"));
        deleted.await.unwrap();
        browser.wait_for("document.activeElement === document.body");
        browser.press(key);
        assert_eq!(browser.eval(focused), format!("n00{}", row + 1));
    }
}
