//! Tests for `zk edit`, with a shell script as the editor.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

/// A shell script that acts as the editor. It is stored in a temporary directory that also serves
/// as the `TMPDIR` of `zk`.
struct FakeEditor {
    dir: TempDir,
    script_path: PathBuf,
}

impl FakeEditor {
    fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let script_path = dir.path().join("editor");
        fs::write(&script_path, format!("#!/bin/sh\n{script}\n"))
            .expect("the script can be written");
        fs::set_permissions(&script_path, PermissionsExt::from_mode(0o700))
            .expect("the test owns the script");
        Self { dir, script_path }
    }

    fn edit(&self, fixture: &Fixture, path: &str) -> Command {
        let mut command = zk(fixture.addr, &["edit", path]);
        command
            .env_remove("VISUAL")
            .env("EDITOR", &self.script_path)
            .env("TMPDIR", self.dir.path());
        command
    }

    /// Runs `zk edit` and returns its exit status and combined output.
    fn run_edit(&self, fixture: &Fixture, path: &str) -> (i32, String) {
        let output = self.edit(fixture, path).output().expect("zk starts");
        let combined = [output.stdout, output.stderr].concat();
        let combined = String::from_utf8(combined).expect("the output is UTF-8");
        (
            output.status.code().expect("zk is not killed by a signal"),
            combined,
        )
    }

    /// Returns the temporary files that `zk` left behind.
    fn leftover_files(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.path()).expect("the directory is readable");
        let files = files.map(|file| file.expect("the entry is readable").path());
        files.filter(|file| *file != self.script_path).collect()
    }
}

#[test]
fn edit_writes_node_only_when_data_changed() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/config", r#"{"a":1}"#]);
    let check_draft =
        r#"test "$(find "$1" -perm 600)" && case $1 in *-config.json) ;; *) exit 3;; esac && "#;
    let editor = FakeEditor::new(&format!(
        r#"{check_draft} text=$(sed 's/1/2/' "$1") && echo "$text" > "$1""#
    ));
    let written = "/config: written as version 1\n".to_owned();
    assert_eq!(editor.run_edit(&fixture, "/config"), (0, written));
    // The trailing newline added by the editor is stripped.
    assert_eq!(fixture.zk_ok(&["get", "/config"]), r#"{"a":2}"#);
    let unchanged = "/config: unchanged\n".to_owned();
    assert_eq!(editor.run_edit(&fixture, "/config"), (0, unchanged));
    assert!(fixture.run_ok("stat /config").contains("dataVersion = 1\n"));
    assert_eq!(editor.leftover_files(), Vec::<PathBuf>::new());

    let missing = editor.run_edit(&fixture, "/missing");
    assert_eq!(missing.0, 1, "{}", missing.1);
}

#[test]
fn edit_does_not_overwrite_recreated_node() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/config", "mine"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let recreate = format!("{zk} delete /config; {zk} create /config theirs");
    let editor = FakeEditor::new(&format!("{recreate}; echo better > \"$1\""));
    let (status, output) = editor.run_edit(&fixture, "/config");
    assert_eq!((status, editor.leftover_files().len()), (1, 1), "{output}");
    assert!(output.contains("deleted and recreated"), "{output}");
    fixture.assert_prints("get /config", "theirs");
}

#[test]
fn edit_keeps_temp_file_after_conflict_or_editor_failure() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/config", "mine"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let conflicting = FakeEditor::new(&format!("{zk} set /config theirs; echo better > \"$1\""));
    let (status, output) = conflicting.run_edit(&fixture, "/config");
    let drafts = conflicting.leftover_files();
    assert_eq!((status, drafts.len()), (1, 1), "{output}");
    let file = drafts[0].display();
    assert_eq!(
        output,
        format!(
            "zk: /config: another client modified the node during the edit (BadVersion); use `get` to see the current data; your changes are saved in {file}; to apply them, run: set /config --file {file}\n"
        )
    );
    assert_eq!(fs::read(&drafts[0]).unwrap(), b"better\n");
    fixture.assert_prints("get /config", "theirs");

    let failing = FakeEditor::new("echo better > \"$1\"; exit 3");
    let (status, output) = failing.run_edit(&fixture, "/config");
    assert_eq!((status, failing.leftover_files().len()), (1, 1));
    assert!(output.contains(" failed: exit status: 3; "), "{output}");
    // The temporary file is not kept if it was not modified.
    let aborting = FakeEditor::new("exit 3");
    assert_eq!(aborting.run_edit(&fixture, "/config").0, 1);
    assert_eq!(aborting.leftover_files(), Vec::<PathBuf>::new());
    fixture.assert_prints("get /config", "theirs");
}

/// Many editors treat Ctrl-C as an ordinary key, so `zk` must not exit when the user presses it.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn ctrl_c_reaches_editor_without_aborting_edit() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/config", "before"]);
    let script = "trap 'echo after > \"$1\"; exit 0' INT\necho editing\nwhile :; do sleep 1; done";
    let editor = FakeEditor::new(script);
    let mut terminal = Terminal::start(&editor.edit(&fixture, "/config"));
    terminal.wait_for_text("editing");
    terminal.send_keys("\x03");
    terminal.wait_for_text("/config: written as version 1");
    assert_eq!(terminal.wait(), 0);
    fixture.assert_prints("get /config", "after");
}

#[test]
fn edit_keeps_temp_file_when_node_is_deleted() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/my file", "x"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let editor = FakeEditor::new(&format!("echo y > \"$1\" && {zk} delete '/my file'"));
    let (status, output) = editor.run_edit(&fixture, "/my file");
    let [draft] = &editor.leftover_files()[..] else {
        panic!("expected exactly one leftover file: {output}");
    };
    let draft = draft.display();
    let expected = format!(
        "another client deleted the node during the edit (NoNode); your changes are saved in \
         {draft}; to apply them, run: create '/my file' --file {draft}"
    );
    assert_eq!((status, output), (1, format!("zk: /my file: {expected}\n")));

    fixture.zk_ok(&["create", "/a", "x"]);
    let editor = FakeEditor::new("rm \"$1\"");
    let expected = "zk: /a: the temporary file no longer exists after the editor exited; nothing was written\n".to_owned();
    assert_eq!(editor.run_edit(&fixture, "/a"), (1, expected));
}

#[test]
fn editor_command_may_include_variables_and_options() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "x"]);
    let editor = FakeEditor::new("test \"$1\" = --wait && echo $WORD > \"$2\"");
    let mut command = editor.edit(&fixture, "/a");
    command.env(
        "EDITOR",
        format!("WORD=y {} --wait", editor.script_path.display()),
    );
    assert!(command.status().expect("zk starts").success());
    fixture.assert_prints("get /a", "y");
}
