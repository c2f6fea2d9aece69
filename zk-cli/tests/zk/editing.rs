//! `edit`: data in an editor, which is a script here.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

/// A folder for the files of `zk`, and in it an editor that does this with `$1`.
struct Desk {
    folder: TempDir,
    editor: PathBuf,
}

impl Desk {
    fn with(script: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let editor = folder.path().join("editor");
        fs::write(&editor, format!("#!/bin/sh\n{script}\n")).expect("a file");
        fs::set_permissions(&editor, PermissionsExt::from_mode(0o700)).expect("it is ours");
        Self { folder, editor }
    }

    fn edit(&self, world: &Fixture, path: &str) -> Command {
        let mut command = zk(world.addr, &["edit", path]);
        command
            .env_remove("VISUAL")
            .env("EDITOR", &self.editor)
            .env("TMPDIR", self.folder.path());
        command
    }

    /// The exit status and what is printed.
    fn edited(&self, world: &Fixture, path: &str) -> (i32, String) {
        let ran = self.edit(world, path).output().expect("zk starts");
        let text = [ran.stdout, ran.stderr].concat();
        let text = String::from_utf8(text).expect("text");
        (ran.status.code().expect("it ends by itself"), text)
    }

    /// What `zk` has left behind.
    fn left(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.folder.path()).expect("a folder");
        let files = files.map(|file| file.expect("a file").path());
        files.filter(|file| *file != self.editor).collect()
    }
}

#[test]
fn what_an_editor_changes_is_written_once() {
    let world = Fixture::start();
    world.text(&["create", "/config", r#"{"a":1}"#]);
    let mode =
        r#"test "$(stat -c %a "$1")" = 600 && case $1 in *-config.json) ;; *) exit 3;; esac && "#;
    let desk = Desk::with(&format!(r#"{mode} sed -i 's/1/2/' "$1" && echo >> "$1""#));
    let written = "/config: written as version 1\n".to_owned();
    assert_eq!(desk.edited(&world, "/config"), (0, written));
    // The editor has added a line end.
    assert_eq!(world.text(&["get", "/config"]), r#"{"a":2}"#);
    let unchanged = "/config: unchanged\n".to_owned();
    assert_eq!(desk.edited(&world, "/config"), (0, unchanged));
    assert!(
        world
            .text(&["stat", "/config"])
            .contains("dataVersion = 1\n")
    );
    assert_eq!(desk.left(), Vec::<PathBuf>::new());

    let missing = desk.edited(&world, "/missing");
    assert_eq!(missing.0, 1, "{}", missing.1);
}

#[test]
fn edit_spares_a_node_that_was_recreated_meanwhile() {
    let world = Fixture::start();
    world.text(&["create", "/config", "mine"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let recreate = format!("{zk} delete /config; {zk} create /config theirs");
    let desk = Desk::with(&format!("{recreate}; echo better > \"$1\""));
    let (status, text) = desk.edited(&world, "/config");
    assert_eq!((status, desk.left().len()), (1, 1), "{text}");
    assert!(text.contains("deleted and created again"), "{text}");
    assert_eq!(world.text(&["get", "/config"]), "theirs");
}

#[test]
fn what_cannot_be_written_stays_in_a_file() {
    let world = Fixture::start();
    world.text(&["create", "/config", "mine"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let other = Desk::with(&format!("{zk} set /config theirs; echo better > \"$1\""));
    let (status, text) = other.edited(&world, "/config");
    let left = other.left();
    assert_eq!((status, left.len()), (1, 1), "{text}");
    let file = left[0].display();
    assert_eq!(
        text,
        format!(
            "zk: /config: somebody else has written it meanwhile, and get shows what; your text is in {file}; \
             set /config --file {file} writes it\n"
        )
    );
    assert_eq!(fs::read(&left[0]).unwrap(), b"better\n");
    assert_eq!(world.text(&["get", "/config"]), "theirs");

    let failing = Desk::with("echo better > \"$1\"; exit 3");
    let (status, text) = failing.edited(&world, "/config");
    assert_eq!((status, failing.left().len()), (1, 1));
    assert!(text.contains("has failed: exit status: 3; "), "{text}");
    // There is nothing to keep.
    let leaving = Desk::with("exit 3");
    assert_eq!(leaving.edited(&world, "/config").0, 1);
    assert_eq!(leaving.left(), Vec::<PathBuf>::new());
    assert_eq!(world.text(&["get", "/config"]), "theirs");
}

/// Ctrl-C is a key like others in many editors.
#[test]
fn what_is_typed_is_for_the_editor() {
    let world = Fixture::start();
    world.text(&["create", "/config", "before"]);
    let script = "trap 'echo after > \"$1\"; exit 0' INT\necho editing\nwhile :; do sleep 1; done";
    let desk = Desk::with(script);
    let mut terminal = Terminal::start(&desk.edit(&world, "/config"));
    terminal.shows("editing");
    terminal.press("\x03");
    terminal.shows("/config: written as version 1");
    assert_eq!(terminal.ended(), 0);
    assert_eq!(world.text(&["get", "/config"]), "after");
}

#[test]
fn a_text_is_not_lost_with_its_node() {
    let world = Fixture::start();
    world.text(&["create", "/my file", "x"]);
    let zk = env!("CARGO_BIN_EXE_zk");
    let desk = Desk::with(&format!("echo y > \"$1\" && {zk} delete '/my file'"));
    let (status, text) = desk.edited(&world, "/my file");
    let [left] = &desk.left()[..] else {
        panic!("no file is left: {text}");
    };
    let left = left.display();
    let told = format!(
        "somebody else has deleted it meanwhile; your text is in {left}; create '/my file' --file {left} writes it"
    );
    assert_eq!((status, text), (1, format!("zk: /my file: {told}\n")));

    world.text(&["create", "/a", "x"]);
    let desk = Desk::with("rm \"$1\"");
    let told = "zk: /a: the editor has left no file; nothing was written\n".to_owned();
    assert_eq!(desk.edited(&world, "/a"), (1, told));
}

#[test]
fn an_editor_can_have_variables_and_options() {
    let world = Fixture::start();
    world.text(&["create", "/a", "x"]);
    let desk = Desk::with("test \"$1\" = --wait && echo $WORD > \"$2\"");
    let mut command = desk.edit(&world, "/a");
    command.env("EDITOR", format!("WORD=y {} --wait", desk.editor.display()));
    assert!(command.status().expect("zk starts").success());
    assert_eq!(world.text(&["get", "/a"]), "y");
}
