//! Tests that the dialogs change only what the user means to change, and show every outcome.

use serde_json::json;
use testkit::proxy::RequestFate;
use testkit::wait::wait_until;
use zk_client::OpCode;

use super::Scene;
use crate::participants::{CURATOR_PREFIX, create_contender};
use crate::ui::webdriver::{BACKSPACE, ENTER, ESCAPE};

const SUBMIT: &str = "dialog .primary";

impl Scene {
    /// Creates a node, and opens its edit dialog.
    async fn edit(&self, path: &str, data: &[u8]) {
        let create = self.client.create(path, data.to_vec());
        create.await.expect("the node is new");
        self.open_node(path);
        self.browser.click("#edit");
    }

    async fn data(&self, path: &str) -> Vec<u8> {
        let node = self.client.get_data(path).await;
        node.expect("the node exists").data.to_vec()
    }

    fn input(&self) -> serde_json::Value {
        self.browser.eval("all('textarea')[0].value")
    }

    /// Resolves a conflict by reloading, and waits until the input is `expected`.
    #[track_caller]
    fn reload_input(&self, expected: &str) {
        self.browser.click_button("Discard my input and reload");
        let is_loaded = format!("all('textarea:focus')[0]?.value === '{expected}'");
        self.browser.wait_for(&is_loaded);
    }

    /// Submits the dialog, and waits until the proxy holds its request.
    fn submit_and_stall(&self, op: OpCode) {
        self.proxy.clear_requests();
        self.proxy.stall_at_request(&[op]);
        self.browser.click(SUBMIT);
        wait_until("the write is sent", || self.proxy.request_count(op) == 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn binary_data_is_edited_and_created_in_hex() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/count", &5_i32.to_be_bytes()).await;
    assert_eq!(scene.input(), "00 00 00 05");
    browser.click("[value=Text]");
    browser.wait_for_text("#size", "4 bytes, 4 invisible characters");
    browser.type_into("textarea", &format!("{BACKSPACE}6"));
    browser.click(SUBMIT);
    browser.wait_for_text("dialog .notice", "holds binary data");
    browser.click("[value=Hex]");
    assert_eq!(scene.input(), "00 00 00 36");
    browser.type_into("textarea", &BACKSPACE.repeat(2));
    browser.click(SUBMIT);
    browser.wait_for_text("dialog .notice", "it needs 4 bytes, not 3");
    browser.type_into("textarea", "0");
    browser.click(SUBMIT);
    browser.wait_for_text("dialog .notice", "pairs of hexadecimal digits");
    browser.type_into("textarea", "6");
    browser.click(SUBMIT);
    browser.wait_for_text("#outcomes", "Saved 4 bytes to /count.");
    assert_eq!(scene.data("/count").await, 6_i32.to_be_bytes());

    browser.click("#create");
    browser.type_into("[name=name]", "raw");
    browser.click("[value=Hex]");
    browser.type_into("textarea", "FF00 fe");
    browser.wait_for_text("#size", "3 bytes");
    browser.click("[value=Text]");
    browser.wait_for_text("#size", "not UTF-8");
    assert_eq!(browser.eval("all('input:checked')[0].value"), "Hex");
    browser.click(SUBMIT);
    browser.wait_for_text("#outcomes", "Created /count/raw.");
    assert_eq!(scene.data("/count/raw").await, b"\xff\x00\xfe");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn edit_keeps_byte_order_mark_and_each_line_ending() {
    const TEXT: &str = "\u{feff}a=1\r\nb=2\nc=3\rd=4\r\n";
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/conf", TEXT.as_bytes()).await;
    for control in ["[value=Hex]", "[value=Text]", SUBMIT] {
        browser.click(control);
    }
    browser.wait_for_text("#outcomes", "nothing was written");
    let node = scene.client.get_data("/conf").await.unwrap();
    assert_eq!((&*node.data, node.stat.version), (TEXT.as_bytes(), 0));

    browser.click("#edit");
    browser.type_into("textarea", &format!("e=5{ENTER}"));
    // Removes every line ending, and undoes that.
    browser.eval("['selectAll', 'delete', 'undo'].map((name) => document.execCommand(name))");
    browser.eval("all('textarea')[0].setSelectionRange(0, 0)");
    browser.press("#");
    browser.press(ENTER);
    browser.wait_for_text("#size", "29 bytes, byte order mark, mixed line endings");
    browser.click(SUBMIT);
    browser.wait_for_text("#node pre", "#\na=1\nb=2\nc=3\\u{d}d=4\n");
    let expected = "\u{feff}#\r\na=1\r\nb=2\nc=3\rd=4\r\ne=5\r\n";
    assert_eq!(scene.data("/conf").await, expected.as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn edited_lines_are_matched_to_their_original_endings() {
    let scene = Scene::start().await;
    for (original, expected) in [
        ("a", "a\nb"),
        ("a\r\n", "a\r\nb\r\n"),
        ("x=1\r\non\r\nx=2\non\n", "x=2\r\non\r\nx=2\non\n"),
        ("a\n\nb\r\n\r\n", "a\n1\n2\n\nb\r\n\r\n"),
        ("a\r\nb\r\nc\n\nd\n", "a\r\n\r\nb\r\nc\n\nd\n"),
        ("a\r\nb\nc\r\nd\n", "A\r\nc\r\nD\n"),
        ("a\r\nb\nc\r\n", "c\r\nb\na\r\n"),
        ("\u{feff}a\r\n", "\u{feff}pasted\r\n"),
        ("\u{feff}a", ""),
    ] {
        let original = json!(original);
        let edited = json!(expected.replace('\r', ""));
        let restore = format!("new Lines({original}).restore({edited})");
        let script = format!("import('/lines.js').then(({{ Lines }}) => {restore})");
        assert_eq!(scene.browser.eval(&script), expected, "{original}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn conflict_keeps_the_input_and_offers_to_overwrite_or_reload() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let client = &scene.client;
    scene.edit("/a", b"ours").await;
    browser.type_into("textarea", "!");
    client.set_data("/a", "first").await.unwrap();
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "first");
    // Only the version that the dialog shows may be overwritten.
    client.delete("/a").await.unwrap();
    client.create("/a", "second").await.unwrap();
    browser.click_button("Overwrite");
    browser.wait_for_text("dialog pre", "second");
    browser.wait_for_text("dialog", "deleted and created again");
    assert_eq!(scene.input(), "ours!");
    browser.click_button("Overwrite");
    browser.wait_for_text("#node pre", "ours!");

    browser.click("#edit");
    browser.type_into("textarea", " discarded");
    client.set_data("/a", "theirs").await.unwrap();
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "theirs");
    client.set_data("/a", "newest").await.unwrap();
    scene.reload_input("newest");
    browser.type_into("textarea", " and ours");
    browser.click(SUBMIT);
    browser.wait_for_text("#node pre", "newest and ours");

    browser.click("#delete");
    client.set_data("/a", "third").await.unwrap();
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "third");
    browser.click_button("Delete anyway");
    browser.wait_for_text("#outcomes", "Deleted /a.");
    assert_eq!(client.exists("/a").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn late_reply_goes_to_a_notice_and_not_to_the_next_dialog() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let next_dialog = "all('dialog[open]').map((e) => [e.ariaLabel, e.querySelector('.notice')])";
    scene.edit("/a", b"old").await;
    browser.type_into("textarea", "er");
    scene.submit_and_stall(OpCode::SET_DATA);
    browser.press(ESCAPE);
    browser.wait_for_text("#outcomes", "Edit /a – Waiting for the reply.");
    browser.click("#create");
    scene.client.set_data("/a", "theirs").await.unwrap();
    scene.proxy.heal();
    browser.wait_for_text("#outcomes", "(BadVersion). Nothing was changed.");
    let untouched = json!([["Add a child to /a", null]]);
    assert_eq!(browser.eval(next_dialog), untouched);

    browser.click("#cancel");
    browser.click_button("Reopen");
    assert_eq!(scene.input(), "older");
    scene.reload_input("theirs");
    browser.type_into("textarea", "!");
    scene.submit_and_stall(OpCode::SET_DATA);
    browser.click("#cancel");
    browser.click("#create");
    scene.proxy.heal();
    browser.wait_for_text("#outcomes", "Saved 7 bytes to /a.");
    assert_eq!(browser.eval(next_dialog), untouched);
    assert_eq!(browser.eval("all('#outcomes .notice').length"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn unknown_outcome_stays_visible_after_its_dialog_is_closed() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/a", b"old").await;
    browser.type_into("textarea", "er");
    (scene.proxy).disconnect_at_request(OpCode::SET_DATA, 1, RequestFate::Delivered);
    browser.click(SUBMIT);
    browser.wait_for_text("dialog", "may have taken effect");
    browser.press(ESCAPE);
    browser.wait_for_text("#outcomes", "may have taken effect");
    browser.wait_for_text("#node pre", "older");
    assert_eq!(scene.proxy.request_count(OpCode::SET_DATA), 1);

    // Restoring the old value is now a change.
    browser.click_button("Reopen");
    browser.type_into("textarea", &BACKSPACE.repeat(2));
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "older");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn replacing_json_with_other_text_needs_confirmation() {
    const JSON: &str = "\u{feff}{\"a\": 1}";
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/conf", JSON.as_bytes()).await;
    browser.type_into("textarea", BACKSPACE);
    browser.click(SUBMIT);
    browser.wait_for_text("dialog", "holds valid JSON");
    browser.press(ENTER);
    browser.type_into("textarea", "0}");
    assert_eq!(scene.data("/conf").await, JSON.as_bytes());
    browser.click(SUBMIT);
    browser.wait_for_text("#node pre", "\"a\": 10");

    browser.click("#edit");
    browser.type_into("textarea", ",");
    browser.click(SUBMIT);
    browser.click_button("Save anyway");
    browser.wait_for_text("#node pre", "{\"a\": 10},");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn deleting_a_held_node_names_its_holder_first() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let client = &scene.client;
    for (prefix, owner) in [
        ("/m/{}lock-", "ada"),
        ("/e/{}latch-", "bob"),
        ("/s/leases/{}lease-", "eve"),
    ] {
        create_contender(client, &prefix.replace("{}", CURATOR_PREFIX), owner).await;
    }
    create_contender(client, "/other/claim-", "").await;
    let session = client.session_id();
    for (parent, warning) in [
        ("/m", format!("ada (session {session}) holds the mutex /m ")),
        (
            "/e",
            format!("bob (session {session}) holds the leader latch"),
        ),
        (
            "/s/leases",
            format!("eve (session {session}) holds the semaphore /s "),
        ),
        ("/other", format!("Session {session} owns this node")),
    ] {
        let name = scene.fixture.zk_ok(&["ls", parent]);
        let path = format!("{parent}/{}", name.trim());
        scene.open_node(&path);
        browser.click("#delete");
        browser.wait_for_text("dialog", &warning);
        assert_eq!(browser.eval("all('dialog .primary')[0].disabled"), true);
        browser.click_button("Delete anyway");
        browser.wait_for_text("#outcomes", &format!("Deleted {path}."));
        assert_eq!(client.exists(&path).await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn dialog_does_not_write_once_the_url_names_another_node() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/a", b"old").await;
    browser.type_into("textarea", "er");
    browser.eval("location.assign('#/tree?path=/zookeeper')");
    browser.click(SUBMIT);
    browser.wait_for_text("dialog", "The page no longer shows /a");
    assert_eq!(scene.data("/a").await, b"old");
    assert_eq!(scene.input(), "older");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn second_click_of_a_double_click_confirms_nothing() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.client.create("/a", "").await.unwrap();
    scene.open_node("/a");
    browser.click("#delete");
    browser.click_again(SUBMIT);
    assert_eq!(
        browser.eval("all('dialog[open] #cancel')[0].textContent"),
        "Cancel"
    );
    assert_eq!(scene.proxy.request_count(OpCode::DELETE), 0);
    browser.click(SUBMIT);
    browser.wait_for_text("#outcomes", "Deleted /a.");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn escape_and_reload_ask_before_they_drop_input() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    let asks_on_reload = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))";
    scene.edit("/a", b"old").await;
    assert_eq!(browser.eval(asks_on_reload), false);
    browser.press(ESCAPE);
    browser.wait_for("all('dialog').length === 0");

    browser.click("#edit");
    browser.type_into("textarea", "er");
    scene.client.set_data("/a", "theirs").await.unwrap();
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "theirs");
    assert_eq!(browser.eval(asks_on_reload), true);
    for _ in 0..2 {
        browser.press(ESCAPE);
        browser.close_prompt(false);
        assert_eq!(scene.input(), "older");
    }
    browser.press(ESCAPE);
    browser.close_prompt(true);
    browser.wait_for("all('dialog').length === 0");
    assert_eq!(browser.eval(asks_on_reload), false);

    browser.click("#create");
    browser.type_into("[name=name]", "child");
    assert_eq!(browser.eval(asks_on_reload), true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn escape_asks_every_time_while_the_focus_is_outside_the_dialog() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/a", b"old").await;
    browser.type_into("textarea", "er");
    for _ in 0..3 {
        browser.eval("document.activeElement.blur()");
        browser.press(ESCAPE);
        browser.close_prompt(false);
        assert_eq!(scene.input(), "older");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn reload_keeps_the_input_if_the_node_is_gone() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    scene.edit("/a", b"old").await;
    browser.type_into("textarea", "er");
    scene.client.set_data("/a", "theirs").await.unwrap();
    browser.click(SUBMIT);
    browser.wait_for_text("dialog pre", "theirs");
    scene.client.delete("/a").await.unwrap();
    browser.click_button("Discard my input and reload");
    browser.wait_for_text("dialog .bad", "cannot be read again");
    browser.type_into("textarea", "!");
    assert_eq!(scene.input(), "older!");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn spaces_around_a_name_are_visible() {
    let scene = Scene::start().await;
    let browser = &scene.browser;
    for path in ["/app", "/app/ cfg", "/app/a b", "/app/cfg", "/app/cfg "] {
        scene.client.create(path, "").await.unwrap();
    }
    browser.open(&format!("{}#/tree?path=/app", scene.console.base));
    browser.click(".list [data-key='cfg ']");
    let names = browser.eval("all('.list .name').map((e) => e.textContent)");
    assert_eq!(names, json!(["\\u{20}cfg", "a b", "cfg", "cfg\\u{20}"]));
    browser.wait_for_text(".crumbs", "cfg\\u{20}");
    browser.click("#node[data-key='/app/cfg '] #delete");
    browser.wait_for_text("dialog h3", "Delete /app/cfg\\u{20}");
}
