//! `edit`: data in an editor, which is a script here.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

/// A folder for the files of `zk`, and in it an editor that does this with `$1`.
struct FakeEditor {
    dir: TempDir,
    script_path: PathBuf,
}

impl FakeEditor {
    fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let script_path = dir.path().join("editor");
        fs::write(&script_path, format!("#!/bin/sh\n{script}\n")).expect("a file");
        fs::set_permissions(&script_path, PermissionsExt::from_mode(0o700)).expect("it is ours");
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

    /// The exit status and what is printed.
    fn run_edit(&self, fixture: &Fixture, path: &str) -> (i32, String) {
        let output = self.edit(fixture, path).output().expect("zk starts");
        let combined = [output.stdout, output.stderr].concat();
        let combined = String::from_utf8(combined).expect("text");
        (output.status.code().expect("it ends by itself"), combined)
    }

    /// What `zk` has left behind.
    fn leftover_files(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.path()).expect("a folder");
        let files = files.map(|file| file.expect("a file").path());
        files.filter(|file| *file != self.script_path).collect()
    }
}

#[test]
fn edit_writes_node_only_when_data_changed() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/config", r#"{"a":1}"#]);
    let check_draft =
        r#"test "$(stat -c %a "$1")" = 600 && case $1 in *-config.json) ;; *) exit 3;; esac && "#;
    let editor = FakeEditor::new(&format!(
        r#"{check_draft} sed -i 's/1/2/' "$1" && echo >> "$1""#
    ));
    let written = "/config: written as version 1\n".to_owned();
    assert_eq!(editor.run_edit(&fixture, "/config"), (0, written));
    // The editor has added a line end.
    assert_eq!(fixture.zk_ok(&["get", "/config"]), r#"{"a":2}"#);
    let unchanged = "/config: unchanged\n".to_owned();
    assert_eq!(editor.run_edit(&fixture, "/config"), (0, unchanged));
    assert!(
        fixture
            .zk_ok(&["stat", "/config"])
            .contains("dataVersion = 1\n")
    );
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
    assert!(output.contains("deleted and created again"), "{output}");
    assert_eq!(fixture.zk_ok(&["get", "/config"]), "theirs");
}

#[test]
fn edit_keeps_draft_after_conflict_or_editor_failure() {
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
            "zk: /config: somebody else has written it meanwhile, and get shows what; your text is in {file}; \
             set /config --file {file} writes it\n"
        )
    );
    assert_eq!(fs::read(&drafts[0]).unwrap(), b"better\n");
    assert_eq!(fixture.zk_ok(&["get", "/config"]), "theirs");

    let failing = FakeEditor::new("echo better > \"$1\"; exit 3");
    let (status, output) = failing.run_edit(&fixture, "/config");
    assert_eq!((status, failing.leftover_files().len()), (1, 1));
    assert!(output.contains("has failed: exit status: 3; "), "{output}");
    // There is nothing to keep.
    let aborting = FakeEditor::new("exit 3");
    assert_eq!(aborting.run_edit(&fixture, "/config").0, 1);
    assert_eq!(aborting.leftover_files(), Vec::<PathBuf>::new());
    assert_eq!(fixture.zk_ok(&["get", "/config"]), "theirs");
}

/// Ctrl-C is a key like others in many editors.
#[test]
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
    assert_eq!(fixture.zk_ok(&["get", "/config"]), "after");
}

#[test]
fn edit_keeps_draft_when_node_is_deleted() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/my file", "x"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let editor = FakeEditor::new(&format!("echo y > \"$1\" && {zk} delete '/my file'"));
    let (status, output) = editor.run_edit(&fixture, "/my file");
    let [draft] = &editor.leftover_files()[..] else {
        panic!("no file is left: {output}");
    };
    let draft = draft.display();
    let expected = format!(
        "somebody else has deleted it meanwhile; your text is in {draft}; create '/my file' --file {draft} writes it"
    );
    assert_eq!((status, output), (1, format!("zk: /my file: {expected}\n")));

    fixture.zk_ok(&["create", "/a", "x"]);
    let editor = FakeEditor::new("rm \"$1\"");
    let expected = "zk: /a: the editor has left no file; nothing was written\n".to_owned();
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
    assert_eq!(fixture.zk_ok(&["get", "/a"]), "y");
}
